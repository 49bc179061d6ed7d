"""Reads the exports of Label Studio and Argilla, and combines the answers of several annotators."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from statistics import fmean
from typing import Any

from fairlead.data.formats.base import Data, Notes, WrittenResponses, is_list_of, parse_literal, to_snake_case
from fairlead.data.formats.choices import VERDICTS, find_response_columns
from fairlead.data.formats.scores import THUMB_FIELDS
from fairlead.data.sources import Dropped, Row
from fairlead.errors import DataError, describe_error
from fairlead.utils.label_parsing import normalise

_VOTED_FIELDS = (*VERDICTS, *THUMB_FIELDS, "kto_tag")
_RESPONSE_FIELDS = ("response", "completion", "output", "answer")
_STUDIO_VALUES = ("selected", "choices", "rating", "text", "number")
_STUDIO_BOOKKEEPING = ("annotation_id", "annotator", "created_at", "updated_at", "lead_time")


@dataclass(slots=True)
class _Task:
    fields: dict[str, Any]
    answers: dict[str, list[Any]] = field(default_factory=dict[str, list[Any]])
    """The answers of all annotators to each question."""
    reviewed: dict[str, list[Any]] = field(default_factory=dict[str, list[Any]])
    """Those that are marked as the ground truth."""
    comparisons: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The questions that compare two texts, with the names of those texts if the export has them."""


def flatten_annotations(row: Row, columns: Mapping[str, str], notes: Notes) -> Row | Dropped:
    """Return a task's fields with one value per question. Any other row is returned as it is.

    ``columns`` is `data.columns`. It is not applied here, but it says which question is the verdict or the response.
    """
    data = row.data
    if data.keys().isdisjoint(("annotations", "fields", "status", "_server_id", "external_id")):
        return row
    if isinstance(data.get("annotations"), str) and isinstance(data.get("data"), str):  # A table has them as text.
        data = data | {name: parse_literal(data[name]) for name in ("data", "annotations")}
    name, tool = ("annotations", "Label Studio") if "annotations" in data else ("fields", "Argilla")
    try:
        task = _read_label_studio(data) or _read_argilla(data) or _read_argilla_table(data)
        combined = _combine(task, columns, notes) if isinstance(task, _Task) else task
    except (LookupError, TypeError, AttributeError, ValueError) as error:
        raise DataError(
            f"{row.place}: the row has the field {name} of the {tool} layout, but its other fields do not match that "
            f"layout: {describe_error(error)}",
            f"export the data again with all fields, or set data.ignore_columns=[{name}]",
        ) from error
    if combined is None:
        return row
    return combined if isinstance(combined, Dropped) else replace(row, data=combined)


def join_annotation_rows(rows: Iterator[Row]) -> Iterator[Row]:
    """Turn Label Studio's CSV and JSON-MIN, which have a row for each annotation, into its layout with one per task."""

    def find_task(row: Row) -> Any:
        is_annotation = "annotation_id" in row.data and "annotator" in row.data
        return row.data.get("id") if is_annotation else None

    for task, group in groupby(rows, find_task):
        if task is None:
            yield from group
            continue
        members = list(group)
        annotations = [{"result": list(_list_results(member.data))} for member in members]
        yield replace(members[0], data={"data": {}, "annotations": annotations})


def _list_results(data: Data) -> Iterator[Data]:
    for name, value in data.items():
        if isinstance(value, str) and value.startswith('[{"selected"'):
            value = parse_literal(value)
        is_pairwise = bool(value) and is_list_of(value, Mapping) and "selected" in value[0]
        if name not in _STUDIO_BOOKKEEPING:
            yield {"from_name": name, "value": value[0] if is_pairwise else {"text": [value]}}


def _read_label_studio(data: Data) -> _Task | Dropped | None:
    if not isinstance(data.get("data"), Mapping) or not isinstance(data.get("annotations"), list):
        return None
    completed = [annotation for annotation in data["annotations"] if not annotation.get("was_cancelled")]
    if not completed:
        return Dropped("skipped by the annotator")

    task = _Task(dict(data["data"]))
    _read_ranker(task, [annotation for annotation in completed if annotation.get("ground_truth")] or completed)
    for annotation in completed:
        for result in annotation.get("result", ()):
            value = result.get("value", {})
            if "ranker" in value:
                continue
            answer = next((value[key] for key in _STUDIO_VALUES if value.get(key) is not None), None)
            if isinstance(answer, list) and len(answer) == 1:
                answer = answer[0]
            question = str(result.get("from_name", "choice"))
            task.answers.setdefault(question, []).append(answer)
            if annotation.get("ground_truth"):
                task.reviewed.setdefault(question, []).append(answer)
            if value.get("selected") is not None:
                task.comparisons[question] = [name.strip() for name in (result.get("to_name") or "").split(",")]
    return task


def _read_ranker(task: _Task, annotations: Sequence[Data]) -> None:
    """Turn the list that annotators have put in order into `responses` with their mean `ranks`."""
    values = [result.get("value", {}) for annotation in annotations for result in annotation.get("result", ())]
    rankers = [value["ranker"] for value in values if "ranker" in value]
    if not rankers:
        return
    if buckets := next((ranker for ranker in rankers if len(ranker) > 1), None):
        raise ValueError(f"the Ranker has the buckets {', '.join(buckets)}, and only a single order can be read")

    orders = [list(map(str, order)) for ranker in rankers for order in ranker.values()]
    lists = {name: items for name, items in task.fields.items() if items and is_list_of(items, Mapping)}
    ids = {name: [str(item.get("id")) for item in items] for name, items in lists.items()}
    name = next((name for name in ids if sorted(ids[name]) == sorted(orders[0])), None)
    if name is None:
        raise ValueError(f"no list has the items {', '.join(orders[0])} of the Ranker")
    items = task.fields.pop(name)
    task.fields["responses"] = [item.get("body") or item.get("html") or item.get("title") for item in items]
    task.fields["ranks"] = [fmean(order.index(each) + 1 for order in orders) for each in ids[name]]


def _is_submitted(response: Data) -> bool:
    return response.get("status") in (None, "submitted")


def _read_argilla(data: Data) -> _Task | Dropped | None:
    """Argilla 1 lists its `responses` by annotator, and Argilla 2 by question."""
    responses = data.get("responses")
    if not isinstance(data.get("fields"), Mapping) or not isinstance(responses, list | Mapping):
        return None
    if isinstance(responses, Mapping):
        return _build_argilla_task(data["fields"], responses)

    submitted = list(filter(_is_submitted, responses))
    if responses and not submitted:
        return Dropped("discarded by the annotator")
    by_question: dict[str, list[Data]] = {}
    for response in submitted:
        for question, answer in response.get("values", {}).items():
            by_question.setdefault(question, []).append(answer)
    return _build_argilla_task(data["fields"], by_question)


def _read_argilla_table(data: Data) -> _Task | Dropped | None:
    """Read a data set that Argilla has pushed to the Hub, which has a few columns for each question."""
    by_question: dict[str, list[Data]] = {}
    for name in map(str, data):
        if name.endswith(".responses") and f"{name}.users" in data:
            values = _read_list(data[name])
            statuses = _read_list(data.get(f"{name}.status")) or [None] * len(values)
            responses = [{"value": value, "status": status} for value, status in zip(values, statuses, strict=True)]
            by_question[name.removesuffix(".responses")] = list(responses)
        elif f"{name}-suggestion-metadata" in data:
            by_question[name] = _read_list(data[name])
    if not by_question:
        return None
    prefixes = tuple(question + end for question in by_question for end in (".", "-suggestion"))
    fields = {name: value for name, value in data.items() if name not in by_question and not name.startswith(prefixes)}
    return _build_argilla_task(fields, by_question)


def _read_list(cell: Any) -> list[Any]:
    value = parse_literal(cell) if isinstance(cell, str) else cell
    return value if isinstance(value, list) else []


def _build_argilla_task(fields: Data, by_question: Mapping[str, Sequence[Data] | None]) -> _Task | Dropped:
    task = _Task(dict(fields))
    for question, responses in by_question.items():
        task.answers[question] = [each.get("value") for each in responses or () if _is_submitted(each)]
    if any(by_question.values()) and not any(task.answers.values()):
        return Dropped("discarded by the annotator")
    _convert_rankings(task)
    return task


def _combine(task: _Task, columns: Mapping[str, str], notes: Notes) -> dict[str, Any] | Dropped:
    targets = {to_snake_case(column): name for name, column in columns.items()}
    _name_comparison(task, targets)
    if not any(task.answers.values()) and find_response_columns(tuple(map(to_snake_case, task.fields))):
        task.answers.setdefault("choice", [])

    combined = dict(task.fields)
    for question, given in task.answers.items():
        plain = to_snake_case(question)
        target = targets.get(plain, "" if plain in columns else plain)
        answers = [answer for answer in task.reviewed.get(question, given) if answer not in (None, "")]
        if not answers:
            combined.setdefault(question, None)
        elif target in _VOTED_FIELDS:
            winner = _count_votes(answers, [vote for vote in given if vote not in (None, "")], notes)
            if isinstance(winner, Dropped):
                return winner
            combined[question] = targets.get(to_snake_case(winner), winner)  # A vote may name the user's own column.
        else:
            combined[question] = _merge_answers(answers, question, is_response=target in _RESPONSE_FIELDS, notes=notes)

    if missing := targets.keys() - set(map(to_snake_case, combined)):
        return Dropped(f"the task has no {min(missing)}, which data.columns names; it has {', '.join(combined)}")
    return combined


def _count_votes(deciding: Sequence[Any], votes: Sequence[Any], notes: Notes) -> Any:
    """Return the most frequent of the ``deciding`` votes, and count whether all ``votes`` agree."""
    (winner, count), *others = Counter(map(normalise, deciding)).most_common()
    if others and others[0][1] == count:
        return Dropped("the annotators disagree, and no answer has the most votes")
    if len(set(map(normalise, votes))) > 1:
        rule = "the most votes" if len(deciding) == len(votes) else "the mark ground_truth"
        notes[f"the annotators disagree, and the answer with {rule} is used"] += 1
    elif len(votes) > 1:
        notes["all annotators agree"] += 1
    return next(vote for vote in deciding if normalise(vote) == winner)


def _merge_answers(answers: Sequence[Any], question: str, *, is_response: bool, notes: Notes) -> Any:
    if all(answer == answers[0] for answer in answers):
        return answers[0]
    if is_response and is_list_of(answers, str):
        notes[f"the annotators wrote different texts for {question}; SFT learns each"] += 1
        return WrittenResponses.of(list(dict.fromkeys(answers)))
    try:
        merged, rule = fmean(map(float, answers)), "their mean"
    except (TypeError, ValueError):
        merged, rule = max(answers, key=answers.count), "the most frequent answer"
    notes[f"the annotators differ on {question}, which gets {rule}"] += 1
    return merged


def _read_ranks(answer: Any, fields: Data) -> dict[str, float] | None:
    """Return the rank of each field, if the answer is a ranking of fields in one of Argilla's three forms."""
    if isinstance(answer, Mapping) and answer.keys() == {"value", "rank"}:
        ranks = dict(zip(answer["value"], answer["rank"], strict=True))
    elif is_list_of(answer, str):
        ranks = {name: float(index) for index, name in enumerate(answer, 1)}
    elif is_list_of(answer, Mapping) and all("rank" in item for item in answer):
        ranks = {item["value"]: item["rank"] for item in answer}
    else:
        return None
    return ranks if len(ranks) > 1 and ranks.keys() <= fields.keys() else None


def _convert_rankings(task: _Task) -> None:
    """A ranking of two fields is a vote. Longer ones become `responses` with their mean `ranks`."""
    for question, answers in list(task.answers.items()):
        rankings = list(filter(None, (_read_ranks(answer, task.fields) for answer in answers)))
        if not rankings:
            continue
        names = [name for name in task.fields if name in rankings[0]]
        if len(names) == 2:
            task.answers[question] = [_find_winner(ranks) for ranks in rankings]
            task.comparisons[question] = names
        elif "ranks" in task.fields:
            raise ValueError(f"{question} is a second ranking")
        else:
            del task.answers[question]
            task.fields["responses"] = [task.fields.pop(name) for name in names]
            task.fields["ranks"] = [fmean(ranks[name] for ranks in rankings) for name in names]


def _find_winner(ranks: Mapping[str, float]) -> str:
    return "tie" if len(set(ranks.values())) == 1 else min(ranks, key=ranks.__getitem__)


def _name_comparison(task: _Task, targets: Mapping[str, str]) -> None:
    """Make the only comparison of a task its `choice`, and give the compared texts names that the formats know."""
    questions = [name for name in task.comparisons if to_snake_case(name) in targets] or list(task.comparisons)
    if len(questions) != 1:
        return
    question = questions[0]
    sides = task.comparisons[question]

    winners: dict[str, str] = {}
    if len(sides) == 2 and set(sides) <= task.fields.keys():
        names = list(sides)
        if not find_response_columns(tuple(targets.get(name, name) for name in map(to_snake_case, task.fields))):
            names = ["response_a", "response_b"]
            task.fields |= {name: task.fields.pop(side) for name, side in zip(names, sides, strict=True)}
        winners = dict(zip(["left", "right", *sides], names * 2, strict=True))

    name = question if to_snake_case(question) in targets else "choice"
    for answers in (task.answers, task.reviewed):
        if question in answers:
            answers[name] = [winners.get(vote, vote) for vote in answers.pop(question)]

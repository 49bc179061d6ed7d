"""Parses a list of responses, and orders it by its scores, ranks or labels."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from fairlead.data.formats.attributes import mean_scores, read_attributes
from fairlead.data.formats.base import (
    Data,
    Notes,
    Parsed,
    build_type_error,
    find_field,
    is_list_of,
    parse_boolean_label,
    parse_number,
)
from fairlead.data.formats.prompts import PROMPTS, check_question, read_question
from fairlead.data.formats.responses import Split, split_responses
from fairlead.data.formats.turns import parse_response, read_role
from fairlead.data.sources import Dropped, Row
from fairlead.types import Message, Ranking, Response, is_empty_response, list_turns

RANKING_PROMPTS = f"{PROMPTS}|input|context"
RANKING_RESPONSES = "responses|completions|answers|output"
ITEM_RESPONSES = "response|text|content|output|answer|completion|messages"

SCORE_LISTS = ("scores", "ranks", "rewards", "ratings", "score", "rank", "reward", "rating", "stars", "labels", "label")
"""The columns that judge a list of responses, in order of precedence. Other names have more than one usual meaning."""
_ITEM_SCORES = ("rank", "score", "overall_score", "rating", "pm_score", "reward", "stars", "label")
_RANKS = ("ranks", "rank")
_LABELS = ("labels", "label")


class Judgements(NamedTuple):
    name: str
    values: Sequence[Any]
    """One value for each response, or None for one that was not judged."""


def is_ranking(data: Data) -> bool:
    """Return whether the row has a list of responses. A list without scores or ranks must be named `responses`."""
    name = find_field(data, RANKING_RESPONSES)
    items = data.get(name)
    if not isinstance(items, list | tuple) or not items:
        return items == [] and name != "output"  # No response was sampled for this prompt.
    if isinstance(items[0], Mapping):
        if name == "output" and _is_one_answer(data, items):
            return False
        return not items[0].keys().isdisjoint((*ITEM_RESPONSES.split("|"), "tool_calls"))
    return isinstance(items[0], str | list | tuple) and (name == "responses" or _has_score_list(data))


def _has_score_list(data: Data) -> bool:
    return any(isinstance(data.get(name), list | tuple) for name in SCORE_LISTS)


def _is_one_answer(data: Data, items: Sequence[Any]) -> bool:
    """Return whether an `output` lists things or turns. Those have no scores, or a kind or a span."""
    keys = {key for item in items if isinstance(item, Mapping) for key in item}
    has_scores = keys & {*_ITEM_SCORES, "attributes", "annotations"} or "attributes" in data or _has_score_list(data)
    return not has_scores or bool(keys & {"type", "label", "entity", "start"})


def find_judgements(data: Data) -> Judgements | None:
    """Return the scores, ranks or labels of a row's responses, from a column or from the entries of the list."""
    items = data[find_field(data, RANKING_RESPONSES)]
    for name in SCORE_LISTS:
        values = data.get(name)
        is_only_for_lists = name in ("scores", "ranks", "rewards", "ratings")
        if values is not None and (is_only_for_lists or _are_judgements(name, values)):
            return Judgements(name, values)

    for name in _ITEM_SCORES if is_list_of(items, Mapping) else ():
        values = [item.get(name) for item in items]
        if any(value is not None for value in values) and _are_judgements(name, values):
            return Judgements(name, values)
    return None


def _are_judgements(name: str, values: Any) -> bool:
    """Labels count only if each is good or bad, because other numbers could be scores as well as ranks."""
    if not isinstance(values, list | tuple):
        return False
    return name not in _LABELS or all(value is None or parse_boolean_label(value) is not None for value in values)


def parse_ranking(row: Row, notes: Notes) -> Parsed:
    """Parse responses that have scores, ranks (1 is the best) or labels, or that are listed best first.

    Responses that only have per-attribute scores are ranked by their mean.
    """
    split = _split_ranking(row, notes)
    if isinstance(split, Dropped):
        return split
    prompt, responses = split
    if isinstance(prompt, str) and prompt.isspace() and (reason := check_question(row, prompt)):
        return reason

    # A list of missing scores belongs to a row that nobody has rated yet, so its order means nothing.
    scores = _read_scores(row, len(responses))
    attributes = read_attributes(row, row.data[find_field(row.data, RANKING_RESPONSES)])
    if attributes and all(score is None for score in scores or ()):
        scores = mean_scores(attributes)
        notes["ranked by the mean of its attributes"] += 1
    if responses and scores is None:
        notes["responses without scores, the first is treated as the best"] += 1

    ranked: list[tuple[float, int]] = []
    for index, response in enumerate(responses):
        score = 0.0 if scores is None else scores[index]
        if is_empty_response(response):
            notes["empty response removed from a ranking"] += 1
        elif not list_turns(response)[-1].get("counts", True):
            notes["response with weight 0 removed from a ranking"] += 1
        elif score is None:
            notes["response without a score removed from a ranking"] += 1
        else:
            ranked.append((score, index))
    if len(ranked) < 2:
        return Dropped("fewer than two responses")

    ranked.sort(key=lambda item: -item[0])  # The sort is stable, so equal scores keep the row's order.
    return Ranking(
        prompt,
        tuple(responses[index] for _, index in ranked),
        None if scores is None else tuple(score for score, _ in ranked),
        {name: tuple(values[index] for _, index in ranked) for name, values in attributes.items()},
    )


def _read_scores(row: Row, num_responses: int) -> list[float | None] | None:
    """Return a number for each response, of which the highest is the best."""
    if (judgements := find_judgements(row.data)) is None:
        return None
    name, values = judgements
    if not isinstance(values, list | tuple) or len(values) != num_responses:
        listed = find_field(row.data, RANKING_RESPONSES)
        raise build_type_error(row, name, f"a list of {num_responses} numbers, one for each of {listed}", values)

    def read(value: Any) -> float:
        if name in _LABELS:
            return float(bool(parse_boolean_label(value)))
        return -parse_number(row, name, value) if name in _RANKS else parse_number(row, name, value)

    return [None if value is None else read(value) for value in values]


def read_ranked_responses(row: Row) -> list[Response]:
    """Return every response of a ranking, in the row's order."""
    split = _split_ranking(row, Notes())
    return [] if isinstance(split, Dropped) else split.responses


def _split_ranking(row: Row, notes: Notes) -> Split | Dropped:
    name = find_field(row.data, RANKING_RESPONSES)
    sides = [_read_item(row, name, item, notes) for item in row.data[name]]
    return split_responses(read_question(row, RANKING_PROMPTS, notes), sides, row)


def _read_item(row: Row, name: str, item: Any, notes: Notes) -> list[Message]:
    value = get_item_response(item)
    if not isinstance(value, str | list | tuple | Mapping):
        raise build_type_error(row, name, "a list of texts, or of {text, score}", item)
    return parse_response(row, name, value, notes)


def get_item_response(item: Any) -> Any:
    """Return the response in an entry of the list, which may also have its score."""
    is_entry = isinstance(item, Mapping) and read_role(item) is None
    return item.get(find_field(item, ITEM_RESPONSES)) if is_entry else item


def build_comparison(prompt: Any, responses: Sequence[Any], scores: Sequence[Any]) -> dict[str, Any]:
    """Return the fields of a row that compares responses. One preferred and one other response are a pair."""
    if sorted(map(str, scores)) in (["0", "1"], ["0.0", "1.0"]):
        chosen, rejected = responses if float(scores[0]) else responses[::-1]
        return {"prompt": prompt, "chosen": chosen, "rejected": rejected}
    return {"prompt": prompt, "responses": list(responses), "scores": list(scores)}

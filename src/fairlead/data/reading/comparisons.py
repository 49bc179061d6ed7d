"""Reads prompts with several responses from any supported format, so that a person or a judge can compare them."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.data.columns.sample import RowSample, has_content
from fairlead.data.columns.usage import IGNORED, UNUSED, ColumnUse, account_for_columns
from fairlead.data.formats import Notes, find_response_columns, to_snake_case
from fairlead.data.formats.base import find_field
from fairlead.data.formats.choices import CHOICE_PROMPTS, VERDICTS
from fairlead.data.formats.prompts import assemble_prompt, read_question
from fairlead.data.formats.responses import split_responses
from fairlead.data.formats.turns import read_response_turns, read_tools
from fairlead.data.reading.label_audit import LabelAudit
from fairlead.data.reading.records import load_records
from fairlead.data.reading.row_parser import normalise_row
from fairlead.data.rendering.templates import render_turns
from fairlead.data.sources import Counts, Dropped, Row, read_source
from fairlead.errors import DataError
from fairlead.images.rows import insert_images, read_columns, require_images
from fairlead.types import Preference, Ranking, Response, Tools, list_responses
from fairlead.utils.label_parsing import parse_label

Answer = Mapping[str, Any]
Comparison = tuple[Any, Sequence[Answer]]
"""A prompt and its responses."""
_SAMPLE_FIELDS = ("response", "finished", "model")


def read_items(path: str) -> list[Comparison]:
    """Return the comparisons in a file, or in several files that are separated by commas."""
    files = [path] if Path(path).exists() else [part.strip() for part in path.split(",")]
    return read_comparisons(files)[0]


def read_comparisons(
    files: Sequence[str],
    models: Sequence[str] = (),
    *,
    columns: Mapping[str, str] | None = None,
    ignore_columns: Collection[str] = (),
) -> tuple[list[Comparison], Counts]:
    """Return each prompt with its responses, and an account of the rows and columns. Existing verdicts are ignored.

    The files have pairs, rankings or samples from `fairlead generate`. Samples are grouped by prompt across files.
    ``models`` names the model that wrote each file, and defaults to the file names. ``columns`` and
    ``ignore_columns`` are the `data` settings. Raises DataError if there is nothing to compare.
    """
    comparisons: list[Comparison] = []
    by_prompt: dict[str, tuple[Any, list[Answer]]] = {}
    counts = Counts()
    audit = LabelAudit(None, ignore_columns)
    for file, model in zip(files, models or files, strict=True):
        normalised = [normalise_row(row, columns, audit, Notes()).row for row in read_source(file)]
        rows = [row for row in normalised if isinstance(row, Row)]
        names = list(dict.fromkeys(name for row in rows for name in row.data))
        sides = _find_sides(names)
        if not sides and ("chosen" in names or not {"prompt", "response"} <= set(names)):
            comparisons += _read_ranked(file, columns, audit if ignore_columns else None, counts)
            continue

        counts.read += len(normalised)
        counts.dropped.update(row.reason for row in normalised if isinstance(row, Dropped))
        counts.columns += _account_for_columns(rows, sides or _SAMPLE_FIELDS, columns or {})
        for row in rows:
            outcome = _read_unjudged(row, sides) if sides else _read_sample(row, model)
            if isinstance(outcome, Dropped):
                counts.dropped[outcome.reason] += 1
            elif sides:
                comparisons.append(outcome)
            else:
                by_prompt.setdefault(str(outcome[0]), (outcome[0], []))[1].extend(outcome[1])

    comparable = [(prompt, responses) for prompt, responses in by_prompt.values() if len(responses) > 1]
    if by_prompt and not comparable:
        raise DataError(
            f"{', '.join(files)} has one response per prompt, but a comparison needs two",
            hint="run `fairlead generate MODEL PROMPTS --num-samples 2 --out FILE`, or pass two comma-separated files",
        )
    counts.dropped["the prompt has no other response"] += len(by_prompt) - len(comparable)
    counts.columns += [ColumnUse(name, IGNORED) for name in ignore_columns]
    counts.kept = counts.read - counts.dropped.total()
    return comparisons + comparable, counts


def build_answer(text: Any, finished: Any, **fields: Any) -> Answer:
    """Return a response in its stored form. Only a truncated response has the field `finished`."""
    return {"text": str(text), **fields} | ({"finished": False} if parse_label(finished) is False else {})


def _store_response(response: Response, tools: Tools, finished: Any = True) -> Answer:
    """A person or a judge reads the `text`. If the response is more than that, it is kept for the labelled rows."""
    fields = ({} if isinstance(response, str) else {"response": response}) | ({"tools": tools} if tools else {})
    return build_answer(render_turns(response), finished, **fields)


def _find_sides(names: Sequence[str]) -> list[str]:
    """Return the columns of the responses, such as `response_a`, `response_b` and `response_c`."""
    pairs = (find_response_columns((one, other)) for one in names for other in names if one != other)
    if (pair := next(filter(None, pairs), None)) is None:
        return []
    mark = "[0-9]+" if pair[0][-1].isdigit() else "[a-z]"
    pattern = f"{re.escape(pair[0][:-1].rstrip('_'))}_?{mark}"
    return sorted(name for name in names if re.fullmatch(pattern, to_snake_case(name)))


def _read_unjudged(row: Row, sides: Sequence[str]) -> Comparison | Dropped:
    present = [side for side in sides if has_content(row.data.get(side))]
    if len(present) < 2:
        return Dropped("empty response")
    if row.data.keys().isdisjoint(CHOICE_PROMPTS.split("|")):
        raise DataError(
            f"{row.place}: the row has no prompt; its fields are {', '.join(row.data)}",
            hint="name the prompt column `prompt`, and fill it in every row",
        )
    return _read_sides(row, present)


def _read_sample(row: Row, model: str) -> Comparison | Dropped:
    data = row.data
    is_generated = "finished" in data  # A model can really respond with nothing.
    if data.get("response") is None or not (is_generated or has_content(data["response"])):
        return Dropped("empty response")

    sample = _read_sides(row, ["response"], data.get("finished"))
    if isinstance(sample, Dropped):
        return sample
    prompt, (answer,) = sample
    return prompt, [{**answer, "model": data.get("model") or model}]


def _read_sides(row: Row, sides: Sequence[str], finished: Any = True) -> Comparison | Dropped:
    """Return the whole prompt and the responses in the columns ``sides``."""
    filled = {name: value for name, value in row.data.items() if has_content(value) or name in sides}
    images = read_columns(row.data, row.place)
    if filled.keys().isdisjoint(CHOICE_PROMPTS.split("|")):
        if not images:
            return Dropped("empty prompt")
        filled["prompt"] = ""  # The images are the whole prompt.
    row = replace(row, data=filled)

    question = read_question(row, CHOICE_PROMPTS, Notes())
    split = split_responses(question, [read_response_turns(row, side, Notes()) for side in sides], row)
    if isinstance(split, Dropped):
        return split

    prompt = assemble_prompt(row, find_field(row.data, CHOICE_PROMPTS), split.prompt, Notes())
    prompt = insert_images(prompt, images, row.place)
    require_images(prompt, row.place)
    answers = [_store_response(response, read_tools(row), finished) for response in split.responses]
    return (prompt if isinstance(prompt, str) else list(prompt)), answers


def _account_for_columns(rows: Sequence[Row], own: Sequence[str], columns: Mapping[str, str]) -> list[ColumnUse]:
    """Return the use of each column. Those other than ``own`` are read as in a judged pair, which shows their use."""
    names = dict.fromkeys(name for row in rows for name in row.data)
    pair = {"response_a": "first", "response_b": "second", "choice": "a"}

    def iter_pairs() -> Iterator[Row]:
        for row in rows:
            others = {name: value for name, value in row.data.items() if name not in (*own, *VERDICTS)}
            yield replace(row, data=others | pair)

    sample = RowSample()
    for _ in sample.watch(iter_pairs()):
        pass
    uses = [use for use in account_for_columns(sample.rows, Preference) if use.name not in pair]
    uses += [ColumnUse(name, name if name in _SAMPLE_FIELDS else "response") for name in own if name in names]
    uses += [ColumnUse(name, UNUSED) for name in VERDICTS if name in names]
    return [replace(use, name=columns.get(use.name, use.name)) for use in uses]


def _read_ranked(
    path: str, columns: Mapping[str, str] | None, ignoring: LabelAudit | None, counts: Counts
) -> Iterator[Comparison]:
    # The responses will be judged again, so it does not matter whether the file's own labels are clear.
    source = path if ignoring is None else [ignoring.remove_ignored(row).data for row in read_source(path)]
    try:
        records, own_counts = load_records(source, Preference, columns=columns, audited=False)
    except DataError:
        records, own_counts = load_records(source, Ranking, columns=columns, audited=False)
    counts.read += own_counts.read
    counts.dropped += own_counts.dropped
    counts.columns += own_counts.columns

    for record in records:
        responses = list_responses(record)
        prompt = record.prompt if isinstance(record.prompt, str) else list(record.prompt)
        finished = record.finished if isinstance(record, Preference) else [True] * len(responses)
        answers = [_store_response(each, record.tools, ends) for each, ends in zip(responses, finished, strict=True)]
        yield prompt, answers

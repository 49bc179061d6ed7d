"""Extracts the responses from rows of any format, so that each response can be scored."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fairlead.data.formats import (
    FORMATS,
    Format,
    Notes,
    build_unknown_format_error,
    find_format,
    find_null_field,
    match_format,
    read_ranked_responses,
)
from fairlead.data.reading.convert import PLURALS
from fairlead.data.reading.label_audit import LabelAudit
from fairlead.data.reading.record_sources import is_prepared
from fairlead.data.reading.row_parser import UNKNOWN_LABEL, normalise_row
from fairlead.data.sources import Dropped, Row, read_source
from fairlead.errors import DataError
from fairlead.types import (
    Conversation,
    Demonstration,
    Labelled,
    Preference,
    Prompt,
    Ranking,
    Record,
    Response,
    is_empty_response,
    list_responses,
)

KINDS = (Preference, Ranking, Labelled, Demonstration)

Answer = tuple[Prompt, Response]


@dataclass(frozen=True, slots=True)
class RowResponses:
    """The responses of a row with their prompts, in the row's order. An empty response is None."""

    columns: tuple[str, ...]
    """The columns for their scores: ``score``, ``chosen_score`` and ``rejected_score``, or the list ``scores``."""
    answers: tuple[Answer | None, ...]


def read_responses(
    source: str,
    *,
    format: str = "auto",
    columns: Mapping[str, str] | None = None,
    notes: Notes | None = None,
    labels: Mapping[Any, str] | None = None,
    ignore_columns: Collection[str] = (),
) -> Iterator[tuple[Row, Format | None, RowResponses | Dropped]]:
    """Yield each unchanged row of a file, folder or Hub data set, with its format and its responses.

    If a row has nothing to score, the reason takes the place of the responses. The keyword arguments are
    those of `load_records`. Raises DataError if the source cannot be read, if a row matches no format that has
    responses, and after the last row if the verdicts of its pairs are unknown or ambiguous.
    """
    if is_prepared(Path(source)):
        names = sorted(path.name for path in Path(source).iterdir() if path.suffix in (".jsonl", ".parquet"))
        raise DataError(f"{source} contains several kinds of records", f"pass one of its files: {', '.join(names)}")
    notes = Notes() if notes is None else notes
    forced = None if format == "auto" else find_format(format)
    return _iter_answers(read_source(source, notes=notes), forced, columns, LabelAudit(labels, ignore_columns), notes)


def _iter_answers(
    rows: Iterator[Row], forced: Format | None, columns: Mapping[str, str] | None, audit: LabelAudit, notes: Notes
) -> Iterator[tuple[Row, Format | None, RowResponses | Dropped]]:
    for original in rows:
        row = normalise_row(original, columns, audit, notes).row
        if isinstance(row, Dropped):
            yield original, None, row
        elif isinstance(format := _detect_format(row, forced), Dropped):
            yield original, None, format
        elif format.record is Preference and not audit.observe(row, format):  # Only pairs depend on their verdict.
            yield original, None, Dropped(UNKNOWN_LABEL)
        else:
            yield original, format, _extract_answers(row, format, notes)
    audit.check(check_unused=False)


def _detect_format(row: Row, forced: Format | None) -> Format | Dropped:
    among = None if forced is None else (forced,)
    best = match_format(row, KINDS, among)
    if best is not None and best.record in KINDS:
        return best
    if null := find_null_field(row, [format for format in among or FORMATS.values() if format.record in KINDS]):
        return Dropped(f"{null} is null")
    if best is None:
        raise build_unknown_format_error(row, forced)
    raise DataError(
        f"{row.place}: the row has {', '.join(row.data)} and is read as {best.name} ({best.about}), so it has no "
        "response to score",
        f"pass {', '.join(PLURALS[kind] for kind in KINDS)}; data.columns maps fields to columns",
    )


def _extract_answers(row: Row, format: Format, notes: Notes) -> RowResponses | Dropped:
    parsed = format.parse(row, notes)
    if isinstance(parsed, Dropped):
        return parsed
    records = parsed if isinstance(parsed, list) else [parsed]
    pairs: list[Answer] = []
    for record in records:
        if isinstance(record, Prompt):
            return Dropped("does not end in an assistant turn")
        if not isinstance(record, KINDS):
            return Dropped("contains only text")
        if _is_blank(record.prompt):
            return Dropped("empty prompt")
        prompt = Prompt(record.prompt, tools=record.tools)
        pairs += [(prompt, response) for response in _list_responses(row, format, record)]
    answers = tuple(None if is_empty_response(response) else (prompt, response) for prompt, response in pairs)
    if isinstance(parsed, Preference):
        return RowResponses(("chosen_score", "rejected_score"), answers) if all(answers) else Dropped("empty response")
    if not any(answers):
        return Dropped("empty response")
    return RowResponses(("scores",) if isinstance(parsed, list | Ranking) else ("score",), answers)


def _list_responses(row: Row, format: Format, record: Record) -> Sequence[Response]:
    if format.name != "ranking":
        return list_responses(record)
    # The record is sorted and may omit responses, so they are read from the row.
    return read_ranked_responses(replace(row, data={k: v for k, v in row.data.items() if v is not None}))


def _is_blank(prompt: Conversation) -> bool:
    return not (prompt if isinstance(prompt, str) else "".join(turn["content"] for turn in prompt)).strip()

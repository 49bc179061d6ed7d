"""Shows the first rows of a data file, and turns the choices that a person makes for its columns into settings."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from string import ascii_lowercase
from typing import Any

from fairlead.apps.studio.model_columns import find_model_columns, name_models
from fairlead.data.columns.sample import has_content
from fairlead.data.columns.usage import UNUSED
from fairlead.data.columns.wording import describe_columns, describe_doubts
from fairlead.data.filtering.filters import detect_record_type
from fairlead.data.reading.comparisons import Comparison, read_comparisons
from fairlead.data.reading.records import load_records
from fairlead.data.sources import Counts, read_source
from fairlead.errors import ConfigError, DataError
from fairlead.types import Prompt
from fairlead.utils.sanitize import escape_control_characters

NUM_SHOWN_ROWS = 5
NUM_SCANNED_ROWS = 10_000
"""The columns and their values are collected from this many rows."""
MAX_CELL_CHARACTERS = 300
MAX_VALUES = 12
"""The values of a column with more than this many are not offered as labels."""
IGNORE = "ignore"
ALTERNATIVE = "alternative"
"""The role of several columns whose responses are compared with each other."""


@dataclass(frozen=True, slots=True)
class DataChoice:
    """A source with the `data` settings of the same names."""

    path: str
    columns: dict[str, str] = field(default_factory=dict[str, str])
    ignore_columns: list[str] = field(default_factory=list[str])
    labels: dict[str, str] = field(default_factory=dict[str, str])

    @classmethod
    def parse(cls, body: Mapping[str, Any]) -> DataChoice:
        """Read a request's `file`, the `roles` of its columns and the `meanings` of its labels."""
        columns: dict[str, str] = {}
        ignored: list[str] = []
        sides = (f"response_{letter}" for letter in ascii_lowercase)
        for column, role in (body.get("roles") or {}).items():
            if role == IGNORE:
                ignored.append(column)
            elif role in columns:
                raise ConfigError(
                    f"the columns {columns[role]} and {column} are both chosen as the {role}",
                    hint="choose something else for one of them",
                )
            elif role:
                columns[next(sides, role) if role == ALTERNATIVE else role] = column
        meanings = {value: meaning for value, meaning in (body.get("meanings") or {}).items() if meaning}
        return cls((body.get("file") or "").strip(), columns, ignored, meanings)

    def list_settings(self) -> dict[str, Any]:
        """Return the settings other than the path that differ from their defaults."""
        return {
            f"data.{name}": value for name in ("columns", "ignore_columns", "labels") if (value := getattr(self, name))
        }


def preview_file(path: str) -> dict[str, Any]:
    """Return the `columns` of a source, its first `rows`, and the `values` of each column that has only a few."""
    rows = [row.data for row in islice(read_source(path), NUM_SCANNED_ROWS)]
    names = list(dict.fromkeys(name for row in rows for name in row))
    values: list[list[str]] = []
    for name in names:
        cells = (row.get(name) for row in rows)
        distinct = {str(cell) for cell in cells if isinstance(cell, str | int | float) and has_content(cell)}
        values.append(sorted(distinct) if len(distinct) <= MAX_VALUES else [])
    shown = [[_format_cell(row.get(name)) for name in names] for row in rows[:NUM_SHOWN_ROWS]]
    return {"columns": list(map(str, names)), "rows": shown, "values": values}


def _format_cell(value: Any) -> str:
    text = (
        "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
    )
    return escape_control_characters(text[:MAX_CELL_CHARACTERS]) + " ..." * (len(text) > MAX_CELL_CHARACTERS)


def load_comparisons(data: DataChoice) -> tuple[Sequence[Comparison], Counts]:
    """Read the comparisons for a task. As in `align`, a column that may matter must be used or ignored."""
    try:
        comparisons, counts = read_comparisons([data.path], columns=data.columns, ignore_columns=data.ignore_columns)
    except DataError as error:
        if not Path(data.path).is_file() or detect_record_type(data.path, columns=data.columns) is not Prompt:
            raise
        raise DataError(
            f"{data.path} has prompts, but no responses to compare",
            hint="name one or two models that generate them, or choose the columns that have them",
        ) from error

    rows = [row.data for row in read_source(data.path)]
    names = dict.fromkeys(str(name) for row in rows for name in row if name not in data.ignore_columns)
    if model_columns := find_model_columns(names, data.columns):
        comparisons = name_models(comparisons, rows, model_columns)
        used = model_columns.values()
        counts.columns = [replace(use, role="model", doubt=None) if use.name in used else use for use in counts.columns]

    # The labellers give their own judgement, so a rating in the file is not missed.
    if doubtful := [use for use in counts.columns if use.role == UNUSED and use.doubt not in (None, "rating")]:
        raise DataError(f"{data.path}: {describe_doubts(doubtful)}", hint="choose what it has, or ignore it")
    return comparisons, counts


def load_prompts(data: DataChoice, **options: Any) -> tuple[list[Any], Counts]:
    """Like `load_prompt_records`, but return only the text or the messages of each prompt."""
    records, counts = load_prompt_records(data, **options)
    return [record.prompt for record in records], counts


def load_prompt_records(data: DataChoice, **options: Any) -> tuple[Sequence[Prompt], Counts]:
    """Read the prompts for a task. ``options`` are further arguments of `load_records`."""
    options = {"columns": data.columns, "ignore_columns": data.ignore_columns} | options
    records, counts = load_records(data.path, Prompt, **options)
    if doubtful := [use for use in counts.columns if use.doubt in ("image", "options")]:
        raise DataError(f"{data.path}: {describe_doubts(doubtful)}", hint="choose what it has, or ignore it")
    return records, counts


def describe_import(counts: Counts, num_new: int, unit: str) -> list[str]:
    """Return sentences on what became of each row and each column."""
    lines = [f"Rows read: {counts.read:,}. New {unit}: {num_new:,}."]
    lines += [f"Left out {count:,}: {reason}." for reason, count in (+counts.dropped).most_common()]
    return [*lines, describe_columns(counts.columns)] if counts.columns else lines

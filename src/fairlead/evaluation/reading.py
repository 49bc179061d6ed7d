"""Reads new rows as a run read its own. A new file may lack some of the run's columns, such as those of responses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from fairlead.config import DataSection
from fairlead.data.columns.usage import ROLE_BY_FIELD
from fairlead.data.formats import Notes, RecordType, find_format, match_format
from fairlead.data.formats.annotations import flatten_annotations, join_annotation_rows
from fairlead.data.formats.prompts import PROMPTS
from fairlead.data.reading.convert import get_source_types
from fairlead.data.reading.record_sources import open_sources
from fairlead.data.reading.row_parser import normalise_row, rename_columns
from fairlead.data.sources import Row
from fairlead.errors import DataError
from fairlead.evaluation.prompting import READING, Prompting
from fairlead.rollout.rewards.signatures import read_column
from fairlead.types import Demonstration, Prompt
from fairlead.utils import messages

NUM_PROBED_ROWS = 16
"""The number of rows of each source in which the run's columns are looked for."""


def choose_reading(
    promptings: Sequence[Prompting], source: Any, record: RecordType, *, heldout: bool = False
) -> DataSection:
    """Return the `data` settings with which to read ``source`` for all the models.

    If their runs read rows differently, the one that maps the most columns of these rows decides, or else the first.
    """
    rows = list(_probe_rows(source, record, heldout)) if any(map(_has_layout, promptings)) else []
    fitted = [(_fit_to_rows(each, rows, record), each) for each in promptings or [Prompting()]]
    data, chosen = max(fitted, key=lambda pair: (len(pair[0].columns), _has_layout(pair[1])))
    if others := [each.run for other, each in fitted if each.run and other.columns != data.columns]:
        messages.log(f"the rows are read with the data.columns of {chosen.run}, which differ from those of {others[0]}")
    if rows:
        _warn_of_missing_columns(chosen, data.columns, rows)

    sections = [each.data for each in promptings]
    labels = [section.labels for section in sections if section.labels]
    shared = {
        "labels": labels[0] if labels and labels.count(labels[0]) == len(labels) else {},  # Unless they conflict.
        "ignore_columns": tuple(dict.fromkeys(name for section in sections for name in section.ignore_columns)),
        "image_folder": next((section.image_folder for section in sections if section.image_folder), None),
        "image_size": max((section.image_size or 0 for section in sections), default=0) or None,
        "skip_broken_images": any(section.skip_broken_images for section in sections),
    }
    return DataSection(**data.model_dump(include=set(READING)) | shared)


def _has_layout(prompting: Prompting) -> bool:
    return bool(prompting.data.columns) or prompting.data.format != "auto"


def _probe_rows(source: Any, record: RecordType, heldout: bool) -> Iterator[Row]:
    for _, rows in open_sources(source, record, heldout, Notes()):
        yield from islice(join_annotation_rows(rows), NUM_PROBED_ROWS)


def _fit_to_rows(prompting: Prompting, rows: Sequence[Row], record: RecordType) -> DataSection:
    """Leave out what the run set for columns that these rows lack. What the user has set applies as it is."""
    columns = prompting.data.columns
    if columns and "data.columns" not in prompting.given:
        flat = [each for row in rows if isinstance(each := flatten_annotations(row, columns, Notes()), Row)]
        missing = {field for field, column in columns.items() if not _has_column(flat, column)}
        # After {prompt: title, context: prompt}, rows without a title have their whole prompt in `prompt`.
        columns = {field: column for field, column in columns.items() if missing.isdisjoint((field, column))}

    format = prompting.data.format
    if format != "auto" and "data.format" not in prompting.given:
        wanted = find_format(format)
        renamed = (normalise_row(row, columns, None, Notes()).row for row in rows)
        has_format = any(isinstance(row, Row) and match_format(row, among=(wanted,)) for row in renamed)
        format = format if has_format and wanted.record in get_source_types(record) else "auto"
    return prompting.data.model_copy(update={"columns": columns, "format": format})


def _has_column(rows: Iterable[Row], column: str) -> bool:
    for row in rows:
        try:
            rename_columns(row, {"probed": column})
        except DataError:
            continue
        return True
    return False


def _warn_of_missing_columns(prompting: Prompting, used: Mapping[str, str], rows: Sequence[Row]) -> None:
    """Without the question itself, reading fails. Without a column that was added to it, a prompt only loses facts."""
    for field, column in prompting.data.columns.items():
        is_in_prompt = field == "tools" or ROLE_BY_FIELD.get(field) in ("prompt", "system prompt", "images")
        if is_in_prompt and field not in (*used, *PROMPTS.split("|")) and not _has_column(rows, field):
            messages.warn(
                f"warning: {prompting.run} was trained with the column {column} as its {field}, but {rows[0].place} "
                "has none, so the model is asked without it; set data.columns if the column has another name"
            )


def complete_columns(prompt: Prompt, row: Row, prompting: Prompting) -> Prompt:
    """Return the prompt of a row with the columns that `train.metric` gets in training."""
    columns = dict(prompt.columns)
    if prompting.record not in (None, Prompt) or prompting.data.read_as is not None:
        columns |= {name: row.data[name] for name in prompting.data.ignore_columns if name in row.data}

    # A run on pairs or prompts gave its metric no such answer, and a row's own ground truth must not be hidden.
    may_add = prompting.metric is None or "train.metric" in prompting.given
    needs_answer = prompting.record is Demonstration or (may_add and read_column(columns, "answer") is None)
    if needs_answer and isinstance(prompt.answer, str):
        columns.setdefault("answer", prompt.answer.strip())
    return replace(prompt, columns=columns)

"""Defines `Format`, which reads a row and then gives each record the parts of the prompt that all formats share."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from fairlead.data.formats.base import (
    ALPACA_EXTRAS,
    PROMPT_EXTRAS,
    UNSUPPORTED_MEDIA,
    Data,
    Notes,
    Parsed,
    Parser,
    RecordType,
    find_field,
)
from fairlead.data.formats.prompts import complete_prompt
from fairlead.data.sources import Dropped, Row, clip
from fairlead.errors import DataError
from fairlead.images import rows as images
from fairlead.types import Record, Text


@dataclass(frozen=True, slots=True)
class Format:
    """A way of storing records as rows.

    A row must have all of ``fields``. An entry ``a|b`` is satisfied by either name.
    """

    name: str
    about: str
    record: RecordType
    """The record type of a complete row. A row may yield less: a conversation that ends in a user turn is a Prompt."""
    fields: tuple[str, ...]
    parser: Parser
    shape: Callable[[Data], bool] | None = None
    """An additional check, for formats that field names alone do not identify."""
    prompt: tuple[str, ...] = ()
    """The entries of ``fields`` that make up the prompt. The default is the first entry."""
    has_prompt: bool = True
    """False for plain texts, to which the row's other columns are not added."""

    def has_shape(self, data: Data) -> bool:
        """Return whether a row that has the required fields is in this format."""
        return self.shape is None or self.shape(data)

    def columns(self, data: Data) -> dict[str, Any]:
        """Return the fields that are not part of the prompt. They are passed to reward functions."""
        used = {find_field(data, names) for names in self.prompt or self.fields[:1]}
        used |= {*PROMPT_EXTRAS, *images.COLUMNS} | {*(ALPACA_EXTRAS if "instruction" in used else ())}
        return {name: value for name, value in data.items() if name not in used}

    def parse(self, row: Row, notes: Notes | None = None) -> Parsed:
        """Return the row's record, a list of records, or the reason to drop the row.

        ``notes`` counts the rows that needed a repair. Raises DataError with the file and line for a value of the
        wrong type.
        """
        row_notes = Notes()
        for name in UNSUPPORTED_MEDIA:
            if row.data.get(name):
                raise DataError(
                    f"{row.place}: the row has {name}, but Fairlead reads only text and images: {clip(row.data[name])}",
                    f"remove these rows, or set data.ignore_columns=[{name}] if the prompt does not depend on it",
                )
        if any(value is None for value in row.data.values()):
            row = replace(row, data={name: value for name, value in row.data.items() if value is not None})
        markers = [] if row.data.keys().isdisjoint(images.COLUMNS) else images.read_columns(row.data, row.place)
        if markers:
            _refuse_unread_image_fields(row, markers)
        if markers and row.data.get("prompt") == "":  # The images are the whole prompt.
            row = replace(row, data={**row.data, "prompt": "".join(markers)})
        parsed = self.parser(row, row_notes)
        if isinstance(parsed, list):
            parsed = [self._complete(record, row, markers, row_notes) for record in parsed]
        elif isinstance(parsed, str):  # The parser of a user's format may give the reason as a plain string.
            parsed = Dropped(parsed)
        else:
            parsed = self._complete(parsed, row, markers, row_notes)
        if notes is not None and row_notes:
            notes.update(row_notes.keys())
        return parsed

    def _complete(self, record: Record, row: Row, markers: list[str], notes: Notes) -> Record:
        if self.has_prompt:
            record = complete_prompt(record, row, self.fields[0], notes)
        return _add_images(record, markers, row.place) if markers else record


def _refuse_unread_image_fields(row: Row, markers: list[str]) -> None:
    """Raise DataError for a second column with other images, and for the boxes that ms-swift fills in."""
    for name in ("image", "rejected_images") if "images" in row.data else ("rejected_images",):
        if not set(images.read_columns({"images": row.data.get(name)}, row.place)) <= set(markers):
            raise DataError(
                f"{row.place}: {name} has other images than the prompt, but all responses of a row share its images",
                f"put all images in the column images, or set data.ignore_columns=[{name}]",
            )
    if row.data.get("objects") and (placeholder := re.search("<bbox>|<ref-object>", str(row.data.get("messages")))):
        raise DataError(
            f"{row.place}: the row has the placeholder {placeholder[0]}, which is not filled in from its objects",
            "write the names and the boxes into the text, in the coordinates that the model uses",
        )


def _add_images(record: Record, markers: list[str], place: str) -> Record:
    if isinstance(record, Text):
        raise DataError(
            f"{place}: the row has an image and plain text, but images must be part of a prompt",
            "set data.columns='{response: text}' for captions or '{prompt: text}' for questions, or set "
            "data.ignore_columns=[image,images]",
        )
    return replace(record, prompt=images.insert_images(record.prompt, markers, place))

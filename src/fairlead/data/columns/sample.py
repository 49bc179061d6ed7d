"""Keeps a few rows of a source while it is read, so that every column can be examined without a second pass."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from fairlead.data.sources import Row

NUM_FIRST_ROWS = 16
SPACING = 1.5
"""After the first rows, the position of each kept row is this many times that of the one before."""
NUM_DISTINCT_VALUES = 3
"""A row is also kept if it gives a column a new value, up to this many. So rare and sorted columns are seen too."""


def has_content(value: Any) -> bool:
    if isinstance(value, str):
        return bool(value) and not value.isspace()
    if isinstance(value, list | tuple | Mapping):
        return bool(value)
    return value is not None and not (isinstance(value, float) and math.isnan(value))


class RowSample:
    def __init__(self) -> None:
        self.rows: list[Row] = []
        self._values: dict[str, list[Any]] = {}
        self._settled: set[str] = set()

    def watch(self, rows: Iterable[Row]) -> Iterator[Row]:
        next_position = 0
        for position, row in enumerate(rows):
            is_new = [self._add_value(name, row.data[name]) for name in row.data.keys() - self._settled]
            if position == next_position:
                next_position = position + 1 if position < NUM_FIRST_ROWS else math.ceil(position * SPACING)
                self.rows.append(row)
            elif any(is_new):
                self.rows.append(row)
            yield row

    def _add_value(self, name: str, value: Any) -> bool:
        values = self._values.setdefault(name, [])
        if not has_content(value):
            return False
        if isinstance(value, str | int | float | list | dict):  # Comparing images would decode them.
            with suppress(ValueError):  # Nested arrays cannot be compared.
                if value in values:
                    return False
        values.append(value)
        if len(values) == NUM_DISTINCT_VALUES:
            self._settled.add(name)
        return True

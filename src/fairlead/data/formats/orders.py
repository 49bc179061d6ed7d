"""Finds columns that could order a list of responses which has no scores, and applies those that the user names."""

from __future__ import annotations

import re
import string
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from fairlead.data.formats.attributes import read_attributes
from fairlead.data.formats.base import find_field, is_list_of, parse_literal, to_snake_case
from fairlead.data.formats.choices import NUMBER
from fairlead.data.formats.rankings import (
    ITEM_RESPONSES,
    RANKING_PROMPTS,
    RANKING_RESPONSES,
    find_judgements,
    get_item_response,
)
from fairlead.data.sources import Row, clip
from fairlead.errors import DataError
from fairlead.utils.label_parsing import normalise, parse_label

_ORDER_NAME = re.compile(r"rank|order|vote|score|rating|reward|label|best|better|winner|prefer|chosen|select|choice")
_IDENTIFIER_NAME = re.compile(r"(?:\w+_)?(?:ids?|uuid)|index|idx|position|column_\d+|unnamed_\d+")
_FIRST_NUMBERS = {"best_index": 0, "best_position": 1}
"""The fields of `data.columns` that name the best response, with the number that they give to the first one."""


class OrderAudit:
    """Without scores, the first response counts as the best. That is safe only if nothing else in the row disagrees.

    Pass each row that has a list of responses to `observe`, and call `check` after the last one.
    """

    def __init__(self) -> None:
        self._examples: dict[str, tuple[str, Any]] = {}
        self._values = defaultdict[str, set[str]](set)
        self._ruled_out = set[str]()

    def observe(self, row: Row) -> None:
        items = row.data[find_field(row.data, RANKING_RESPONSES)]
        if len(items) < 2 or find_judgements(row.data) is not None or read_attributes(row, items):
            return

        for name, value in _iter_other_fields(row, items):
            plain = to_snake_case(name.rpartition(".")[2])
            values = list(value.values()) if isinstance(value, Mapping) else value
            if isinstance(values, list | tuple):
                fits = all(each is None or _is_judgement(each) for each in values)
            else:
                fits = _find_response(value, items) is not None or normalise(value) in map(str, range(len(items) + 1))
                values = [value]

            if not _ORDER_NAME.search(plain) and (not fits or _IDENTIFIER_NAME.fullmatch(plain)):
                self._ruled_out.add(name)
            elif len(self._values[name]) < 2:  # A column with only one value cannot tell responses apart.
                self._values[name].update(map(clip, values))
                self._examples.setdefault(name, (row.place, value))

    def check(self) -> None:
        """Raise DataError if a column could say which response is the best."""
        names = [name for name, values in self._values.items() if len(values) > 1 and name not in self._ruled_out]
        if not names:
            return
        place, value = self._examples[names[0]]
        raise DataError(
            f"{place}: the responses have no scores, so the first would count as the best, but {names[0]} could say "
            f"otherwise: {clip(value)}",
            f"{suggest_order(names[0], is_list=isinstance(value, list | tuple | Mapping))}; if the first response is "
            f"the best, set data.ignore_columns=[{','.join(names)}]",
        )


def suggest_order(name: str, *, is_list: bool) -> str:
    """Return the settings with which the column ``name`` orders the responses."""
    meanings = {"best_index": "it names the best response, counting from 0", "best_position": "it counts from 1"}
    if is_list:
        meanings = {
            "scores": "a higher number is better",
            "ranks": "a lower number is better",
            "order": "it lists the numbers of the responses, best first",
        }
    return "; ".join(f"if {meaning}, set data.columns='{{{field}: {name}}}'" for field, meaning in meanings.items())


def _iter_other_fields(row: Row, items: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the other columns, and as a list each other field of the entries."""
    listed = find_field(row.data, RANKING_RESPONSES)
    for name, value in row.data.items():
        if value not in (None, "") and name not in (listed, find_field(row.data, RANKING_PROMPTS)):
            yield str(name), _parse_list(value)

    keys = dict.fromkeys(key for item in items for key in item) if is_list_of(items, Mapping) else {}
    for key in keys:
        if key not in ITEM_RESPONSES.split("|"):
            yield f"{listed}.{key}", [item.get(key) for item in items]


def _parse_list(value: Any) -> Any:
    parsed = parse_literal(value) if isinstance(value, str) and value.startswith(("[", "{")) else None
    return parsed if isinstance(parsed, list | Mapping) else value


def _is_judgement(value: Any) -> bool:
    is_scalar = isinstance(value, str | int | float)
    return is_scalar and (NUMBER.fullmatch(normalise(value)) is not None or parse_label(value) is not None)


def _find_response(value: Any, items: Sequence[Any]) -> int | None:
    """Return the index of the response that ``value`` repeats, or names by a letter."""
    for names in (list(map(get_item_response, items)), list(string.ascii_uppercase[: len(items)])):
        if isinstance(value, str) and value in names:
            return names.index(value)
    return None


def apply_order(row: Row, mapped: Collection[str]) -> dict[str, Any]:
    """Return the row's fields, with scores or ranks in place of a ``mapped`` field that names its responses."""
    data = dict(row.data)
    items = data.get(find_field(data, RANKING_RESPONSES))
    if not isinstance(items, list | tuple):
        return data

    for name in (name for name in _FIRST_NUMBERS if name in mapped):
        value = data.pop(name, None)
        best = None if value in (None, "") else _read_index(row, name, value, items, _FIRST_NUMBERS[name])
        data["scores"] = [None if best is None else float(index == best) for index in range(len(items))]

    if "order" in mapped:
        order = _parse_list(data.pop("order", None) or [])
        if not isinstance(order, list | tuple) or len(order) not in (0, len(items)):
            raise DataError(f"{row.place}: order must list each of the {len(items)} responses, got {clip(order)}")
        first_number = 0 if "0" in map(normalise, order) else 1
        indices = [_read_index(row, "order", value, items, first_number) for value in order]
        if len(set(indices)) < len(indices):
            raise DataError(f"{row.place}: order lists a response twice: {clip(order)}", "it may be ranks or scores")
        data["ranks"] = [indices.index(index) + 1 if indices else None for index in range(len(items))]

    if "scores" not in mapped and not {"order", "ranks"}.isdisjoint(mapped):
        data.pop("scores", None)  # It would take precedence.
    return data


def _read_index(row: Row, name: str, value: Any, items: Sequence[Any], first_number: int) -> int:
    numbers = [str(first_number + index) for index in range(len(items))]
    index = numbers.index(normalise(value)) if normalise(value) in numbers else _find_response(value, items)
    if index is None:
        raise DataError(
            f"{row.place}: {name} has {clip(value)}, which names none of the responses {numbers[0]} to {numbers[-1]}",
            "in data.columns, best_index counts from 0 and best_position from 1",
        )
    return index

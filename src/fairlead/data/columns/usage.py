"""Finds out which columns and nested fields have an effect, by changing each one and reading the row again.

That needs no list of names, so it holds for every format and for any column that a user invents.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from fairlead.data.columns.doubts import Doubt, find_doubt, is_image, iter_strings
from fairlead.data.columns.sample import has_content
from fairlead.data.formats import Notes, RecordType, match_format, to_snake_case
from fairlead.data.formats.attributes import HELPSTEER
from fairlead.data.formats.scores import SCORE_FIELDS, THUMB_FIELDS, read_score
from fairlead.data.reading.convert import get_source_types
from fairlead.data.reading.label_audit import LabelAudit
from fairlead.data.reading.row_parser import iter_record_texts, normalise_row, parse_normalised, read_label
from fairlead.data.sources import Dropped, Row, clip
from fairlead.errors import DataError
from fairlead.images import rows as images
from fairlead.images.problems import collect_problems
from fairlead.types import Demonstration, Preference, Prompt, Text

UNUSED = "not used"
IGNORED = "ignored"
FOR_REWARD = "for the reward only"
_ROLES = {
    "prompt": "prompt question query instruction input context problem anchor history",
    "system prompt": "system system_prompt",
    "conversation": "messages conversations conversation",
    "response": "response completion output answer",
    "chosen response": "chosen chosen_response chosen_messages positive response_j",
    "rejected response": "rejected rejected_response rejected_messages negative response_k",
    "responses": "responses completions answers response_a response_b",
    "label": " ".join(("label kto_tag", *THUMB_FIELDS)),
    "score": " ".join(("scores rewards ranks rank attributes", *HELPSTEER, *SCORE_FIELDS)),
    "verdict": "choice winner preference verdict",
    "images": " ".join((*images.COLUMNS, *images.PATH_COLUMNS)),
    "text": "text",
}
ROLE_BY_FIELD = {name: role for role, names in _ROLES.items() for name in names.split()}
OTHER_ROLE = "read"
MAX_DEPTH = 3
MAX_FIELDS = 64
"""A mapping with more keys holds data, such as the probability of each token, and has no fields to name."""
MAX_TRIED_ROWS = 6

FieldPath = tuple[str, ...]
"""A column, followed by the keys within it. A list in between stands for each of its items."""
_REMOVED = object()


@dataclass(frozen=True, slots=True)
class ColumnUse:
    name: str
    """A nested field has a dotted name."""
    role: str
    doubt: Doubt | None = None
    example: str = field(default="", compare=False)


class _Reading(NamedTuple):
    """All that a row contributes. It is empty if the row cannot be read."""

    outcomes: Sequence[Any] = ()
    judgements: Sequence[Any] = ()
    """Its score or label, by which rows are selected or compared with each other."""


class _Reader:
    """Reads single rows with the settings of a source."""

    def __init__(
        self, record: RecordType, format: str, columns: Mapping[str, str] | None, labels: Any, ignore_columns: Any
    ) -> None:
        self._compares_rows = record is Preference
        self._format = format
        self.columns = columns or {}
        self._labels = labels
        self._ignored = ignore_columns
        self.ignored = set(map(to_snake_case, ignore_columns))

    def find_type(self, row: Row, record: RecordType) -> RecordType | None:
        """Return the type of the row's own format, which may have more than a run takes from it."""
        try:
            audit = LabelAudit(self._labels, self._ignored)
            normalised = normalise_row(row, self.columns, audit, Notes(), reads_thumbs=True).row
            kinds = None if record is Prompt else get_source_types(record)
            format = None if isinstance(normalised, Dropped) else match_format(normalised, kinds)
        except DataError:
            return None
        return format and format.record

    def read(self, row: Row, record: RecordType) -> _Reading:
        audit = LabelAudit(self._labels, self._ignored)
        is_judged = record not in (Prompt, Text)
        try:
            item = normalise_row(row, self.columns, audit, Notes(), reads_thumbs=is_judged)
            outcomes = parse_normalised(item, record, self._format, Notes(), audit)[1]
        except DataError:
            return _Reading()
        reading = _Reading([replace(each, columns={}) if isinstance(each, Prompt) else each for each in outcomes])
        if not is_judged or isinstance(item.row, Dropped):
            return reading

        helpfulness = item.row.data.get("helpfulness") if self._compares_rows else None
        judgements = (read_score(item.row), read_label(item.row), helpfulness)
        return reading._replace(judgements=[each for each in judgements if each is not None])

    def has_effect(self, row: Row, path: FieldPath, record: RecordType) -> bool:
        """Removing a field is not enough, because its value may be the one that applies without it."""
        original = self.read(row, record)
        changed = (replace(row, data=_change(row.data, path, removes=removes)) for removes in (True, False))
        return any(self.read(each, record) != original for each in changed)


def _change(value: Any, path: FieldPath, *, removes: bool) -> Any:
    if isinstance(value, list) and path:
        return [_change(item, path, removes=removes) for item in value]
    if not path:
        return _REMOVED if removes else _alter(value)
    if not isinstance(value, Mapping) or path[0] not in value:
        return value
    changed = {**value, path[0]: _change(value[path[0]], path[1:], removes=removes)}
    return {key: item for key, item in changed.items() if item is not _REMOVED}


def _alter(value: Any) -> Any:
    if isinstance(value, str):
        return f"{value} changed"
    return type(value)(not value) if isinstance(value, int | float) else value


def _iter_values(value: Any, path: FieldPath) -> Iterator[Any]:
    if not path:
        yield from [value] if has_content(value) else []
    elif isinstance(value, list):
        for item in value:
            yield from _iter_values(item, path)
    elif isinstance(value, Mapping):
        yield from _iter_values(value.get(path[0]), path[1:])


def _list_children(rows: Sequence[Row], path: FieldPath) -> list[FieldPath]:
    """Return the fields directly within ``path`` that have content in some row."""
    values = [value for row in rows for value in _iter_values(row.data, path) if not path or not is_image(value)]
    items = [item for value in values for item in (value if isinstance(value, list) else [value])]
    keys = {key: None for item in items if isinstance(item, Mapping) for key in item if has_content(item[key])}
    return [(*path, key) for key in keys] if not path or (len(path) < MAX_DEPTH and len(keys) <= MAX_FIELDS) else []


def account_for_columns(
    rows: Sequence[Row],
    record: RecordType,
    *,
    format: str = "auto",
    columns: Mapping[str, str] | None = None,
    labels: Any = None,
    ignore_columns: Any = (),
) -> list[ColumnUse]:
    """Return the use of each column of the sampled ``rows``, and each nested field that is not used."""
    with collect_problems():  # Loading the rows reports their broken images.
        return _Accountant(rows, record, _Reader(record, format, columns, labels, ignore_columns)).list_uses()


class _Accountant:
    def __init__(self, rows: Sequence[Row], record: RecordType, reader: _Reader) -> None:
        self._reader = reader
        self._record = record
        types = [(row, reader.find_type(row, record)) for row in rows]
        self._types = {id(row): kind for row, kind in types if kind is not None}
        self._rows = [row for row, kind in types if kind is not None]

    def list_uses(self) -> list[ColumnUse]:
        uses: list[ColumnUse] = []
        for path in _list_children(self._rows, ()):
            name = str(path[0])
            if to_snake_case(name) in self._reader.ignored:
                uses.append(ColumnUse(name, IGNORED))
            elif self._is_used(path):
                uses += [ColumnUse(name, self._name_role(name)), *self._list_unused_within(path)]
            else:
                uses += self._describe_unused(path)
        return uses

    def _name_role(self, name: str) -> str:
        mapped = {to_snake_case(column.partition(".")[0]): key for key, column in self._reader.columns.items()}
        role = ROLE_BY_FIELD.get(mapped.get(to_snake_case(name), to_snake_case(name)), OTHER_ROLE)
        missing_sides = {"chosen", "rejected"} - self._reader.columns.keys()
        return ROLE_BY_FIELD[missing_sides.pop()] if role == "response" and len(missing_sides) == 1 else role

    def _find_rows(self, path: FieldPath) -> list[Row]:
        return [row for row in self._rows if next(_iter_values(row.data, path), None) is not None]

    def _is_used(self, path: FieldPath, *, by_own_format: bool = False) -> bool:
        rows = self._find_rows(path)
        for row in rows[:: max(1, len(rows) // MAX_TRIED_ROWS)]:
            record = self._record if not by_own_format and self._yields_record(row) else self._types[id(row)]
            if self._reader.has_effect(row, path, record):
                return True
        return False

    def _yields_record(self, row: Row) -> bool:
        """A single response becomes a pair only together with other rows."""
        return any(isinstance(each, self._record) for each in self._reader.read(row, self._record).outcomes)

    def _list_unused_within(self, path: FieldPath) -> Iterator[ColumnUse]:
        for child in _list_children(self._rows, path):
            yield from self._list_unused_within(child) if self._is_used(child) else self._describe_unused(child)

    def _describe_unused(self, path: FieldPath) -> list[ColumnUse]:
        """A mapping is named as a whole, unless some of its fields raise a doubt."""
        name = ".".join(map(str, path))
        if not self._reader.ignored.isdisjoint(map(to_snake_case, (name, path[-1]))):
            return [ColumnUse(name, IGNORED)]
        role = FOR_REWARD if self._record is Prompt and len(path) == 1 else UNUSED
        if self._is_used(path, by_own_format=True):  # The method takes only a part of what the format has.
            return [ColumnUse(name, role)]

        rows = self._find_rows(path)
        values = [value for row in rows for value in _iter_values(row.data, path)]
        if all(isinstance(value, Mapping) for value in values) and (children := _list_children(rows, path)):
            doubtful = [use for child in children for use in self._describe_unused(child) if use.doubt]
            if self._find_doubt(path, rows, values) != "options":
                return [ColumnUse(name, role), *(replace(use, role=role) for use in doubtful)]
        return [ColumnUse(name, role, self._find_doubt(path, rows, values), clip(values[0], 40))]

    def _find_doubt(self, path: FieldPath, rows: Sequence[Row], values: Sequence[Any]) -> Doubt | None:
        names = {name for row in self._rows for name in row.data}
        if is_image(values[0]) and not names.isdisjoint((*images.COLUMNS, *images.PATH_COLUMNS)):
            return None if isinstance(values[0], str) else "image"  # A text only names the image that is read.

        is_single = all(self._types[id(row)] is Demonstration for row in rows) and self._record is not Prompt
        if ROLE_BY_FIELD.get(to_snake_case(path[-1])) == "response" and self._record is Preference:
            return None  # Next to a pair, this is the reference that the pair was written from.
        is_judged = is_single and any(self._reader.read(row, Demonstration).judgements for row in self._rows)
        doubt = find_doubt(
            str(path[-1]),
            values,
            is_in_all_rows=len(rows) == len(self._rows),
            has_judgement=not is_single or is_judged or to_snake_case(path[-1]) == "answer",
        )
        return None if doubt == "text" and all(self._repeats_record(row, path) for row in rows) else doubt

    def _repeats_record(self, row: Row, path: FieldPath) -> bool:
        """Return whether a field is a copy of what is read, or joins all of it, as Alpaca's column `text` does."""
        outcomes = self._reader.read(row, self._types[id(row)]).outcomes
        texts = [text for each in outcomes if not isinstance(each, Dropped) for text in iter_record_texts(each)]
        own = [text.strip() for value in _iter_values(row.data, path) for text in iter_strings(value)]
        read, written = "\n".join(texts), "\n".join(own)
        is_copy = all(text in read for text in own if " " in text or not text.isascii())
        return is_copy or (len(texts) > 1 and all(line.strip() in written for line in read.splitlines()))

"""Collects the values of a source's label and verdict columns, and rejects the source if their meaning is uncertain."""

from __future__ import annotations

import json
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from fairlead.data.formats import KNOWN_FIELDS, Format, to_snake_case
from fairlead.data.formats.base import is_list_of
from fairlead.data.formats.choices import (
    NUMBER,
    SIGNED_VERDICTS,
    VERDICTS,
    find_response_columns,
    find_verdict_column,
    list_score_columns,
    read_winner,
)
from fairlead.data.formats.orders import OrderAudit, suggest_order
from fairlead.data.formats.scores import SCORE_FIELDS
from fairlead.data.sources import Dropped, Row, clip
from fairlead.errors import DataError
from fairlead.images import rows as images
from fairlead.types import Preference, Ranking
from fairlead.utils.label_parsing import LABELS, normalise, parse_verdict

MAX_VALUES = 12
MAX_LENGTH = 30
"""An unused column with more distinct values, or longer ones, is treated as free text."""

_VERDICT_NAME = re.compile(
    r"(?:(?:is|user|human|final|annotator)_)?(?:labels?|verdict|winner|choice|preference|preferred|better|votes?|feedback|"
    r"thumbs?(?:_up)?|decision|judge?ment|good|correct|accepted|approved|liked|helpful|quality|rating|stars|kto_tag)"
)
_SCALE_NAME = re.compile(r"(?:\w+_)?(?:rating|stars|quality|votes)")
_WINNER_NAME = re.compile(r"(?:best|better|chosen|preferred|selected|winner)(?:_(?:response|answer|id|idx|index))*")
_PER_RESPONSE_NAME = re.compile(r".*(?:_[ab]|[012])")
_GENERIC_LABELS = frozenset({"0", "false", "no", "n", "neg", "negative", "down"})
"""Bad labels that are also common in columns with other meanings."""
_PRODIGY_DECISIONS = frozenset({"accept", "reject", "ignore"})
_DATA_FIELDS = (KNOWN_FIELDS | {"finished"}) - {*VERDICTS, "answer", "chosen", "kto_tag"}

_RowKind = Literal["single", "pair", "choice", "ranking"]
"""One response, a chosen and a rejected response, two responses with a verdict, or a list of responses."""


class _MappedValue(str):
    """The meaning that `data.labels` gives to a value. It remembers that value for messages."""

    original: str


@dataclass(slots=True)
class _UsedColumn:
    """A label or verdict column that determines how rows are read."""

    pair: tuple[str, str] | None
    counts: Counter[str] = field(default_factory=Counter[str])
    meanings: dict[str, str | None] = field(default_factory=dict[str, str | None])
    is_alpaca_eval: bool = False
    first_unknown: str = ""


@dataclass(slots=True)
class _UnusedColumn:
    """A column that the row's format does not read."""

    counts: Counter[str] = field(default_factory=Counter[str])
    is_free_text: bool = False
    bad_labels: Counter[str] = field(default_factory=Counter[str])
    """Words such as `downvote`, which are counted in free text too."""


class LabelAudit:
    """Audits the labels of one source. ``labels`` is `data.labels`, and ``ignored`` is `data.ignore_columns`.

    Pass each row through `remove_ignored`, `map_labels` and `observe`, and call `check` after the last one.
    """

    def __init__(self, labels: Mapping[Any, str] | None = None, ignored: Collection[str] = ()) -> None:
        self._mapping = {normalise(value): meaning for value, meaning in (labels or {}).items()}
        self._ignored = {to_snake_case(name) for name in ignored}
        self._used: dict[str, _UsedColumn] = {}
        self._unused = defaultdict[tuple[str, _RowKind], _UnusedColumn](_UnusedColumn)
        self._score_columns: dict[str, str] = {}
        self._ignored_within = [tuple(name.split(".")) for name in ignored if name.count(".") == 1]
        self._orders = OrderAudit()
        self._first_place = ""

    @property
    def ignores_images(self) -> bool:
        return not self._ignored.isdisjoint((*images.COLUMNS, *images.PATH_COLUMNS))

    def remove_ignored(self, row: Row, keep: Collection[str] = ()) -> Row:
        """Return the row without the ignored columns, except those in ``keep``."""
        if not self._ignored:
            return row
        data = {key: value for key, value in row.data.items() if key in keep or to_snake_case(key) not in self._ignored}
        for column, key in self._ignored_within:
            if is_list_of(data.get(column), Mapping):
                data[column] = [{name: item[name] for name in item if name != key} for item in data[column]]
        return replace(row, data=data)

    def skips(self, value: Any) -> bool:
        return value is not None and self._mapping.get(normalise(value)) == "skip"

    def map_labels(self, row: Row) -> Row | Dropped:
        """Replace the row's label or verdict according to `data.labels`, or return the reason to skip the row."""
        if not self._mapping:
            return row
        for name in ("labels", "label"):
            if isinstance(values := row.data.get(name), list):  # There is one for each response.
                meanings = [self._mapping.get(normalise(value), value) for value in values]
                return replace(row, data={**row.data, name: [None if each == "skip" else each for each in meanings]})

        pair = find_response_columns(tuple(row.data))
        name = (pair and find_verdict_column(row.data, pair)) or _find_label_column(row)
        if name not in (*VERDICTS, "kto_tag") or (value := normalise(row.data[name])) not in self._mapping:
            return row
        if self._mapping[value] == "skip":
            self._count(row, name, pair, value, "skip")
            return Dropped(f"{name} is {clip(value)}, which data.labels skips")
        meaning = _MappedValue(self._mapping[value])
        meaning.original = value
        return replace(row, data={**row.data, name: meaning})

    def observe(self, row: Row, format: Format) -> bool:
        """Count the values of a row that is read in ``format``. Return False if its label or verdict is unknown."""
        data = row.data
        pair = None
        name = None
        meaning = None
        self._first_place = self._first_place or row.place
        kind: _RowKind = "single"
        if format.record is Preference:
            kind = "pair"
        elif format.record is Ranking:
            kind = "ranking"
            if format.name == "ranking":
                self._orders.observe(row)
        if format.name in ("choice", "alpaca-eval") and (pair := find_response_columns(tuple(data))):
            kind = "choice"
            name = find_verdict_column(data, pair)
            if name is not None and name not in VERDICTS:
                self._score_columns[name] = list_score_columns(pair)[name]
                name = None
        elif kind == "single":
            name = _find_label_column(row)

        is_known = True
        if name is not None and data[name] not in (None, ""):
            value = data[name].original if isinstance(data[name], _MappedValue) else normalise(data[name])
            meaning = _read_meaning(name, data[name], pair, format)
            self._count(row, name, pair, value, meaning).is_alpaca_eval |= format.name == "alpaca-eval"
            is_known = meaning is not None
        for other in data.keys() - _DATA_FIELDS:
            if other != name and (other != "chosen" or kind != "pair"):
                self._count_unused(other, data[other], kind, pair, meaning)
        return is_known

    def _count(self, row: Row, name: str, pair: tuple[str, str] | None, value: str, meaning: str | None) -> _UsedColumn:
        column = self._used.get(name) or self._used.setdefault(name, _UsedColumn(pair))
        column.counts[value] += 1
        column.meanings[value] = meaning
        if meaning is None:
            column.first_unknown = column.first_unknown or row.place
        return column

    def _count_unused(
        self, name: str, value: Any, kind: _RowKind, pair: tuple[str, str] | None, winner: str | None
    ) -> None:
        if value is None or (isinstance(value, str) and not value):
            return
        column = self._unused[name, kind]
        if not (isinstance(value, int | float) or (isinstance(value, str) and len(value) <= MAX_LENGTH)):
            column.is_free_text = True
        elif column.is_free_text:
            if isinstance(value, str) and value[-1:].isalpha() and LABELS.get(text := normalise(value)) is False:
                column.bad_labels[text] += 1
        elif not (pair and winner and read_winner(name, value, pair) == winner):  # An agreeing verdict is harmless.
            column.counts[text := normalise(value)] += 1
            column.bad_labels[text] += text[-1:].isalpha() and LABELS.get(text) is False
            column.is_free_text = len(column.counts) > MAX_VALUES

    @property
    def has_numeric_values(self) -> bool:
        """Whether a label or verdict is a number, whose meaning depends on the other values of its column."""
        return any(NUMBER.fullmatch(value) for column in self._used.values() for value in column.counts)

    def describe(self) -> list[str]:
        """Return one description per column, such as `label: a -> response_a (12), b -> response_b (9)`."""
        scores = [f"{first}, {second}: the higher score wins" for first, second in self._score_columns.items()]
        return [*(_describe_column(name, column) for name, column in self._used.items()), *scores]

    def check(self, *, is_format_forced: bool = False, check_unused: bool = True) -> None:
        """Raise DataError if a value is unknown or ambiguous, or if an unused column looks like a verdict."""
        for name, column in self._used.items():
            self._check_values(name, column)
        if check_unused:
            self._orders.check()
            self._check_unused(is_format_forced)

    def _check_values(self, name: str, column: _UsedColumn) -> None:
        pair = column.pair
        counts = column.counts
        options = f"first (for {pair[0]}), second, tie or skip" if pair else "good, bad or skip"
        numbers = {value for value in counts if NUMBER.fullmatch(value)}
        if unknown := Counter({value: count for value, count in counts.items() if column.meanings[value] is None}):
            problem = f"names neither {pair[0]} nor {pair[1]}" if pair else "is neither good nor bad"
            values = unknown.keys() | (set[str]() if numbers.isdisjoint(unknown) else numbers)
            raise DataError(
                f"{column.first_unknown}: {name} {problem} in {unknown.total():,} of {counts.total():,} rows: "
                f"{_format_counts(unknown)}",
                f"{_suggest_mapping(values)}, where MEANING is {options}; or set data.ignore_columns=[{name}]",
            )
        if problem := self._find_ambiguity(name, column, numbers):
            raise DataError(
                f"{self._first_place}: the numbers in {name} are ambiguous: {problem}. Its values are "
                f"{_format_counts(counts)}",
                f"{_suggest_mapping(numbers)}, where MEANING is {options}",
            )

    def _find_ambiguity(self, name: str, column: _UsedColumn, numbers: set[str]) -> str | None:
        """Return why the numbers that `data.labels` does not map cannot be trusted, or None if they can."""
        if not (unmapped := numbers - self._mapping.keys()):
            return None
        pair = column.pair
        meanings = column.meanings
        if pair is None:
            has_larger = any(float(value) > 1 for value in numbers)
            has_negative = any(float(value) < 0 and meanings[value] != "skip" for value in numbers)
            is_scale = (has_larger and unmapped & {"0", "1"}) or (has_negative and "0" in unmapped)
            return "they form a scale, on which 0 and 1 need not mean bad and good" if is_scale else None
        if any(meanings[value] in ("first", "second") for value in numbers - unmapped):
            return "data.labels maps only some of them"
        if name in SIGNED_VERDICTS:
            has_enough = column.counts.total() >= 10 or numbers >= {"1", "2"}
            if has_enough and not any(float(value) < 0 for value in numbers):
                return "none is negative, so they may be indices or strengths without a direction"
        elif pair[1][-1] == "2" and "0" in unmapped and (not column.is_alpaca_eval or numbers <= {"0", "1"}):
            return f"0 could mean {pair[0]} or a tie"
        return None

    def _check_unused(self, is_format_forced: bool) -> None:
        suspects: dict[str, tuple[_RowKind, Counter[str]]] = {}
        for (name, kind), column in sorted(self._unused.items(), key=lambda item: str(item[0])):
            is_decision = column.counts and not column.is_free_text and column.counts.keys() <= _PRODIGY_DECISIONS
            if name == "answer" and is_decision and not is_format_forced:
                raise DataError(
                    f"{self._first_place}: the column answer contains an annotator's decisions "
                    f"({_format_counts(column.counts)}), not responses",
                    "export the responses too; if these words are the responses, set data.format=prompt-response",
                )
            if name != "answer" and self._looks_like_verdict(to_snake_case(name), kind, column):
                suspects[name] = kind, +column.bad_labels if column.is_free_text else column.counts
        if suspects:
            name, (kind, counts) = next(iter(suspects.items()))
            fields = {
                "single": f"label: {name}",
                "choice": f"choice: {name}",
                "pair": f"choice: {name}, response_a: COLUMN, response_b: COLUMN",
            }
            use = (
                suggest_order(name, is_list=False)
                if kind == "ranking"
                else f"use it with data.columns='{{{fields[kind]}}}'"
            )
            has_scores = kind == "single" and name in SCORE_FIELDS
            threshold = "set data.min_score to the lowest good score, " if has_scores else ""
            raise DataError(
                f"{self._first_place}: the column {name} looks like a verdict ({_format_counts(counts)}), but it "
                "would not be used",
                f"{threshold}{use}, or set data.ignore_columns=[{','.join(suspects)}]",
            )

    def _looks_like_verdict(self, name: str, kind: _RowKind, column: _UnusedColumn) -> bool:
        values = column.counts
        has_verdict_name = _VERDICT_NAME.fullmatch(name) is not None
        if column.is_free_text:
            return has_verdict_name and kind == "single" and column.bad_labels.total() > 0
        if not values:
            return False
        if has_verdict_name and _SCALE_NAME.fullmatch(name):  # A rating is metadata if the row has another signal.
            is_informative = len(values) > 1 or any(value == "-1" or LABELS.get(value) is False for value in values)
            return kind == "single" and not self._used and is_informative
        if kind == "choice":
            names_winners = _names_winners(values) and not _PER_RESPONSE_NAME.fullmatch(name)
            return has_verdict_name or bool(_WINNER_NAME.fullmatch(name)) or names_winners
        if kind == "ranking":
            return has_verdict_name or bool(_WINNER_NAME.fullmatch(name))
        if has_verdict_name:
            return not all(LABELS.get(value) for value in values)
        return kind == "single" and any(LABELS.get(value) is False for value in values.keys() - _GENERIC_LABELS)


def _find_label_column(row: Row) -> str | None:
    return next((name for name in ("label", "kto_tag") if name in row.data), None)


def _read_meaning(name: str, value: Any, pair: tuple[str, str] | None, format: Format) -> str | None:
    text = normalise(value)
    if pair is None:
        if format.name == "sentiment" and value == -1:  # IMDB marks unlabelled reviews in this way.
            return "skip"
        return {True: "good", False: "bad", None: None}[LABELS.get(text)]
    if (name in SIGNED_VERDICTS or format.name == "alpaca-eval") and NUMBER.fullmatch(text):
        margin = float(text) - (0 if name in SIGNED_VERDICTS or text == "0" else 1.5)
        if margin < 0:
            return "first"
        return "second" if margin > 0 else "tie"
    return read_winner(name, value, pair)


def _names_winners(values: Iterable[str]) -> bool:
    winners = set(map(parse_verdict, values))
    return None not in winners and winners != {"tie"}


def _describe_column(name: str, column: _UsedColumn) -> str:
    responses = dict[str, str](zip(("first", "second"), column.pair or (), strict=False))
    groups: defaultdict[str, list[str]] = defaultdict(list)
    for value, meaning in sorted(column.meanings.items()):
        groups[responses.get(meaning or "", meaning or "unknown")].append(value)
    parts = (
        f"{'|'.join(values[:3])}{'|...' if len(values) > 3 else ''} -> {meaning} "
        f"({sum(column.counts[value] for value in values):,})"
        for meaning, values in groups.items()
    )
    return f"{name}: {', '.join(parts)}"


def _suggest_mapping(values: Iterable[str]) -> str:
    entries = (f"{json.dumps(value[:MAX_LENGTH], ensure_ascii=False)}: MEANING" for value in sorted(values)[:7])
    return f"set data.labels='{{{', '.join(entries)}}}'"


def _format_counts(counts: Counter[str]) -> str:
    ordered = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    text = ", ".join(f"{clip(value, 40)} x {count:,}" for value, count in ordered[:8])
    return f"{text}, ..." if len(ordered) > 8 else text

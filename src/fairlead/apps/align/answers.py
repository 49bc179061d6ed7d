"""Decides from the bulk of an `answer` column whether its cells are results to check, and with which rule."""

from __future__ import annotations

import math
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from fairlead.data.sources import Row, clip
from fairlead.rollout.rewards.answers import UnreadableAnswer
from fairlead.rollout.rewards.rules import RULES

NUMBERS = "numbers"
EXPRESSIONS = "mathematical expressions"
LETTERS = "letters"
TRUTH_VALUES = "truth values"
ALTERNATIVES = "lists of accepted answers"
TEXT = "text"
EMPTY = "nothing"
RULE_BY_CONTENT = {NUMBERS: "numeric_answer", EXPRESSIONS: "math_answer", LETTERS: "choice_answer"}
"""Any other content is compared by `text_answer`."""

ODD_SHARE = 0.05
"""Up to this share of the cells can be of another kind without changing the rule."""
MAX_NAMED_CELLS = 3
NUM_CHECKED_ROWS = 50
"""The rule is tried on the worked solutions of this many rows."""
MAX_EXPRESSION_LENGTH = 200

_LATEX_WORDS = re.compile(r"\\(?:text\w*|mbox|mathrm|begin|end)\s*\{[^{}]*\}|\\[a-zA-Z]+|sqrt")
_PROSE = re.compile(r"[^\W\d_]{4}|[\u0e00-\U0010ffff](?<=\w)")
_MATH_SYMBOL = re.compile(r"[\\^=<>+*/√π∞≤≥]|\d[a-z]\b|[(\[]\s*-?\d.*[)\]]|\d\s*[-,;:]\s*-?\d|\$.+\$")


def split_answer(answer: Any) -> tuple[str, str]:
    """Return the worked solution, if there is one, and the result. GSM8K separates them with `####`."""
    solution, _, result = str(answer).rpartition("####")
    return solution, unicodedata.normalize("NFKC", result).strip()


def classify_answer(answer: Any) -> str:
    """A cell has the same kind whether a file stores it as text or as a value of its own type."""
    text = "" if answer is None else split_answer(answer)[1]
    if text.lower() in ("", "nan"):
        return EMPTY
    if text.lower() in ("true", "false"):
        return TRUTH_VALUES
    if re.match(r"\[\s*[\"']", text):
        return ALTERNATIVES
    if re.fullmatch("[A-Z]", text):
        return LETTERS
    has_only_digits = not re.search(r"[^\W\d]|\\", re.sub(r"(?<=\d)[eE][-+]?\d+$", "", text))
    if has_only_digits and can_read(RULE_BY_CONTENT[NUMBERS], answer):
        return NUMBERS
    is_formula = len(text) <= MAX_EXPRESSION_LENGTH and not _PROSE.search(_LATEX_WORDS.sub("", text))
    return EXPRESSIONS if is_formula and _MATH_SYMBOL.search(text) and re.search(r"[\d\\^=]", text) else TEXT


def can_read(rule: str, answer: Any) -> bool:
    try:
        RULES[rule]("", answer)
    except UnreadableAnswer:
        return False
    return True


@dataclass
class AnswerColumn:
    """Collects the cells of the column, one row at a time."""

    cells: defaultdict[str, list[tuple[str, Any]]] = field(default_factory=lambda: defaultdict(list))
    """For each kind of content, the place and the value of its cells. A long text is cut short."""
    has_only_strings: bool = True
    _rows: list[tuple[Row, Any]] = field(default_factory=list[tuple[Row, Any]])

    def add(self, row: Row, answer: Any) -> None:
        kind = classify_answer(answer)
        self.cells[kind].append(
            (row.place, str(answer)[-MAX_EXPRESSION_LENGTH:] if isinstance(answer, str) else answer)
        )
        self.has_only_strings &= answer is None or isinstance(answer, str)
        if len(self._rows) < NUM_CHECKED_ROWS and kind != EMPTY:
            self._rows.append((row, answer))

    @property
    def num_rows(self) -> int:
        return sum(map(len, self.cells.values()))

    @property
    def content(self) -> str | None:
        """The kind of most cells that have content. Numbers are a kind of expression, if both are common."""
        counts = Counter({kind: len(cells) for kind, cells in self.cells.items() if kind != EMPTY})
        if not counts:
            return None
        num_mathematical = counts[NUMBERS] + counts[EXPRESSIONS]
        if 2 * num_mathematical > counts.total():
            return EXPRESSIONS if counts[EXPRESSIONS] > ODD_SHARE * num_mathematical else NUMBERS
        kind, count = counts.most_common(1)[0]
        return kind if 2 * count > counts.total() else TEXT

    @property
    def rule(self) -> str:
        return RULE_BY_CONTENT.get(self.content or "", "text_answer")

    def find_unreadable(self) -> list[tuple[str, Any]]:
        """Return the cells for which the rule cannot score a response."""
        content = self.content
        is_known_readable = {content} if content in (NUMBERS, LETTERS) else {NUMBERS} if content == EXPRESSIONS else ()
        others = (cell for kind, cells in self.cells.items() if kind not in is_known_readable for cell in cells)
        return [(place, answer) for place, answer in others if not can_read(self.rule, answer)]

    def describe_odd_cells(self, unreadable: Sequence[tuple[str, Any]]) -> list[str]:
        usual = (NUMBERS, EXPRESSIONS) if self.content == EXPRESSIONS else (self.content,)
        unreadable_places = {place for place, _ in unreadable}
        odd = [cell for kind, cells in self.cells.items() if kind not in usual for cell in cells]
        odd = [cell for cell in odd if cell[0] not in unreadable_places and self.content in RULE_BY_CONTENT]

        notes: list[str] = []
        if unreadable:
            notes.append(f"Rows whose answer {self.rule} cannot read get no reward: {list_cells(unreadable)}.")
        if odd:
            notes.append(f"Some answers are not plain {self.content}, so check how they are read: {list_cells(odd)}.")
        if total := self._find_total():
            notes.append(f"The last answer is the sum of all others, and may be a total: {list_cells(total)}.")
        return notes

    def _find_total(self) -> list[tuple[str, Any]]:
        cells = self.cells.get(NUMBERS, [])
        with suppress(ValueError, TypeError):
            *others, last = (float(value) for _, value in cells)
            return cells[-1:] if last and math.isclose(last, math.fsum(others)) else []
        return []

    def check_solutions(self, columns: Sequence[str]) -> dict[str, tuple[int, int]]:
        """For each column, return how many of its texts the rule accepts as responses, and how many were tried."""
        scores: defaultdict[str, list[float]] = defaultdict(list)
        for row, answer in self._rows:
            for name, text in _list_texts(row.data, answer, columns).items():
                with suppress(UnreadableAnswer):
                    scores[name].append(RULES[self.rule](text, answer))
        return {name: (sum(score == 1 for score in each), len(each)) for name, each in scores.items()}


def _list_texts(data: Mapping[str, Any], answer: Any, columns: Sequence[str]) -> dict[str, str]:
    texts = {name: data.get(name) for name in columns} | {"answer": split_answer(answer)[0]}
    return {name: text for name, text in texts.items() if isinstance(text, str) and text.strip()}


def list_cells(cells: Sequence[tuple[str, Any]]) -> str:
    texts = [f"{place} ({'empty' if value is None else clip(value, 30)})" for place, value in cells[:MAX_NAMED_CELLS]]
    named = ", ".join(texts)
    return f"{named} and {len(cells) - MAX_NAMED_CELLS:,} more" if len(cells) > MAX_NAMED_CELLS else named

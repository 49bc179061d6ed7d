"""The rules that compare a response's final answer with the `answer` column: numbers, expressions, texts and choices.

A cell is read strictly, and raises `UnreadableAnswer` unless it has one meaning. A response that gives no single
answer scores 0.
"""

from __future__ import annotations

import json
import math
import re
import unicodedata
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from typing import Annotated, Any, Literal

from pydantic import Field

from fairlead.rollout.rewards.expressions import are_equivalent, parse_expression
from fairlead.rollout.rewards.numbers import (
    Number,
    normalize_notation,
    read_leading_number,
    read_numbers,
    read_only_number,
)

_BOX = re.compile(r"\\(?:boxed|fbox)\s*\{")
_TAG = re.compile(r"<answer>((?:(?!<answer>).)*?)</answer>", re.DOTALL | re.IGNORECASE)
_HASHES = re.compile(r"(?<!#)####(?!#)[ \t]*\n?(.*)")
_NUMBERED_HEADING = re.compile(r"[*_]*\d+(?:\.\d+)*[.):][*_]*\s+\S")
_PHRASE = re.compile(
    r"(?:\banswer[*_]*\s+(?P<verb>is)\b|(?:\banswer|^A)[*_]*\s*[:\uff1a]|\u7b54\u6848\s*(?P<copula>[\u662f\u4e3a\u70ba])"
    r"|(?:\u7b54\u6848|\u7b54\u3048)[:\uff1a\u306f])[*_]*[:\uff1a]?(?:[*_]+(?=\s))?\s*(?=(?P<rest>.*))",
    re.IGNORECASE | re.MULTILINE,
)
MAX_UNIT_WORDS = 3
"""If more words follow the number after "Answer:", the line is the start of a solution and not its result."""


class UnreadableAnswer(ValueError):
    """A cell of the answer column is empty, ambiguous or of another kind than the rule compares."""

    def __init__(self, problem: str, cell: Any, hint: str = "") -> None:
        text = repr(cell)
        super().__init__(f"the answer column {problem}: {text if len(text) <= 80 else f'...{text[-77:]}'}")
        self.hint = hint


# --- finding the answer in a text ------------------------------------------------------------------------------------


def find_marked_answer(text: str, *, is_numeric: bool = False) -> str | None:
    """Return the content of the last `\\boxed{}`, `<answer>` element or `####` line, or None if there is none.

    With ``is_numeric``, a `####` line must start with a number, which tells it from a Markdown heading.
    """
    marked = [*_iter_boxes(text), *((match.start(), match[1]) for match in _TAG.finditer(text))]
    for match in _HASHES.finditer(text):
        line, is_last = match[1].rpartition("####")[2].strip(), not text[match.end() :].strip()
        if _NUMBERED_HEADING.match(line):
            continue
        if is_numeric and read_leading_number(plain := normalize_notation(line).strip()):
            marked.append((match.start(), re.split(r"(?<=\d) (?:and|[(]|[A-Za-z]+ .*\d)", plain)[0]))
        elif is_last:
            marked.append((match.start(), line))
    return max(((start, content.strip()) for start, content in marked if content.strip()), default=(0, None))[1]


def _iter_boxes(text: str) -> Iterator[tuple[int, str]]:
    for match in list(_BOX.finditer(text))[-8:]:
        depth = 1
        for brace in re.compile(r"\\.|[{}]").finditer(text, match.end()):
            depth += {"{": 1, "}": -1}.get(brace[0], 0)
            if not depth:
                yield match.start(), text[match.end() : brace.start()]
                break


def _find_phrase(text: str) -> re.Match[str] | None:
    """Return the last "the answer is" or "Answer:". Its group `rest` is the remainder of the line."""
    return next(reversed([match for match in _PHRASE.finditer(text) if match["rest"].strip()]), None)


def _find_stated_answer(text: str) -> str | None:
    """Return the marked answer, or else what follows "the answer is"."""
    answer = find_marked_answer(text)
    phrase = _find_phrase(answer or text)
    return phrase["rest"].strip() if phrase else answer


# --- numbers and expressions -----------------------------------------------------------------------------------------


def numeric_answer(
    text: str,
    answer: Any,
    *,
    tolerance: Annotated[float, Field(ge=0)] = 0.0,
    decimal: Literal[".", ","] | None = None,
) -> float:
    """Return 1 if the response's final number is within ``tolerance`` of the column's, else 0."""
    answer = _unwrap_cell(answer)
    expected = _read_numeric_cell(answer, decimal)
    if expected is None:
        return _match_expression(text, _read_constant_cell(answer), tolerance)
    actual = find_final_number(text, decimal)
    # A float cell such as 1 / 3 is exact only to its last bit.
    rounding = Fraction(math.ulp(answer)) if isinstance(answer, float) and not answer.is_integer() else 0
    return float(actual is not None and actual.matches(expected, Fraction(str(tolerance)) + rounding))


def math_answer(text: str, answer: Any) -> float:
    """Return 1 if the response's final answer is equivalent to the column's LaTeX expression, set or interval."""
    answer = _unwrap_cell(answer)
    with suppress(UnreadableAnswer):
        if _read_numeric_cell(answer, None, allows_words=False) is not None:
            return numeric_answer(text, answer)
    expected = parse_expression(_extract_latex(answer)) if isinstance(answer, str) else None
    if expected is None:
        raise UnreadableAnswer("contains no mathematical expression", answer)
    return _match_expression(text, expected)


def find_final_number(text: str, decimal: str | None = None) -> Number | None:
    """Return the number that a response gives as its answer: the marked one, the stated one, or else the last one."""
    if (marked := find_marked_answer(text, is_numeric=True)) is not None:
        return read_only_number(normalize_notation(marked), decimal)
    text = normalize_notation(text)
    if (phrase := _find_phrase(text)) and (leading := read_leading_number(phrase["rest"].strip(), decimal)):
        if re.match(r"[^\d.]{0,20}\bor -?\.?\d", leading[1]):
            return None
        if phrase["verb"] or phrase["copula"] or len(leading[1].split()) <= MAX_UNIT_WORDS:
            return leading[0]
    return next(reversed(read_numbers(text, decimal)), None)


def extract_final_number(text: str) -> Decimal | None:
    """Return `find_final_number` as a decimal. A percentage is not divided by 100."""
    number = find_final_number(text)
    return None if number is None else Decimal(number.value.numerator) / number.value.denominator


def _unwrap_cell(cell: Any) -> Any:
    return cell[0] if isinstance(cell, list | tuple) and len(cell) == 1 else cell


def _read_numeric_cell(cell: Any, decimal: str | None, *, allows_words: bool = True) -> Number | None:
    """Return the cell's number, or None for a text that is not a single number."""
    if isinstance(cell, int | float | Decimal) and not isinstance(cell, bool) and abs(cell) < math.inf:
        return Number(Fraction(str(cell)))
    if not isinstance(cell, str):
        raise UnreadableAnswer("has several values" if cell and isinstance(cell, list) else "contains no number", cell)
    stated = find_marked_answer(cell, is_numeric=True) or (phrase["rest"] if (phrase := _find_phrase(cell)) else cell)
    stated = normalize_notation(stated)
    number = read_only_number(stated, decimal) if allows_words or not re.search("[A-Za-z]", stated) else None
    if number is not None and number.is_ambiguous:
        hint = "if the comma is a decimal mark, use {rule: numeric_answer, arguments: {decimal: ','}}"
        raise UnreadableAnswer("could be a decimal or a list", cell, hint)
    return number


def _read_constant_cell(cell: str) -> Any:
    """Return the SymPy form of a cell such as `\\sqrt{2}`."""
    is_expression = re.search(r"\\[a-z]|[\^\u221a\u03c0]", latex := _extract_latex(cell))
    if is_expression and getattr(expected := parse_expression(latex), "is_number", False):
        return expected
    if not is_expression and not any(character.isnumeric() for character in cell):
        raise UnreadableAnswer("contains no number", cell, "for words use rule:text_answer or rule:choice_answer")
    hint = "put the result after ####; for expressions, lists and intervals, use rule:math_answer"
    raise UnreadableAnswer("is not a single number", cell, hint)


def _extract_latex(text: str) -> str:
    """Return the stated answer, or else the last formula, or else the text, without its delimiters."""
    marked = find_marked_answer(text)
    text = marked or _find_stated_answer(text) or text
    formulas = re.findall(r"(?<!\\)\$+([^$]+)\$+|\\\((.+?)\\\)|\\\[(.+?)\\\]", text, re.DOTALL)
    latex = "".join(formulas[-1]) if formulas else text.strip().rstrip(".").strip("*` ")
    return re.sub(r"\u221a(\d+|\w)", r"\\sqrt{\1}", latex).replace("\u03c0", r"\pi ").replace("\u2212", "-")


def _match_expression(text: str, expected: Any, tolerance: float = 0.0) -> float:
    if tolerance and expected.is_real and (number := find_final_number(text)) is not None:
        return float(bool(abs(expected - number.value) <= tolerance))
    actual = parse_expression(_extract_latex(text))
    return float(actual is not None and are_equivalent(expected, actual))


# --- texts -----------------------------------------------------------------------------------------------------------


def text_answer(text: str, answer: Any, *, normalize: bool = True) -> float:
    """Return 1 if the response, or its stated answer, equals the column's text or one of its list of aliases.

    ``normalize`` ignores case, spacing, punctuation around words and a leading English article.
    """
    prepare = _normalize_text if normalize else str.strip
    aliases = {prepare(alias) or alias.strip() for alias in _list_aliases(answer)} - {""}
    if not aliases:
        raise UnreadableAnswer("contains no text", answer)
    return float(any((prepare(each) or each.strip()) in aliases for each in (text, _find_stated_answer(text) or "")))


def _list_aliases(cell: Any) -> list[str]:
    """Return the accepted texts of a cell: a text, a list, a list in JSON, or a mapping as in SQuAD and TriviaQA."""
    if isinstance(cell, Mapping):
        return [alias for key in ("text", "value", "aliases") for alias in _list_aliases(cell.get(key))]
    if isinstance(cell, list | tuple):
        return [alias for item in cell for alias in _list_aliases(item)]
    if isinstance(cell, str) and re.match(r"\s*\[\s*[\"']", cell):
        try:
            return _list_aliases(json.loads(cell))
        except ValueError:
            raise UnreadableAnswer("looks like a list, but is not JSON", cell, 'write aliases as ["a", "b"]') from None
    if isinstance(cell, float):
        return [] if math.isnan(cell) else [str(cell).removesuffix(".0")]
    return [] if cell is None else [str(cell)]


def _normalize_text(text: str) -> str:
    """Keep the punctuation that changes a meaning, as in `3.5`, `-3` and `C#`."""
    text = unicodedata.normalize("NFKC", re.sub(r"\\text(?:bf)?\{([^{}]*)\}", r"\1", text)).casefold()
    text = re.sub(r"(?<=[^\W\d])[.'\u2019](?=[^\W\d])", "", text)

    def replace(match: re.Match[str]) -> str:
        is_punctuation = unicodedata.category(match[0]).startswith(("P", "Cf")) or match[0] == "`"
        before, after = text[max(0, match.start() - 1) : match.start()], text[match.end() : match.end() + 1]
        is_numeric = after.isdigit() and (before.isdigit() or (match[0] in "-." and not before.isalpha()))
        return " " if is_punctuation and match[0] not in "#%&" and not is_numeric else match[0]

    return re.sub(r"^(?:a|an|the) ", "", " ".join(re.sub(r"[\W_]", replace, text).split()))


# --- multiple choice -------------------------------------------------------------------------------------------------


def choice_answer(
    text: str,
    answer: Any,
    *,
    labels: Annotated[str, Field(min_length=2, pattern=r"^\w+$")] = "ABCDEFGHIJ",
    first_index: Literal[0, 1] | None = None,
) -> float:
    """Return 1 if the response picks the option with the column's label and no other, else 0.

    ``labels`` has one character per option. If the column has numbers, ``first_index`` is that of the first option.
    """
    cell, labels = str(_unwrap_cell(answer)).strip(), labels.upper()
    expected = _read_leading_label(cell, labels)
    if re.fullmatch(r"[0-9]{1,3}(\.0)?", cell) and first_index is not None:
        index = int(float(cell)) - first_index
        expected = labels[index] if 0 <= index < len(labels) else None
    if expected is None:
        hint = "set the rule's labels" if not cell.isdigit() else "set first_index to the number of the first option"
        raise UnreadableAnswer(f"is not one of the labels {', '.join(labels)}", answer, hint)
    return float(_find_choice(text, labels) == expected)


def _read_leading_label(text: str, labels: str) -> str | None:
    """Return the label in `B`, `(b)`, `**B**` or `B. Paris`, but not in `A dog`, `B or C` or `B, C`."""
    text = re.sub(r"\\text\w*|(?i:^\W*(?:option|choice) )", "", unicodedata.normalize("NFKC", text))
    match = re.match(r"[\s*_`$\"'({\[]*(\w)[*_`$\"'}]*(?:[)\]]|[.:\u3002](?![A-Za-z0-9])|[ \t]*(?:\n|$))(.*)", text)
    if match is None or match[1].upper() not in labels or re.match(r"\W*(?:or|and)?\W*\b[A-Z]\W*$", match[2]):
        return None
    return match[1].upper()


def _find_choice(text: str, labels: str) -> str | None:
    stated = _find_stated_answer(text)
    text = unicodedata.normalize("NFKC", stated or text)
    listed = {label for line in text.splitlines() if (label := _read_leading_label(line, labels))}
    if len(listed) == 1 and (leading := _read_leading_label(text, labels)):
        return leading
    sentence = re.split(r"(?<=[.!?])\s|\b(?:because|since|not)\b", text)[0] if stated else text
    # "A" and "I" are also words, so they count only if no other word follows.
    mentioned = r"(?<![A-Za-z0-9'])(?![AI] (?!or\b|and\b|is\b)[a-z]|I')([A-Z0-9])(?![A-Za-z0-9])"
    found = {label for label in re.findall(mentioned, sentence) if label in labels}
    return found.pop() if len(found) == 1 and not re.search(r"\bnot\b|n't", sentence) else None

"""The rules that compare a response's final answer with the `answer` column: numbers, expressions, texts and choices.

A cell is read strictly, and raises `UnreadableAnswer` unless it has one meaning. A response that gives no single
answer scores 0.
"""

from __future__ import annotations

import json
import math
import re
import unicodedata
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from typing import Annotated, Any, Literal

from pydantic import Field

from fairlead.rollout.rewards.expressions import can_parse, match_latex, parse_expression
from fairlead.rollout.rewards.numbers import (
    HEDGE,
    Number,
    normalize_notation,
    read_leading_number,
    read_numbers,
    read_only_number,
)
from fairlead.rollout.rewards.stated import (
    find_marked_answer,
    find_phrase,
    find_stated_answer,
    iter_without_remarks,
    offers_another_number,
)

_UNIT = re.compile(
    r"\\(?:text\w*|mathrm|mbox)\{[^{}\d]*\}|(?<=\d)(?: ?(?:[kcm][mgl]|ft|lbs?|mph|st|nd|rd|th)| [mgsLh])\b\S*"
)
_SYMBOLIC = re.compile(
    r"\d ?!|\||\d\(|\d(?![eE][-+]\d)[A-Za-z]+\b|(?<![\w\u00b0'/])[A-Za-z](?![\w'.]| [A-Za-z]{2})"
    r"|\b(?:sin|cos|tan|log|ln|exp|pi)\b"
)
"""A factorial, an absolute value, a variable or a function, which makes a number only a part of an expression."""
MAX_UNIT_WORDS = 3
"""If more words follow the number after "Answer:", the line is the start of a solution and not its result."""


class UnreadableAnswer(ValueError):
    """A cell of the answer column is empty, ambiguous or of another kind than the rule compares."""

    def __init__(self, problem: str, cell: Any, hint: str = "") -> None:
        text = repr(cell)
        super().__init__(f"the answer column {problem}: {text if len(text) <= 80 else f'...{text[-77:]}'}")
        self.hint = hint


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
        if (number := _read_numeric_cell(answer, None, allows_words=False)) is not None:
            is_formula = bool(re.search(r"\$.*\$|\\[(\[]", text)) or len(text.split()) == 1
            if not text.strip() or (
                find_final_number(text) and not (is_formula and _is_symbolic(_extract_latex(text)))
            ):
                return numeric_answer(text, answer)
            return _match_expression(text, str(number.value)) if can_parse() else 0.0
    expected = _extract_latex(answer) if isinstance(answer, str) else ""
    if parse_expression(expected) is None:
        raise UnreadableAnswer("contains no mathematical expression", answer)
    return _match_expression(text, expected)


def find_final_number(text: str, decimal: str | None = None) -> Number | None:
    """Return the number that a response gives as its answer: the marked one, the stated one, or else the last one."""
    if (marked := find_marked_answer(text, is_numeric=True)) is not None:
        return None if _is_symbolic(marked) else read_only_number(normalize_notation(marked), decimal)
    text = normalize_notation(text)
    if (phrase := find_phrase(text)) and (leading := read_leading_number(phrase["rest"].strip(), decimal)):
        if offers_another_number(leading[1]):
            return None
        if phrase["verb"] or phrase["copula"] or len(leading[1].split()) <= MAX_UNIT_WORDS:
            return leading[0]
    if re.search(rf"\d[^\d.]{{0,20}}(?:\. )?{HEDGE},? (?:[a-z] ?= ?)?-?[\d.,/]+\D*$", text[-200:]):
        return None
    return next(reversed(read_numbers(text, decimal)), None)


def _is_symbolic(latex: str) -> bool:
    """Return whether the value of a formula, or of the right side of an equation, is more than a number and a unit."""
    return bool(_SYMBOLIC.search(normalize_notation(_UNIT.sub("", latex)).rpartition("=")[2]))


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
    stated = find_marked_answer(cell, is_numeric=True) or (phrase["rest"] if (phrase := find_phrase(cell)) else cell)
    stated = normalize_notation(stated)
    if re.fullmatch(r"\( ?\d[\d,.']* ?%?\)%?|\d[\d,.' ]*-", stated.strip()):
        raise UnreadableAnswer("may be a negative number in accounting notation", cell, "write it as -7 or as 7")
    if re.search(r"\d!|\|", stated):
        return None
    number = read_only_number(stated, decimal) if allows_words or not re.search("[A-Za-z]", stated) else None
    if number is not None and number.is_ambiguous:
        hint = "if the comma is a decimal mark, use {rule: numeric_answer, arguments: {decimal: ','}}"
        raise UnreadableAnswer("could be a decimal or a list", cell, hint)
    return number


def _read_constant_cell(cell: str) -> str:
    """Return the LaTeX of a cell such as `\\sqrt{2}`."""
    is_expression = re.search(r"\\[a-z]|[\^\u221a\u03c0]", latex := _extract_latex(cell))
    if is_expression and getattr(parse_expression(latex), "is_number", False):
        return latex
    if not is_expression and not any(character.isnumeric() for character in cell):
        raise UnreadableAnswer("contains no number", cell, "for words use rule:text_answer or rule:choice_answer")
    hint = "put the result after ####; for expressions, lists and intervals, use rule:math_answer"
    raise UnreadableAnswer("is not a single number", cell, hint)


def _extract_latex(text: str) -> str:
    """Return the stated answer, or else the last formula, or else the text, without its delimiters."""
    marked = find_marked_answer(text)
    text = marked or find_stated_answer(text) or text
    text = re.sub(
        rf"(?:\$|\\\))((?:,|\s|(?:\. )?{HEDGE}|and)+)(?:\$|\\\()", r"\1", text
    )  # Adjacent formulas are one list.
    formulas = re.findall(r"(?<!\\)\$+([^$]+)\$+|\\\((.+?)\\\)|\\\[(.+?)\\\]", text, re.DOTALL)
    latex = "".join(formulas[-1]) if formulas else text.strip().rstrip(".").strip("*` ")
    if not re.search(r"[<>]|\\[lg]eq?\b", latex):  # Between inequalities, "and" and "or" differ.
        latex = re.sub(rf"[,.]?\s*(?:\\text\{{\s*(?:or|and)\s*\}}|(?:{HEDGE}\s*)+|\band\b)\s*", ", ", latex)
    return re.sub(r"\u221a(\d+|\w)", r"\\sqrt{\1}", latex).replace("\u03c0", r"\pi ").replace("\u2212", "-")


def _match_expression(text: str, latex: str, tolerance: float = 0.0) -> float:
    expected: Any = parse_expression(latex)
    if tolerance and expected.is_real and (number := find_final_number(text)) is not None:
        return float(bool(abs(expected - number.value) <= tolerance))
    return float(bool(text) and match_latex(latex, _extract_latex(text)))


# --- texts -----------------------------------------------------------------------------------------------------------


def text_answer(text: str, answer: Any, *, normalize: bool = True) -> float:
    """Return 1 if the response, or its stated answer, equals the column's text or one of its list of aliases.

    ``normalize`` ignores case, spacing, punctuation around words and a leading English article.
    """
    aliases = [alias.strip() for alias in _list_aliases(answer) if alias.strip()]
    if not aliases:
        raise UnreadableAnswer("contains no text", answer)
    responses = [each.strip() for each in (text, *iter_without_remarks(find_stated_answer(text) or ""))]
    are_same = _are_same_text if normalize else str.__eq__
    return float(any(are_same(response, alias) for response in responses for alias in aliases))


def _are_same_text(response: str, alias: str) -> bool:
    """Punctuation is ignored between words. In a formula or a code, such as `x*y` or `AB-`, every symbol counts."""
    texts = [
        re.sub(r"\\text(?:bf)?\{([^{}]*)\}", r"\1", unicodedata.normalize("NFKC", each)) for each in (response, alias)
    ]
    texts = [each.rstrip(".").strip("*_`\"' ").rstrip(".") or each for each in texts]
    has_words = re.search(r"[^\W\d]{3}|[^\x00-\u2e7f]", texts[1])
    symbols = r"\S ?[*^=] ?\S|\[.*,.*\]|\w-$|\)/" if has_words else r"[-/\\*()\[\]{}<>]"
    if any(re.search(symbols, each) for each in texts):
        return len({"".join(each.casefold().split()) for each in texts}) == 1
    return len({_normalize_text(each) or each for each in texts}) == 1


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
    text = re.sub(r"(?<=[^\W\d])[.'\u2019](?=[^\W\d])", "", text.casefold())

    def replace(match: re.Match[str]) -> str:
        is_punctuation = unicodedata.category(match[0]).startswith(("P", "Cf")) or match[0] == "`"
        before = text[max(0, match.start() - 1) : match.start()]
        after = text[match.end() : match.end() + 1]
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
    cell = str(_unwrap_cell(answer)).strip()
    labels = labels.upper()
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


def _offers_several_labels(text: str, labels: str) -> bool:
    """Return whether a label is followed by another one as an alternative, as in "(A) Oslo or (B) Rome"."""
    text = re.split(r"\b(?:because|since|not|neither)\b", text[:500])[0]
    other = rf"(?!\1)[{labels}](?![\w'])(?! (?!or\b|and\b)[a-z])"
    joints = rf"[^.\n]*?(?:\.\s+)?(?:{HEDGE}\W*)+(?i:option )?|[ ,;/&*(){{}}\[\]]+(?:and\W+)?|\)[^.\n()]*\("
    return bool(re.match(rf"\W*(?i:option |choice )?([{labels}])\b(?:\.(?= \w+ {HEDGE}))?(?:{joints}){other}", text))


def _find_choice(text: str, labels: str) -> str | None:
    stated = find_stated_answer(text)
    phrase = find_phrase(text)
    if stated and phrase and not re.search(rf"\b[{labels}]\b", stated) and not find_marked_answer(phrase["rest"]):
        stated = phrase["rest"].strip() if text.rfind(stated) < phrase.start() else stated  # The box was only a step.
    text = unicodedata.normalize("NFKC", stated or text)
    if _offers_several_labels(re.sub(r"\\text\w*", "", text), labels):
        return None
    listed = {label for line in text.splitlines() if (label := _read_leading_label(line, labels))}
    if len(listed) == 1 and (leading := _read_leading_label(text, labels)):
        return leading
    sentence = re.split(r"(?<=[.!?])\s|\b(?:because|since|not)\b", text)[0] if stated else text
    # "A" and "I" are also words, so they count only if no other word follows.
    mentioned = r"(?<![A-Za-z0-9'])(?![AI] (?!or\b|and\b|is\b)[a-z]|I')([A-Z0-9])(?![A-Za-z0-9])"
    found = {label for label in re.findall(mentioned, sentence) if label in labels}
    return found.pop() if len(found) == 1 and not re.search(r"\bnot\b|n't", sentence) else None

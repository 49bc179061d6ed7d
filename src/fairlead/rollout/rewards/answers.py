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

from fairlead.rollout.rewards.choices import find_choice, read_leading_label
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

# A unit or an ordinal suffix, as in `5\text{ apples}`, `5 km` or `5th`.
_UNIT = re.compile(
    r"\\(?:text\w*|mathrm|mbox)\{[^{}\d]*\}|(?<=\d)(?: ?(?:[kcm][mgl]|ft|lbs?|mph|st|nd|rd|th)| [mgsLh])\b\S*"
)
# Anything that makes a number only a part of an expression, as in `5!`, `|5|`, `5x` or `sin 5`, but not `5 apples`.
_SYMBOLIC = re.compile(
    r"\d ?!|\||\d\(|\d(?![eE][-+]\d)[A-Za-z]+\b|(?<![\w\u00b0'/])[A-Za-z](?![\w'.]| [A-Za-z]{2})"
    r"|\b(?:sin|cos|tan|log|ln|exp|pi)\b"
)
# A text that ends by offering two numbers, such as `It is 5 or 6.`.
_ENDS_WITH_ALTERNATIVE = re.compile(rf"\d[^\d.]{{0,20}}(?:\. )?{HEDGE},? (?:[a-z] ?= ?)?-?[\d.,/]+\D*$")
# A negative number in accounting notation: `(7)` or `7-`.
_ACCOUNTING_NEGATIVE = re.compile(r"\( ?\d[\d,.']* ?%?\)%?|\d[\d,.' ]*-")
# The operator in `5!` or `|-5|`.
_FACTORIAL_OR_ABSOLUTE = re.compile(r"\d!|\|")

# A LaTeX command, a power, a root or pi, as in `\sqrt{2}` or `2^5`.
_MATH_NOTATION = re.compile(r"\\[a-z]|[\^\u221a\u03c0]")
# Evidence of a formula, which need not be closed: `$x$`, `\(` or `\[`.
_FORMULA_DELIMITER = re.compile(r"\$.*\$|\\[(\[]")
# A complete formula, with one group for each kind of delimiter: `$x$`, `\(x\)` or `\[x\]`.
_FORMULA = re.compile(r"(?<!\\)\$+([^$]+)\$+|\\\((.+?)\\\)|\\\[(.+?)\\\]", re.DOTALL)
# The end of one formula and the start of the next: `$ or $` or `\), \(`.
_BETWEEN_FORMULAS = re.compile(rf"(?:\$|\\\))((?:,|\s|(?:\. )?{HEDGE}|and)+)(?:\$|\\\()")
# The relation in `x < 1` or `x \geq 1`, but not `\left(`.
_INEQUALITY = re.compile(r"[<>]|\\[lg]eq?\b")
# The words between the items of a list: `, and `, ` or maybe ` or `\text{ or }`.
_CONJUNCTION = re.compile(rf"[,.]?\s*(?:\\text\{{\s*(?:or|and)\s*\}}|(?:{HEDGE}\s*)+|\band\b)\s*")

# Three letters in a row or one character of a script such as Chinese: `Rome` or `京`, but not `AB-`.
_WORD = re.compile(r"[^\W\d]{3}|[^\x00-\u2e7f]")
# Symbols that matter even between words, as in `width*height` or `[red, blue]`, but not `well-known`.
_SYMBOLS_AMONG_WORDS = re.compile(r"\S ?[*^=] ?\S|\[.*,.*\]|\w-$|\)/")
# Symbols that matter in a text without words, as in `a-b` or `f(x)`.
_SYMBOLS = re.compile(r"[-/\\*()\[\]{}<>]")
# Matches the start of `["a", "b"]` or `['a']`, but not `[1, 2]`.
_LIST_OF_STRINGS = re.compile(r"\s*\[\s*[\"']")

_ALTERNATIVE_WINDOW = 200
"""The number of characters at the end of a response that are searched for two alternative numbers."""
_MAX_QUOTED_LENGTH = 80
MAX_UNIT_WORDS = 3
"""If more words follow the number after "Answer:", the line is the start of a solution and not its result."""


class UnreadableAnswer(ValueError):
    """A cell of the answer column is empty, ambiguous or of another kind than the rule compares."""

    def __init__(self, problem: str, cell: Any, hint: str = "") -> None:
        text = repr(cell)
        if len(text) > _MAX_QUOTED_LENGTH:
            num_kept = _MAX_QUOTED_LENGTH - len("...")
            text = f"...{text[-num_kept:]}"
        super().__init__(f"the answer column {problem}: {text}")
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
    if actual is None:
        return 0.0

    # A float cell such as 1 / 3 is exact only to its last bit.
    rounding = Fraction(math.ulp(answer)) if isinstance(answer, float) and not answer.is_integer() else 0
    return float(actual.matches(expected, Fraction(str(tolerance)) + rounding))


def math_answer(text: str, answer: Any) -> float:
    """Return 1 if the response's final answer is equivalent to the column's LaTeX expression, set or interval."""
    answer = _unwrap_cell(answer)
    with suppress(UnreadableAnswer):
        number = _read_numeric_cell(answer, None, allows_words=False)
        if number is not None:
            if not text.strip() or _answers_with_plain_number(text):
                return numeric_answer(text, answer)
            return _match_expression(text, str(number.value)) if can_parse() else 0.0

    expected = _extract_latex(answer) if isinstance(answer, str) else ""
    if parse_expression(expected) is None:
        raise UnreadableAnswer("contains no mathematical expression", answer)
    return _match_expression(text, expected)


def _answers_with_plain_number(text: str) -> bool:
    """Return whether a response has a final number that is not part of a symbolic formula."""
    if find_final_number(text) is None:
        return False
    is_formula = bool(_FORMULA_DELIMITER.search(text)) or len(text.split()) == 1
    return not (is_formula and _is_symbolic(_extract_latex(text)))


def find_final_number(text: str, decimal: str | None = None) -> Number | None:
    """Return the number that a response gives as its answer: the marked one, the stated one, or else the last one."""
    marked = find_marked_answer(text, is_numeric=True)
    if marked is not None:
        if _is_symbolic(marked):
            return None
        return read_only_number(normalize_notation(marked), decimal)

    text = normalize_notation(text)
    phrase = find_phrase(text)
    if phrase is not None:
        leading = read_leading_number(phrase["rest"].strip(), decimal)
        if leading is not None:
            number, rest = leading
            if offers_another_number(rest):
                return None
            if phrase["verb"] or phrase["copula"] or len(rest.split()) <= MAX_UNIT_WORDS:
                return number

    if _ENDS_WITH_ALTERNATIVE.search(text[-_ALTERNATIVE_WINDOW:]):
        return None
    numbers = read_numbers(text, decimal)
    return numbers[-1] if numbers else None


def _is_symbolic(latex: str) -> bool:
    """Return whether the value of a formula, or of the right side of an equation, is more than a number and a unit."""
    without_units = normalize_notation(_UNIT.sub("", latex))
    right_side = without_units.rpartition("=")[2]
    return bool(_SYMBOLIC.search(right_side))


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
        problem = "has several values" if cell and isinstance(cell, list) else "contains no number"
        raise UnreadableAnswer(problem, cell)

    stated = find_marked_answer(cell, is_numeric=True)
    if not stated:
        phrase = find_phrase(cell)
        stated = phrase["rest"] if phrase else cell
    stated = normalize_notation(stated)

    if _ACCOUNTING_NEGATIVE.fullmatch(stated.strip()):
        raise UnreadableAnswer("may be a negative number in accounting notation", cell, "write it as -7 or as 7")
    if _FACTORIAL_OR_ABSOLUTE.search(stated):
        return None
    if not allows_words and re.search("[A-Za-z]", stated):
        return None

    number = read_only_number(stated, decimal)
    if number is not None and number.is_ambiguous:
        hint = "if the comma is a decimal mark, use {rule: numeric_answer, arguments: {decimal: ','}}"
        raise UnreadableAnswer("could be a decimal or a list", cell, hint)
    return number


def _read_constant_cell(cell: str) -> str:
    """Return the LaTeX of a cell such as `\\sqrt{2}`."""
    latex = _extract_latex(cell)
    is_expression = _MATH_NOTATION.search(latex) is not None
    if is_expression and getattr(parse_expression(latex), "is_number", False):
        return latex

    if not is_expression and not any(character.isnumeric() for character in cell):
        raise UnreadableAnswer("contains no number", cell, "for words use rule:text_answer or rule:choice_answer")
    hint = "put the result after ####; for expressions, lists and intervals, use rule:math_answer"
    raise UnreadableAnswer("is not a single number", cell, hint)


def _extract_latex(text: str) -> str:
    """Return the stated answer, or else the last formula, or else the text, without its delimiters."""
    text = find_marked_answer(text) or find_stated_answer(text) or text
    text = _BETWEEN_FORMULAS.sub(r"\1", text)  # Adjacent formulas are one list.
    formulas = _FORMULA.findall(text)
    latex = "".join(formulas[-1]) if formulas else text.strip().rstrip(".").strip("*` ")

    if not _INEQUALITY.search(latex):  # Between inequalities, "and" and "or" differ.
        latex = _CONJUNCTION.sub(", ", latex)
    latex = re.sub(r"\u221a(\d+|\w)", r"\\sqrt{\1}", latex)  # `√12` -> `\sqrt{12}`
    return latex.replace("\N{GREEK SMALL LETTER PI}", r"\pi ").replace("\N{MINUS SIGN}", "-")


def _match_expression(text: str, latex: str, tolerance: float = 0.0) -> float:
    expected: Any = parse_expression(latex)
    if tolerance and expected.is_real:
        number = find_final_number(text)
        if number is not None:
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

    stated = find_stated_answer(text) or ""
    responses = [response.strip() for response in (text, *iter_without_remarks(stated))]
    are_same = _are_same_text if normalize else str.__eq__
    return float(any(are_same(response, alias) for response in responses for alias in aliases))


def _are_same_text(response: str, alias: str) -> bool:
    """Return whether two texts are equal apart from their formatting.

    Punctuation is ignored between words. In a formula or a code, such as `x*y` or `AB-`, every symbol counts.
    """
    response = _strip_markup(response)
    alias = _strip_markup(alias)

    symbols = _SYMBOLS_AMONG_WORDS if _WORD.search(alias) else _SYMBOLS
    if symbols.search(response) or symbols.search(alias):
        return "".join(response.casefold().split()) == "".join(alias.casefold().split())

    # A text of only punctuation is compared as it is, because normalising it leaves nothing.
    return (_normalize_text(response) or response) == (_normalize_text(alias) or alias)


def _strip_markup(text: str) -> str:
    """Remove LaTeX text commands, and also surrounding emphasis, quotes and full stops if any text remains."""
    text = unicodedata.normalize("NFKC", text)
    text = re.sub(r"\\text(?:bf)?\{([^{}]*)\}", r"\1", text)  # `\textbf{Paris}` -> `Paris`
    return text.rstrip(".").strip("*_`\"' ").rstrip(".") or text


def _list_aliases(cell: Any) -> list[str]:
    """Return the accepted texts of a cell: a text, a list, a list in JSON, or a mapping as in SQuAD and TriviaQA."""
    if isinstance(cell, Mapping):
        return [alias for key in ("text", "value", "aliases") for alias in _list_aliases(cell.get(key))]
    if isinstance(cell, list | tuple):
        return [alias for item in cell for alias in _list_aliases(item)]
    if isinstance(cell, str) and _LIST_OF_STRINGS.match(cell):
        try:
            return _list_aliases(json.loads(cell))
        except ValueError:
            raise UnreadableAnswer("looks like a list, but is not JSON", cell, 'write aliases as ["a", "b"]') from None
    if isinstance(cell, float):
        return [] if math.isnan(cell) else [str(cell).removesuffix(".0")]
    return [] if cell is None else [str(cell)]


def _normalize_text(text: str) -> str:
    """Remove differences in case, punctuation and spacing, and a leading English article."""
    text = re.sub(r"(?<=[^\W\d])[.'\u2019](?=[^\W\d])", "", text.casefold())  # `u.s.a` -> `usa`
    text = re.sub(r"[\W_]", _replace_punctuation, text)  # `well-known` -> `well known`
    text = " ".join(text.split())
    return re.sub(r"^(?:a|an|the) ", "", text)  # `the moon` -> `moon`


def _replace_punctuation(match: re.Match[str]) -> str:
    """Replace a punctuation mark with a space, unless it changes the meaning, as in `3.5`, `-3` and `C#`."""
    character = match[0]
    is_punctuation = unicodedata.category(character).startswith(("P", "Cf")) or character == "`"
    if not is_punctuation or character in "#%&":
        return character

    before = match.string[max(0, match.start() - 1) : match.start()]
    after = match.string[match.end() : match.end() + 1]
    is_inside_number = before.isdigit() and after.isdigit()
    starts_number = character in "-." and not before.isalpha() and after.isdigit()
    return character if is_inside_number or starts_number else " "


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
    expected = read_leading_label(cell, labels)
    if first_index is not None and re.fullmatch(r"[0-9]{1,3}(\.0)?", cell):  # An index, such as `2` or `2.0`.
        index = int(float(cell)) - first_index
        expected = labels[index] if 0 <= index < len(labels) else None

    if expected is None:
        hint = "set the rule's labels" if not cell.isdigit() else "set first_index to the number of the first option"
        raise UnreadableAnswer(f"is not one of the labels {', '.join(labels)}", answer, hint)
    return float(find_choice(text, labels) == expected)

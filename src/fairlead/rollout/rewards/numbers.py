"""Reads numbers from text exactly, as fractions: decimals, fractions, percentages and simple LaTeX, in any script.

A number is read whole or not at all. `5/8`, `3,5` and `2^5` never give 5.
"""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass
from fractions import Fraction

MAX_DIGITS = 1000
"""A longer number is unreadable, so that a looping response cannot slow down the arithmetic."""

_MAX_EXPONENT_DIGITS = 3
_OPERATOR_WINDOW = 16
"""The number of characters before a number that are searched for an operator."""

# Typographic, Arabic and full-width signs, with their ASCII equivalents.
_CHARACTERS = {
    **dict.fromkeys("\u2212\u2013\u2010\u2011\ufe63\uff0d", "-"),
    **dict.fromkeys("\u066b\uff0e", "."),
    **dict.fromkeys("\u066c\uff0c", ","),
    **dict.fromkeys("\u066a\uff05", "%"),
    **dict.fromkeys("\u2044\u2215\uff0f", "/"),
    "\uff0b": "+",
    "\u2019": "'",
    "\uff1a": ":",
    "\uff1d": "=",
}
_SUPERSCRIPTS = "\u2070\u00b9\u00b2\u00b3\u2074\u2075\u2076\u2077\u2078\u2079\u207b"
_SUPERSCRIPTS_TO_ASCII = str.maketrans(_SUPERSCRIPTS, "0123456789-")

# An argument of a LaTeX fraction, such as `{-1.5}` or `3`.
_OPERAND = r"(?:\{\s*(-?[\d.,]+)\s*\}|(\d))"
# The rewrites are applied in order, each to the result of the previous one.
_REWRITES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        # Separators in braces: `1{,}000` -> `1,000`
        (r"\{([,.])\}", r"\1"),
        # Delimiters and layout commands: `\(\displaystyle5\)` -> `5`
        (r"\\!|\\left|\\right|\\[()\[\]]|\\displaystyle", ""),
        # LaTeX spaces: `1\,000` -> `1 000`
        (r"\\[,;: ]|\\q?quad|(?<=\d)~(?=\d)", " "),
        # Percent signs: `5\%` -> `5%`
        (r"\\%", "%"),
        # Python's powers: `2**3` -> `2^3`
        (r"(?<=\d)\*\*(?=\d)", "^"),
        # Currency signs: `\$5` -> `5`
        (r"\\?[$\u00a2-\u00a5\u20a0-\u20c0]", ""),
        # Degrees: `90^{\circ}` -> `90°`
        (r"\^\{?\\circ\}?|\\degree", "\u00b0"),
        # Bold type: `\mathbf{5}` -> `5`
        (r"\\(?:mathbf|boldsymbol|textbf|bm)\{([^{}]*)\}", r"\1"),
        # Text in a formula: `5\text{kg}` -> `5 kg`
        (r"\\(?:text|textrm|textit|mathrm|mbox)\{([^{}]*)\}", r" \1"),
        # Square and cubic units: `5 cm^2` -> `5 cm`
        (r"(?<![A-Za-z\\])([kcdm]?m|ft|in|yd|mi|s|[A-Za-z]{3,}) ?\^\{?[23]\}?(?!\d)", r"\1"),
        # Mixed numbers: `2\frac{1}{2}` -> `2 \frac{1}{2}`
        (rf"(?<=\d) ?(?=\\[dtc]?frac\s*{_OPERAND})", " "),
        # Fractions: `\frac{1}{2}` -> `1/2`
        (rf"\\[dtc]?frac\s*{_OPERAND}\s*{_OPERAND}", r"\1\2/\3\4"),
        # Scientific notation: `3 \times 10^{-4}` -> `3e-4`
        (r"(?<=\d) ?(?:\\times|\\cdot|[x*\u00d7\u00b7]) ?10 ?\^(?:\{([-+]?\d+)\}|([-+]?\d+))", r"e\1\2"),
        # Powers of ten: `10^6` -> `1e6`
        (r"(?<![\d.,^{])10 ?\^(?:\{([-+]?\d+)\}|([-+]?\d+))", r"1e\1\2"),
        # Markdown: `**5**` -> `5`
        (r"(?<![\d*])[*]+(?! )|(?<![ *])[*]+(?![\d*])|(?<![A-Za-z\d}])_+|_+(?![A-Za-z\d{])|`", ""),
        # A sign in words: `negative 5` -> `-5`
        (r"(?i)\bnegative (?=\.?\d)", "-"),
        # A minus before a fraction with a negative numerator: `--1/2` -> `1/2`
        (r"(?<![\d)])--(?=\d)(?=[\d.,]+/)", ""),
    )
]

# English and Chinese words for powers of ten, with their exponents.
_SCALES = {"hundred": 2, "thousand": 3, "million": 6, "billion": 9, "trillion": 12}
_SCALES |= {"\u767e": 2, "\u5343": 3, "\u4e07": 4, "\u842c": 4, "\u4ebf": 8, "\u5104": 8}
# Fully matches `1 000`, `1,234.5`, `.5` or `2e-3`.
_DECIMAL = r"(?:\d{1,3}(?: \d{3})+(?!\d|/)|\d+|(?=\.\d))(?:[.,']\d+)*(?:[eE][-+]?\d+)?"
# Fully matches `-3.5`, `2 1/2`, `4 million` or `50 percent`.
_NUMBER = re.compile(
    r"(?P<sign>(?<![A-Za-z\d)\]}%])[-+])?(?<![A-Za-z\d])(?!(?<=\.)\.)"
    rf"(?:(?P<whole>\d+) (?=\d+/\d))?(?P<top>{_DECIMAL})(?: ?/ ?(?P<bottom>-?{_DECIMAL}))?"
    rf"(?P<scales>(?: ?(?:{'|'.join(_SCALES)})(?![A-Za-z]))*)(?P<percent> ?(?:%|per ?cent\b))?"
)
# Groups have three digits, or two before the last group as in India: `1,234,567` or `12,34,567`, but not `1,23`.
_GROUPED_DIGITS = re.compile(r"[1-9]\d{0,2}([.,' ])(?:(?:\d{3}\1)*|(?:\d\d\1)*)\d{3}")

# The rest of a number whose first digits are attached to a word, such as `50` in `USD3.50`.
_AFTER_SEPARATOR = re.compile(r"(?<=\d[.,'])\d")

# An arithmetic operator, such as `+` or `\times`.
_OPERATOR = r"(?:[-+*/x\u00d7\u00f7\u00b7]|\\times|\\cdot|\\div)"
# Text that makes the next number part of an expression, such as `2 + `, `x-`, `2^` or `\sqrt{`.
_BEFORE_OPERAND = re.compile(
    rf"(?:[\d)}}%] ?{_OPERATOR} ?|\d:|\d[\u767e\u5343\u4e07\u842c\u4ebf\u5104]|[A-Za-z][-+]|/"
    r"|(?<![\w'])[a-z] [-+] "
    r"|(?:[_^\u221a\u00b1]|\\pm|\\?sqrt|\\[a-z]*frac|\\overline|\\log|\\ln|\}(?=\{)) ?[{(]?)$"
)
# Text that makes the previous number part of an expression, such as `^2`, ` + 3` or `x`, but not ` kg` or `/h`.
# The letters are those that usually mean a variable or a factor, and not a unit.
_AFTER_OPERAND = re.compile(
    rf" ?(?:\^|\\pi|\u03c0|\\sqrt|\u221a|{_OPERATOR} ?[\d(\\])|:\d|[abikntxyzK](?![A-Za-z])|/[a-z]\b(?<![hsmgl])"
    r"| ?[-+] ?[b-z](?![\w'.]\w|\w)"
)

HEDGE = r"(?i:\b(?:or|maybe|perhaps|possibly|alternatively)\b|\u6216\u8005?)"
"""A word that introduces another answer."""
# More than one equation, as in `x = 1 or x = 2`, but not `x = 1 + 1 = 2`.
_SEVERAL_EQUATIONS = re.compile(rf"\d\W*(?:{HEDGE}|\band\b|[,;](?= ?[a-z]))[^=]*=")
# An equals sign, as in `x = 5`, but not `x <= 5`.
_EQUALS = re.compile(r"(?<![<>!])=")
# A symbol or a word that shows that a number is not the exact value, as in `> 5` or `at least 5`.
_INEXACT = re.compile(r"[\\^+*<>\u221a\u03c0\u00b1\u2264\u2265\u221e]|\b(?i:or|not|than|least|most|between)\b")


@dataclass(frozen=True, slots=True)
class Number:
    value: Fraction
    """The value as it is written, without dividing a percentage by 100."""
    is_percentage: bool = False
    is_ambiguous: bool = False
    """Whether the text could also be a list, as `3,5` can."""

    def matches(self, other: Number, tolerance: Fraction = Fraction(0)) -> bool:
        """Return whether the numbers are equal. 50% equals 0.5, and also 50, which answers "how many percent?"."""
        values = [self.value]
        if self.is_percentage != other.is_percentage:
            values.append(self.value / 100 if self.is_percentage else self.value * 100)
        return any(abs(value - other.value) <= tolerance for value in values)


def normalize_notation(text: str) -> str:
    """Rewrite digits, signs and simple LaTeX in ASCII, and remove currency signs and Markdown emphasis."""
    if not text.isascii():
        text = re.sub(f"[{_SUPERSCRIPTS}]+", _rewrite_superscript, text)
        text = "".join(map(_normalize_character, text))
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    return re.sub(r" {2,}", " ", text)


def _rewrite_superscript(match: re.Match[str]) -> str:
    """Write superscript characters as a LaTeX exponent, such as `^{-2}`."""
    return "^{" + match[0].translate(_SUPERSCRIPTS_TO_ASCII) + "}"


def _normalize_character(character: str) -> str:
    category = unicodedata.category(character)
    if category == "Nd":  # A decimal digit in any script.
        return str(unicodedata.decimal(character))
    if unicodedata.decomposition(character).startswith("<fraction>"):
        # The space keeps 2½ from becoming 21/2.
        return " " + unicodedata.normalize("NFKC", character).replace("\u2044", "/")
    if category == "Zs":  # A space of any width.
        return " "
    if category == "Cf":  # A formatting character, such as a direction mark.
        return ""
    return _CHARACTERS.get(character, character)


def read_numbers(text: str, decimal: str | None = None) -> list[Number | None]:
    """Return the numbers in a normalised text, with None for each that is malformed or part of an expression.

    ``decimal`` is the decimal mark, if it is known. It decides whether `1,234` and `1.234` are integers.
    """
    return [_read_match(match, decimal) for match in _NUMBER.finditer(text)]


def read_leading_number(text: str, decimal: str | None = None) -> tuple[Number, str] | None:
    """Return the number that a normalised text starts with and the rest of the text, or None."""
    match = _NUMBER.match(text)
    if match is None:
        return None
    number = _read_match(match, decimal)
    if number is None:
        return None
    return number, text[match.end() :]


def read_only_number(text: str, decimal: str | None = None) -> Number | None:
    """Return the value of a normalised text that is one number, with any words, or an equation that ends in one."""
    if _SEVERAL_EQUATIONS.search(text[:MAX_DIGITS]):
        return None

    right_side = _EQUALS.split(text)[-1].strip()
    right_side = re.sub(r"^([-+]) ", r"\1", right_side)  # `- 5` -> `-5`
    numbers = read_numbers(right_side, decimal)
    if len(numbers) != 1 or _INEXACT.search(_NUMBER.sub("", right_side)):
        return None
    return numbers[0]


def _read_match(match: re.Match[str], decimal: str | None) -> Number | None:
    """Return the value of a match of `_NUMBER`, or None if it is malformed or part of an expression."""
    text = match.string
    start, end = match.span()
    if end - start > MAX_DIGITS:
        return None
    if _AFTER_SEPARATOR.match(text, start):
        return None
    if _BEFORE_OPERAND.search(text, max(0, start - _OPERATOR_WINDOW), start) or _AFTER_OPERAND.match(text, end):
        return None

    denominator_text = match["bottom"] or "1"
    numerator = _read_decimal(match["top"], decimal)
    denominator = _read_decimal(denominator_text.lstrip("-"), decimal)
    if numerator is None or denominator is None or denominator.value == 0:
        return None

    value = numerator.value / denominator.value
    if match["whole"]:
        if value >= 1:  # Unlike 2 1/2, the text 2 3/2 is not a mixed number.
            return None
        value += int(match["whole"])

    scale_words = re.findall("|".join(_SCALES), match["scales"])
    value *= 10 ** sum(_SCALES[word] for word in scale_words)
    if match["sign"] == "-":
        value = -value
    if denominator_text.startswith("-"):
        value = -value

    is_ambiguous = numerator.is_ambiguous or denominator.is_ambiguous
    return Number(value, is_percentage=bool(match["percent"]), is_ambiguous=is_ambiguous)


def _read_decimal(text: str, decimal: str | None) -> Number | None:
    """Read an unsigned decimal. If the decimal mark is unknown, try a point first and then a comma."""
    digits, _, exponent = text.lower().partition("e")
    if len(exponent.lstrip("+-")) > _MAX_EXPONENT_DIGITS:
        return None

    marks = [decimal] if decimal else [".", ","]
    for mark in marks:
        whole, _, fraction = digits.partition(mark)
        is_grouped = _GROUPED_DIGITS.fullmatch(whole) is not None
        is_valid_whole = not whole or whole.isdigit() or is_grouped
        is_valid_fraction = not fraction or fraction.isdigit()
        if is_valid_whole and is_valid_fraction:
            whole_digits = re.sub("[^0-9]", "", whole)  # `1,234` -> `1234`
            value = Fraction(f"{whole_digits or 0}.{fraction or 0}e{exponent or 0}")
            return Number(value, is_ambiguous=decimal is None and mark == "," and not is_grouped)

    # A response may use a decimal point although the data have decimal commas.
    if decimal == "," and "," not in text:
        return _read_decimal(text, ".")
    return None

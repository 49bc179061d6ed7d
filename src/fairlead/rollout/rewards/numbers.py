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

_CHARACTERS = {
    **dict.fromkeys("\u2212\u2013\u2010\u2011\ufe63\uff0d", "-"),
    **dict.fromkeys("\u066b\uff0e", "."),
    **dict.fromkeys("\u066c\uff0c", ","),
    **dict.fromkeys("\u066a\uff05", "%"),
    **dict.fromkeys("\u2044\u2215\uff0f", "/"),
    **{"\uff0b": "+", "\u2019": "'", "\uff1a": ":", "\uff1d": "="},
}
_SUPERSCRIPTS = "\u2070\u00b9\u00b2\u00b3\u2074\u2075\u2076\u2077\u2078\u2079\u207b"
_OPERAND = r"(?:\{\s*(-?[\d.,]+)\s*\}|(\d))"
_REWRITES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"\{([,.])\}", r"\1"),
        (r"\\!|\\left|\\right|\\[()\[\]]|\\displaystyle", ""),
        (r"\\[,;: ]|\\q?quad|(?<=\d)~(?=\d)", " "),
        (r"\\%", "%"),
        (r"(?<=\d)\*\*(?=\d)", "^"),
        (r"\\?[$\u00a2-\u00a5\u20a0-\u20c0]", ""),
        (r"\^\{?\\circ\}?|\\degree", "\u00b0"),
        (r"\\(?:mathbf|boldsymbol|textbf|bm)\{([^{}]*)\}", r"\1"),
        (r"\\(?:text|textrm|textit|mathrm|mbox)\{([^{}]*)\}", r" \1"),
        (r"(?<![A-Za-z\\])([kcdm]?m|ft|in|yd|mi|s|[A-Za-z]{3,}) ?\^\{?[23]\}?(?!\d)", r"\1"),  # Square and cubic units.
        (rf"(?<=\d) ?(?=\\[dtc]?frac\s*{_OPERAND})", " "),
        (rf"\\[dtc]?frac\s*{_OPERAND}\s*{_OPERAND}", r"\1\2/\3\4"),
        (r"(?<=\d) ?(?:\\times|\\cdot|[x*\u00d7\u00b7]) ?10 ?\^(?:\{([-+]?\d+)\}|([-+]?\d+))", r"e\1\2"),
        (r"(?<![\d.,^{])10 ?\^(?:\{([-+]?\d+)\}|([-+]?\d+))", r"1e\1\2"),
        (r"(?<![\d*])[*]+(?! )|(?<![ *])[*]+(?![\d*])|(?<![A-Za-z\d}])_+|_+(?![A-Za-z\d{])|`", ""),  # Markdown.
        (r"(?i)\bnegative (?=\.?\d)", "-"),
        (r"(?<![\d)])--(?=\d)(?=[\d.,]+/)", ""),  # A minus before a fraction with a negative numerator.
    )
]
_SCALES = {"hundred": 2, "thousand": 3, "million": 6, "billion": 9, "trillion": 12}
_SCALES |= {"\u767e": 2, "\u5343": 3, "\u4e07": 4, "\u842c": 4, "\u4ebf": 8, "\u5104": 8}
_DECIMAL = r"(?:\d{1,3}(?: \d{3})+(?!\d|/)|\d+|(?=\.\d))(?:[.,']\d+)*(?:[eE][-+]?\d+)?"
_NUMBER = re.compile(
    r"(?P<sign>(?<![A-Za-z\d)\]}%])[-+])?(?<![A-Za-z\d])(?!(?<=\.)\.)"
    rf"(?:(?P<whole>\d+) (?=\d+/\d))?(?P<top>{_DECIMAL})(?: ?/ ?(?P<bottom>-?{_DECIMAL}))?"
    rf"(?P<scales>(?: ?(?:{'|'.join(_SCALES)})(?![A-Za-z]))*)(?P<percent> ?(?:%|per ?cent\b))?"
)
_OPERATOR = r"(?:[-+*/x\u00d7\u00f7\u00b7]|\\times|\\cdot|\\div)"
_BEFORE_OPERAND = re.compile(
    rf"(?:[\d)}}%] ?{_OPERATOR} ?|\d:|\d[\u767e\u5343\u4e07\u842c\u4ebf\u5104]|[A-Za-z][-+]|/"
    r"|(?<![\w'])[a-z] [-+] "
    r"|(?:[_^\u221a\u00b1]|\\pm|\\?sqrt|\\[a-z]*frac|\\overline|\\log|\\ln|\}(?=\{)) ?[{(]?)$"
)
_AFTER_OPERAND = re.compile(
    rf" ?(?:\^|\\pi|\u03c0|\\sqrt|\u221a|{_OPERATOR} ?[\d(\\])|:\d|[abikntxyzK](?![A-Za-z])|/[a-z]\b(?<![hsmgl])"
    r"| ?[-+] ?[b-z](?![\w'.]\w|\w)"
)
HEDGE = r"(?i:\b(?:or|maybe|perhaps|possibly|alternatively)\b|\u6216\u8005?)"
"""A word that introduces another answer."""
_SEVERAL_EQUATIONS = re.compile(rf"\d\W*(?:{HEDGE}|\band\b|[,;](?= ?[a-z]))[^=]*=")
_INEXACT = re.compile(r"[\\^+*<>\u221a\u03c0\u00b1\u2264\u2265\u221e]|\b(?:or|not|than|least|most|between)\b")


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
        plain = str.maketrans(_SUPERSCRIPTS, "0123456789-")
        text = re.sub(f"[{_SUPERSCRIPTS}]+", lambda match: f"^{{{match[0].translate(plain)}}}", text)
        text = "".join(map(_normalize_character, text))
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    return re.sub(r" {2,}", " ", text)


def _normalize_character(character: str) -> str:
    category = unicodedata.category(character)
    if category == "Nd":
        return str(unicodedata.decimal(character))
    if unicodedata.decomposition(character).startswith("<fraction>"):
        return " " + unicodedata.normalize("NFKC", character).replace("\u2044", "/")
    return {"Zs": " ", "Cf": ""}.get(category, _CHARACTERS.get(character, character))


def read_numbers(text: str, decimal: str | None = None) -> list[Number | None]:
    """Return the numbers in a normalised text, with None for each that is malformed or part of an expression.

    ``decimal`` is the decimal mark, if it is known. It decides whether `1,234` and `1.234` are integers.
    """
    return [_read_match(match, decimal) for match in _NUMBER.finditer(text)]


def read_leading_number(text: str, decimal: str | None = None) -> tuple[Number, str] | None:
    """Return the number that a normalised text starts with and the rest of the text, or None."""
    match = _NUMBER.match(text)
    number = match and _read_match(match, decimal)
    return (number, text[match.end() :]) if match and number else None


def read_only_number(text: str, decimal: str | None = None) -> Number | None:
    """Return the value of a normalised text that is one number, with any words, or an equation that ends in one."""
    if _SEVERAL_EQUATIONS.search(text[:MAX_DIGITS]):
        return None
    text = re.sub(r"^([-+]) ", r"\1", re.split(r"(?<![<>!])=", text)[-1].strip())
    numbers = read_numbers(text, decimal)
    return numbers[0] if len(numbers) == 1 and not _INEXACT.search(_NUMBER.sub("", text)) else None


def _read_match(match: re.Match[str], decimal: str | None) -> Number | None:
    text = match.string
    (start, end) = match.span()
    if end - start > MAX_DIGITS or _BEFORE_OPERAND.search(text, max(0, start - 16), start):
        return None
    top = _read_decimal(match["top"], decimal)
    bottom = _read_decimal((match["bottom"] or "1").lstrip("-"), decimal)
    if _AFTER_OPERAND.match(text, end) or top is None or bottom is None or not bottom.value:
        return None
    value = top.value / bottom.value
    if match["whole"] and value >= 1:
        return None
    value += int(match["whole"] or 0)
    value *= 10 ** sum(_SCALES[name] for name in re.findall("|".join(_SCALES), match["scales"]))
    is_negative = (match["sign"] == "-") != (match["bottom"] or "").startswith("-")
    return Number(-value if is_negative else value, bool(match["percent"]), top.is_ambiguous or bottom.is_ambiguous)


def _read_decimal(text: str, decimal: str | None) -> Number | None:
    digits, _, exponent = text.lower().partition("e")
    if len(exponent.lstrip("+-")) > 3:
        return None
    for mark in (decimal,) if decimal else ".,":
        whole, _, fraction = digits.partition(mark)
        # Groups have three digits, or two before the last group as in India.
        is_grouped = re.fullmatch(r"[1-9]\d{0,2}([.,' ])(?:(?:\d{3}\1)*|(?:\d\d\1)*)\d{3}", whole)
        if (is_grouped or whole.isdigit() or not whole) and (fraction.isdigit() or not fraction):
            value = Fraction(f"{re.sub('[^0-9]', '', whole) or 0}.{fraction or 0}e{exponent or 0}")
            return Number(value, is_ambiguous=decimal is None and mark == "," and not is_grouped)
    # A response may use a decimal point although the data have decimal commas.
    return _read_decimal(text, ".") if decimal == "," and "," not in text else None

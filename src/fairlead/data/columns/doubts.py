"""Judges by its values whether a column that is not used could be a rating, or text that the model needs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import Any, Literal

from fairlead.data.formats import to_snake_case
from fairlead.images.rows import SUFFIXES
from fairlead.utils.label_parsing import parse_label

Doubt = Literal["image", "options", "rating", "text"]

MIN_WORDS = 4
MIN_UNSPACED_CHARACTERS = 8
"""A text has this many words, or this many characters of a script without spaces, such as Chinese or Thai."""
MAX_RATING = 100
"""Most values of a rating are at most this large. Years, lengths and timestamps are not."""
MAX_RATING_LEVELS = 11
"""A sorted column with more values than the scale from 0 to 10 numbers the rows."""
MAX_LICENCE_NAME = 100
"""A longer value is the text of a licence, which a prompt may ask about."""

_WORD = re.compile(r"[^\W\d_]{2,}")
_UNSPACED = re.compile(r"[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff]")
_NUMERIC_RATING = re.compile(r"([-+]?\d+(?:[.,]\d+)?)\s*(?:%|(?:/|of|out of)\s*\d+|stars?)?", re.IGNORECASE)
_GRADE = re.compile(r"[A-F][-+]?|[*★☆⭐\ufe0f]+")
_OPTION_NAME = re.compile(
    r"options?|choices?|endings|candidates|passages?|articles?|documents?|paragraphs?|story|table|schema"
    r"|(?:option_?|choice_?|op)?[a-e]|(?:option|choice)_?\d"
)
"""One option of a question can be a single word, which only the name tells apart from a category."""
_LICENCE_NAME = re.compile(r"(?:\w+_)?licen[cs]es?")
"""The name of a licence has several words, but it belongs neither to the prompt nor to the response."""


def find_doubt(name: str, values: Sequence[Any], *, is_in_all_rows: bool, has_judgement: bool) -> Doubt | None:
    """``values`` are those of the sampled rows that have one. With ``has_judgement``, a further rating is harmless."""
    if any(map(is_image, values)):
        return "image"
    if _OPTION_NAME.fullmatch(to_snake_case(name)):
        return "options"
    if _LICENCE_NAME.fullmatch(to_snake_case(name)) and all(len(str(value)) <= MAX_LICENCE_NAME for value in values):
        return None
    if is_in_all_rows and len(set(map(repr, values))) == 1:  # It says nothing about any one row.
        return None
    if any(_is_text(text) for value in values for text in iter_strings(value)):
        return "text"
    if is_in_all_rows and all(isinstance(value, list) and len(list(iter_strings(value))) > 1 for value in values):
        return "text"
    return "rating" if not has_judgement and _may_be_rating(values) else None


def iter_strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, list | tuple | Mapping):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from iter_strings(item)


def is_image(value: Any) -> bool:
    if isinstance(value, str):
        return value[-5:].lower().endswith(SUFFIXES) or value.startswith("data:image/")
    if isinstance(value, list):
        return bool(value) and is_image(value[0])
    if isinstance(value, dict):
        return isinstance(value.get("bytes"), bytes) or is_image(value.get("path"))
    return hasattr(value, "getbands")


def _is_text(text: str) -> bool:
    """Identifiers, addresses and dates can be long, but they do not have several words between spaces."""
    words = [token for token in text.split(maxsplit=50) if _WORD.search(token)]
    return len(words) >= MIN_WORDS or len(_UNSPACED.findall(text[:200])) >= MIN_UNSPACED_CHARACTERS


def _may_be_rating(values: Sequence[Any]) -> bool:
    """A few cells such as `n/a` do not change what a column is. A list may have the ratings of several people."""
    if all(isinstance(value, list) for value in values):
        values = [item for value in values for item in value]
        if len(set(map(repr, values))) == 1:
            return False
    scalars = [str(value).strip() for value in values if isinstance(value, str | int | float)]
    numbers = [float(match[1].replace(",", ".")) for match in map(_NUMERIC_RATING.fullmatch, scalars) if match]
    if 2 * len(numbers) > len(values):
        is_counter = len(set(numbers)) > MAX_RATING_LEVELS and numbers == sorted(numbers)
        return not is_counter and median(map(abs, numbers)) <= MAX_RATING
    verdicts = [text for text in scalars if parse_label(text) is not None or _GRADE.fullmatch(text)]
    return 2 * len(verdicts) >= len(values)

"""Splits text into words for counting, also in the languages that are written without spaces."""

from __future__ import annotations

import functools
import re
from typing import Any

_CHARACTER_SCRIPTS = "\u3040-\u30ff\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff\U00020000-\U000323af"
_CJK_PUNCTUATION = "\u3001-\u303f\uff01\uff08\uff09\uff0c\uff1a\uff1b\uff1f"
_SYLLABLE_SCRIPTS = "\u0e00-\u0fff\u1000-\u109f\u1780-\u17ff"
"""Thai, Lao, Tibetan, Burmese and Khmer."""
_HANGUL = "\uac00-\ud7a3"
"""Korean has spaces, but attaches its particles to a word."""
_LEADING_VOWELS = "\u0e40-\u0e44\u0ec0-\u0ec4"
_SIGNS = "\u0e30-\u0e3a\u0e47-\u0e4e\u0eb0-\u0ebc\u0ec8-\u0ecd\u0f71-\u0fbc\u102b-\u1038\u103b-\u103e\u17b6-\u17d3"
"""The vowel signs and tone marks that follow a consonant."""
_SYLLABLE_START = f"[{_LEADING_VOWELS}]|(?<![{_LEADING_VOWELS}\u1039\u17d2])[^{_SIGNS}][{_SIGNS}]"
_UNSPACED = re.compile(f"[{_CHARACTER_SCRIPTS}{_SYLLABLE_SCRIPTS}]")
_WORD = re.compile(
    f"[{_CHARACTER_SCRIPTS}][{_CJK_PUNCTUATION}]*"
    f"|[{_SYLLABLE_SCRIPTS}](?:(?!{_SYLLABLE_START})[{_SYLLABLE_SCRIPTS}]){{0,7}}"
    f"|[^\\s{_CHARACTER_SCRIPTS}{_SYLLABLE_SCRIPTS}]+"
)
UNITS_PER_WORD = 2
"""A word has about this many characters in Chinese and Japanese, and about this many syllables in Thai."""


def split_text(text: str) -> list[str]:
    """Split at whitespace. Chinese and Japanese are split into characters, and Thai and its relatives into syllables.

    The syllables are approximate, but a repeated phrase is always split in the same way.
    """
    return _WORD.findall(text) if _UNSPACED.search(text) else text.split()


def split_sentences(text: str) -> list[str]:
    """Split after full stops, question marks and exclamation marks, and at line breaks."""
    parts = re.split(r"(?<=[.!?\u0964\u061f])\s+|(?<=[\u3002\uff01\uff1f])|\n", text)
    return [part.strip() for part in parts if part.strip()]


def list_word_ngrams(text: str, n: int) -> list[tuple[str, ...]]:
    """Return every run of ``n`` words. In a text without spaces, that is `UNITS_PER_WORD` times as many units."""
    units = split_text(text)
    size = n * (UNITS_PER_WORD if 2 * sum(bool(_UNSPACED.match(unit)) for unit in units) > len(units) else 1)
    return list(zip(*(units[start:] for start in range(size)), strict=False))


def is_word_boundary(text: str, position: int) -> bool:
    """Return whether a word ends just before ``position``, which lies inside the text."""
    before = text[position - 1]
    after = text[position]
    is_unspaced = _UNSPACED.match(before) or re.match(f"[{_CJK_PUNCTUATION}]", before)
    return not before.isspace() and (after.isspace() or bool(is_unspaced and not re.match(f"[{_SIGNS}]", after)))


def find_common_prefix(text: str, other: str) -> str:
    pairs = enumerate(zip(text, other, strict=False))
    return text[: next((index for index, (a, b) in pairs if a != b), len(other))]


@functools.cache
def load_language_identifier() -> Any:
    from py3langid.langid import MODEL_FILE, LanguageIdentifier

    return LanguageIdentifier.from_model_file(MODEL_FILE, norm_probs=True)


def is_english(text: str) -> bool:
    """Return whether English is the most likely language of a text. One without letters counts as English."""
    return not any(map(str.isalpha, text)) or load_language_identifier().classify(text)[0] == "en"


def contains_word(text: str, word: str) -> bool:
    """Search without regard to case. A word must not be part of a longer one, in the scripts that set words apart."""
    letter = f"[^\\W{_CHARACTER_SCRIPTS}{_SYLLABLE_SCRIPTS}{_HANGUL}]"
    before = f"(?<!{letter})" if re.match(letter, word[:1]) else ""
    after = f"(?!{letter})" if re.match(letter, word[-1:]) else ""
    return re.search(before + re.escape(word) + after, text, re.IGNORECASE) is not None

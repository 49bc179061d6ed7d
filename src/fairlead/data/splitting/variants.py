"""Identifies prompts so that those which differ only in spacing, case or punctuation count as one."""

from __future__ import annotations

import hashlib
import re
import unicodedata
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

Identities = NDArray[np.uint64]

MAX_VARIANTS = 4
MAX_VARIANT_SHARE = 0.1
"""More spellings of one text than both limits allow are a task in which those characters matter, such as a maze."""

_PROSE_CATEGORIES = ("Po", "Pd", "Pi", "Pf", "Cf")
_OPERATORS = "#%&*/@\\"
# The sign and the separators of a number are not prose: "1.5" is not "15", and "12 - 3" is not "1 - 23".
_NUMBER = re.compile(r"-?\d+(?:[.,:]\d+)*")


class _Deletions(dict[int, int | None]):
    """The table for `str.translate`. It is filled on demand, because Unicode has a million code points."""

    def __missing__(self, code: int) -> int | None:
        character = chr(code)
        is_prose = unicodedata.category(character) in _PROSE_CATEGORIES and character not in _OPERATORS
        self[code] = None if is_prose or character.isspace() else code
        return self[code]


_DELETIONS = _Deletions()


def normalise_prompt(key: str) -> str:
    # The key of a conversation is JSON, in which line breaks and tabs are escaped.
    text = unicodedata.normalize("NFKC", re.sub(r'\\[nrt"]', " ", key)).casefold()
    return " ".join([text.translate(_DELETIONS), *_NUMBER.findall(text)])


def identify_prompts(keys: Iterable[str]) -> Identities:
    """Return a hash for each prompt key, which its variants share."""
    hashes = np.fromiter(((_hash(key), _hash(normalise_prompt(key))) for key in keys), np.dtype((np.uint64, 2)))
    exact, normalised = hashes.T

    _, first_rows = np.unique(exact, return_index=True)
    texts, num_spellings = np.unique(normalised[first_rows], return_counts=True)
    crowded = texts[num_spellings > max(MAX_VARIANTS, MAX_VARIANT_SHARE * len(first_rows))]
    return np.where(np.isin(normalised, crowded), exact, normalised)


def find_first_rows(identities: Identities) -> NDArray[np.intp]:
    """Return, for each row, the first one with the same identity."""
    _, first_rows, groups = np.unique(identities, return_index=True, return_inverse=True)
    return first_rows[groups]


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=8).digest())

"""Describes the formatting of responses by their *markers*.

Links, lists, bold text, code fences and emoji all consist of symbols, in any language, so no list of them is needed.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Sequence
from itertools import pairwise

from fairlead.results.diagnostics.classifier import MIN_SHARE_IN_ORDER
from fairlead.results.diagnostics.defects import TOLERANCE

Shares = dict[str, float]
"""For each marker, the share of the responses that contain it."""


def list_markers(text: str) -> set[str]:
    """Return the symbols of a text, and its pairs of adjacent ones, such as ":/" in a link or "**" in bold text.

    A line break is a symbol, and so is the number that begins a line, so that lists have markers too.
    """
    text = re.sub(r"\n[ \t]+", "\n", text.strip())
    text = re.sub(r"\n\d+", "\n\N{NUMERO SIGN}", text)
    symbols = {each for each in set(text) if each == "\n" or unicodedata.category(each)[0] in "PS"}
    return symbols | {first + second for first, second in pairwise(text) if first in symbols and second in symbols}


def measure_shares(responses: Sequence[Collection[str]]) -> Shares:
    """``responses`` has the markers of each response."""
    counts = Counter(marker for markers in responses for marker in markers)
    return {marker: count / len(responses) for marker, count in sorted(counts.items())}


def find_favoured(good: Sequence[str], bad: Sequence[str]) -> list[str]:
    """Return the markers that the labels ask for, as opposed to those that merely go with good responses.

    Such a marker is clearly more frequent in good responses. If only one of a good and a bad response has it, that is
    the good one in most cases.
    """
    in_good, in_bad = (measure_shares(list(map(list_markers, texts))) for texts in (good, bad))

    def is_favoured(marker: str) -> bool:
        only_in_good = in_good[marker] * (1 - in_bad.get(marker, 0.0))
        only_in_bad = in_bad.get(marker, 0.0) * (1 - in_good[marker])
        is_clearly_more_frequent = only_in_good - only_in_bad >= TOLERANCE
        return is_clearly_more_frequent and only_in_good >= MIN_SHARE_IN_ORDER * (only_in_good + only_in_bad)

    return list(filter(is_favoured, in_good)) if bad else []

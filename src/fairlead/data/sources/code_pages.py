"""Detects the code page of text that is not UTF-8, such as files saved by Excel on Windows."""

from __future__ import annotations

import re

from fairlead.errors import DataError

_LATIN = ("windows-1252", "windows-1250", "windows-1254")
_NON_LATIN = ("windows-1251", "windows-1253", "gb18030", "cp932", "cp949", "big5")
_HIGH = re.compile(rb"[\x80-\xff]")
_LONE = re.compile(rb"(?<![\x80-\xff])[\x80-\xff](?![\x80-\xff])")
_ACCENT_PAIR = re.compile(rb"(?<=[A-Za-z])[\xdf-\xff]{2}(?=[a-z])")
"""Two accented letters inside a Latin word, as in German and Portuguese. They count as single bytes."""
_NOT_WESTERN = re.compile(r"[a-zà-ÿ][³¹¼¾¿¥£¯ŸŒ][a-zà-ÿ]|[a-z]{3}[³¹¿]|[£¥¯][a-zà-ÿ]{2}|[þðÞÐÝý]|[ìù][a-z]|[pt]ø[íá]")
"""How Polish, Czech and Turkish letters look when they are read as cp1252."""
_MIN_BYTES = 6
"""Fewer non-ASCII bytes than this are too few for statistical detection."""
_MIN_CONFIDENCE_RATIO = 1.7
"""A code page is accepted if its confidence is at least this many times that of every other one."""


def detect_code_page(sample: bytes, place: str = "the text") -> str:
    """Return the code page of ``sample``.

    Accented Latin letters appear as single bytes between ASCII letters, whereas Cyrillic, Greek, Chinese, Japanese
    and Korean appear as runs of non-ASCII bytes. Western European (cp1252) is assumed unless there is strong
    evidence for another code page. Raises DataError, naming ``place``, if several are likely.
    """
    import chardet

    high = len(_HIGH.findall(sample))
    lone = len(_LONE.findall(sample)) + 2 * len(_ACCENT_PAIR.findall(sample))
    if 2 * lone > high and high < _MIN_BYTES:
        return _confirm_western(sample, place)
    if 2 * lone > high:
        pages = _LATIN
    elif 5 * lone < high:
        pages = _NON_LATIN
    else:
        pages = (*_LATIN, *_NON_LATIN)
    results = chardet.detect_all(
        sample, ignore_threshold=True, include_encodings=pages, no_match_encoding=pages[0], compat_names=False
    )
    confidences = {result["encoding"] or "cp1252": result["confidence"] for result in results}
    best = max(confidences, key=lambda page: confidences[page])
    likely = [
        page for page, confidence in confidences.items() if _MIN_CONFIDENCE_RATIO * confidence > confidences[best]
    ]
    if "cp1252" in likely or best in ("cp1250", "cp1254") or len(likely) < 2:
        return _confirm_western(sample, place) if "cp1252" in likely else best
    raise DataError(
        f"{place} is not UTF-8, and its encoding could be {' or '.join(likely[:3])}",
        f"save it as UTF-8, or convert it: iconv -f {best.upper()} -t UTF-8 FILE > CONVERTED",
    )


def _confirm_western(sample: bytes, place: str) -> str:
    """Return cp1252. Raises DataError if the sample is too short to be sure and looks wrong in that code page."""
    text = sample.decode("cp1252", "ignore")
    if len(_HIGH.findall(sample)) > 10 * _MIN_BYTES or not (match := _NOT_WESTERN.search(text)):
        return "cp1252"
    part = text[max(0, match.start() - 8) : match.end() + 8].encode("cp1252")
    readings = ", ".join(f"{part.decode(page, 'replace')!r} in {page}" for page in _LATIN)
    raise DataError(
        f"{place} is not UTF-8, and it is too short to detect its code page: it reads {readings}",
        "save it as UTF-8, or convert it: iconv -f CODE_PAGE -t UTF-8 FILE > CONVERTED",
    )

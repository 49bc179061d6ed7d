"""Makes untrusted text safe to print, so that it cannot control a terminal or reorder the text on a page."""

from __future__ import annotations

import re

_UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


def escape_control_characters(text: str) -> str:
    """Replace control characters, bidirectional overrides and surrogates by visible symbols. Keep newlines and tabs."""
    return _UNSAFE.sub(lambda match: _to_symbol(ord(match[0])), text)


def _to_symbol(code: int) -> str:
    return chr(0x2400 + code) if code < 0x20 else f"[U+{code:04X}]"  # Unicode control pictures, such as ␛.

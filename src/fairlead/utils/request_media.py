"""Checks that a request carries its own media, so that no engine opens a path or a URL for a client."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

DATA_URL = re.compile(r"data:(?:image|audio|video)/[\w+-]+;base64,([A-Za-z0-9+/=\s]*)")
_MEDIA_NAME = re.compile(r"(?:input_)?(?:image|audio|video|file)s?(?:_url|_pil)?")
_LOCATIONS = ("url", "path", "base64")
_SCHEMAS = ("tools", "functions", "response_format", "structured_outputs", "guided_json", "metadata", "text")
"""These options of a request describe the client's own data, whose fields may have any name."""


def refuse_references(request: Any) -> None:
    """Raise ValueError if a request has an image, a sound, a video or a file that is not a data URL."""
    if isinstance(request, Mapping):
        request = {name: value for name, value in request.items() if name not in _SCHEMAS}
    _check(request, "")


def _check(value: Any, medium: str) -> None:
    """``medium`` is the name or type of the part that ``value`` locates, or empty for any other value."""
    if isinstance(value, str) and medium and not DATA_URL.fullmatch(value):
        raise ValueError(
            f"{medium} must be a data URL such as data:image/png;base64,..., because this server opens no path or URL; "
            f"got {value[:60]!r}"
        )
    if isinstance(value, list):
        for item in value:
            _check(item, medium)
    elif isinstance(value, Mapping):
        if _MEDIA_NAME.fullmatch(kind := str(value.get("type"))):
            medium = kind
        for name, item in value.items():
            if _MEDIA_NAME.fullmatch(name):
                _check(item, name)
            else:
                _check(item, medium if name in _LOCATIONS else "")

"""Keeps the credentials in a recipe out of reports, trackers and logs: header values, keys and passwords."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

MASK = "***"
MIN_LENGTH = 6
"""A shorter value, such as the 1 of `?version=1`, also occurs by chance, so it is hidden only in its own setting."""

_SECRET_NAME = re.compile(r"(?:\w+_)?(?:api_?key|secret(?:_key)?|password|(?:access|api|auth|hf)_token)|token", re.I)
"""The names of a reward function's arguments that are credentials."""
_URL = re.compile(r"\b[a-z][a-z0-9+]{0,30}://[^\s'\"<>]+")
_IN_URL = re.compile(r"(?<=://)[^/?#]+(?=@)|(?<==)[^&#]+")


def mask_urls(text: str) -> str:
    """Hide the user, the password and the values of the query of each URL."""
    return _URL.sub(lambda url: _IN_URL.sub(MASK, url[0]), text)


def mask_settings(settings: Any) -> Any:
    """Return a copy of nested settings without credentials."""
    if isinstance(settings, Mapping):
        return {key: _mask_setting(key, value) for key, value in settings.items()}
    if isinstance(settings, list | tuple):
        return [mask_settings(each) for each in settings]
    return mask_urls(settings) if isinstance(settings, str) else settings


def _mask_setting(key: object, value: Any) -> Any:
    if _is_headers(key, value):
        return dict.fromkeys(value, MASK)
    return MASK if _is_secret(key, value) else mask_settings(value)


def find_credentials(settings: Any) -> set[str]:
    """Return the values to hide wherever they occur, for example in a command that a run suggests."""
    return {value for value in _iter_credentials(settings) if len(value) >= MIN_LENGTH}


def hide_credentials(text: str, credentials: Iterable[str]) -> str:
    for value in sorted(credentials, key=len, reverse=True):  # One may contain another.
        text = text.replace(value, MASK)
    return text


def _is_headers(key: object, value: object) -> bool:
    return str(key).rpartition(".")[2] == "headers" and isinstance(value, Mapping)


def _is_secret(key: object, value: object) -> bool:
    *sections, name = str(key).split(".")  # On the command line, a key has its sections in front.
    return isinstance(value, str) and ("headers" in sections or _SECRET_NAME.fullmatch(name) is not None)


def _iter_credentials(settings: Any) -> Iterator[str]:
    if isinstance(settings, Mapping):
        for key, value in settings.items():
            if _is_headers(key, value):
                # A server may quote the token without the word "Bearer".
                yield from (part for each in map(str, value.values()) for part in (each, each.rpartition(" ")[2]))
            elif _is_secret(key, value):
                yield value
            else:
                yield from _iter_credentials(value)
    elif isinstance(settings, list | tuple):
        for each in settings:
            yield from _iter_credentials(each)
    elif isinstance(settings, str):
        for url in _URL.findall(settings):
            yield from _IN_URL.findall(url)

"""Reads and writes files in the user's cache. Each file starts with a checksum, so damaged files are ignored."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from fairlead.data.sources import atomic_write
from fairlead.utils.files import list_unused


def cache_folder() -> Path:
    """Return Fairlead's cache folder, which is in $XDG_CACHE_HOME or ~/.cache."""
    xdg_cache = Path(os.environ.get("XDG_CACHE_HOME", ""))
    return (xdg_cache if xdg_cache.is_absolute() else Path.home() / ".cache") / "fairlead"


def default_folder() -> Path:
    """Return the default of `data.cache`."""
    return cache_folder() / "tokens"


def find_data_cache(setting: str | None) -> Path | None:
    """Return the folder that `data.cache` names, or None if the cache is disabled."""
    if setting == "none":
        return None
    return Path(setting).expanduser() if setting else default_folder()


def remove_unused(folder: Path, suffix: str) -> None:
    for path in list_unused(folder, suffix):
        with suppress(OSError):
            path.unlink()


def write_with_checksum(path: Path, content: bytes) -> None:
    """Write the content after its SHA-256 digest. Raises DataError if the folder is not writable."""
    with atomic_write(path) as file:
        file.write(hashlib.sha256(content).digest() + content)


def read_with_checksum(path: Path) -> bytes | None:
    """Return the content of a file written by `write_with_checksum`, or None if the file is missing or damaged."""
    try:
        data = path.read_bytes()
    except OSError:
        return None
    return data[32:] if hashlib.sha256(data[32:]).digest() == data[:32] else None

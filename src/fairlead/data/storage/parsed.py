"""Keeps the records of large files in the data cache, so that later stages and runs need not parse them again."""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, fields
from functools import cache
from pathlib import Path
from typing import Any

from fairlead.data.columns.usage import ColumnUse
from fairlead.data.sources import Counts, has_revisions
from fairlead.data.storage.cache import read_with_checksum, remove_unused, write_with_checksum
from fairlead.data.storage.mapped import MappedStore
from fairlead.errors import DataError
from fairlead.images.problems import BROKEN_IMAGE
from fairlead.utils.files import file_sha256

SUFFIX = ".records"
MIN_CACHED_BYTES = 1 << 20
"""Smaller files are parsed in a fraction of a second."""
_PARSER_PACKAGES = ("data", "images", "types", "utils")

Loaded = tuple[Sequence[Any], Counts]


def load_once(source: object, settings: object, folder: Path | None, load: Callable[[], Loaded]) -> Loaded:
    """Return ``load()``, which reads ``source``, or its stored result.

    The `repr` of ``settings`` must cover everything else that the result depends on.
    """
    key = None if folder is None else _compute_key(source, settings)
    if folder is None or key is None:
        return load()

    path = folder / f"{key}{SUFFIX}"
    if (stored := _read(path)) is not None:
        return stored

    records, counts = load()
    has_images = counts.first_image or counts.dropped[BROKEN_IMAGE]  # Their files are not part of the key.
    if not has_images and _compute_key(source, settings) == key:  # A file may have changed while it was read.
        with suppress(DataError, OSError, TypeError):  # A cache that cannot be written costs only time.
            _write(path, records, counts)
    return records, counts


def _compute_key(source: object, settings: object) -> str | None:
    """Return None unless the source consists of local files that are large enough."""
    names: Sequence[Any] = [source] if isinstance(source, str) else source if isinstance(source, list) else []
    if not all(isinstance(name, str) and os.path.isfile(name) and not has_revisions(name) for name in names):
        return None
    try:
        if sum(map(os.path.getsize, names)) < MIN_CACHED_BYTES:
            return None
        files = [(name, os.path.abspath(name), file_sha256(name)) for name in names]
    except OSError:  # The reader explains that.
        return None
    return hashlib.sha256(ascii([files, settings, _hash_parser()]).encode()).hexdigest()


@cache
def _hash_parser() -> str:
    package = Path(__file__).parents[2]
    files = sorted(file for name in _PARSER_PACKAGES for file in (package / name).rglob("*.py"))
    return hashlib.sha256(b"".join(map(Path.read_bytes, files))).hexdigest()


def _write(path: Path, records: Sequence[Any], counts: Counts) -> None:
    names = MappedStore[Any](path.parent, is_quiet=True).save(records)[1]  # Reading has warned already.
    if names is not None:
        stored = {field.name: getattr(counts, field.name) for field in fields(counts)}
        stored["columns"] = list(map(asdict, counts.columns))
        write_with_checksum(path, json.dumps({"pieces": names, "counts": stored}).encode())
        remove_unused(path.parent, SUFFIX)


def _read(path: Path) -> Loaded | None:
    """Return None if a file is missing or damaged."""
    if (content := read_with_checksum(path)) is None:
        return None
    index = json.loads(content)
    if (records := MappedStore[Any](path.parent).load(index["pieces"])) is None:
        return None
    with suppress(OSError):
        path.touch()

    counts = index["counts"]
    counts |= {name: Counter(counts[name]) for name in ("dropped", "notes")}
    counts["columns"] = [ColumnUse(**use) for use in counts["columns"]]
    return records, Counts(**counts)

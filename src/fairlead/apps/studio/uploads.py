"""Stores data files that are uploaded through the browser."""

from __future__ import annotations

import re
import secrets
from collections.abc import AsyncIterable
from pathlib import Path, PureWindowsPath

from fairlead.errors import DataError
from fairlead.utils.files import atomic_write

MAX_UPLOAD_BYTES = 100_000_000
SUFFIXES = (".csv", ".tsv", ".json", ".jsonl", ".parquet", ".xlsx")


async def save_upload(folder: Path, filename: str, chunks: AsyncIterable[bytes]) -> Path:
    """Write an upload under its own name to a new subfolder of ``folder``, and return its path.

    Raises DataError, and leaves no file behind, if the upload is empty, too large or of an unsupported type.
    """
    original = PureWindowsPath(filename)  # This class splits at both kinds of slash.
    suffix = original.suffix.lower()
    if suffix not in SUFFIXES:
        raise DataError(f"cannot upload {original.name!r}: unsupported file type", hint=f"use {', '.join(SUFFIXES)}")
    stem = re.sub(r"[^\w ,.()+-]+", "-", original.stem)[:50]
    path = folder / secrets.token_hex(4) / f"{stem}{suffix}"
    size = 0
    with atomic_write(path) as file:
        async for chunk in chunks:
            size += len(chunk)
            if size > MAX_UPLOAD_BYTES:
                raise DataError(
                    f"{original.name} is larger than the upload limit of {MAX_UPLOAD_BYTES / 1e6:g} MB",
                    hint="copy the file to the machine that runs the studio and enter its path instead",
                )
            file.write(chunk)
        if not size:
            raise DataError(f"{original.name} is empty", hint="choose a file that contains prompts or responses")
    return path


def hide_upload_folder(text: str, folder: Path) -> str:
    """Return a message in which uploads to ``folder`` have only the names that their owner knows."""
    return re.sub(rf"{re.escape(str(folder))}[\\/][0-9a-f]{{8}}[\\/]", "", text)

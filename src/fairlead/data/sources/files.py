"""Finds files and opens them with transparent decompression."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from pathlib import Path, PurePath
from typing import IO, cast

from fairlead.errors import DataError

COMPRESSED = (".gz", ".bz2", ".xz", ".zst")


def get_format_suffix(path: PurePath) -> str:
    """Return the suffix that identifies a file's format, ignoring a compression suffix such as `.gz`."""
    return PurePath(path.stem).suffix if path.suffix in COMPRESSED else path.suffix


def require_file(path: Path) -> None:
    """Raise DataError unless ``path`` is a file."""
    if path.is_dir():
        names = sorted(entry.name for entry in path.iterdir())[:5]
        raise DataError(
            f"{path} is a folder, but a file is expected",
            f"pass one of its files: {', '.join(names)}",
        )
    require(path)


def require(path: Path) -> None:
    """Raise DataError if ``path`` does not exist."""
    if not path.exists():
        suggestion = find_similar_name(path)
        raise DataError(f"{path} does not exist", f"did you mean {suggestion}?" if suggestion else "check the path")


def find_similar_name(path: Path) -> str | None:
    """Return the most similar name in the same folder as ``path``, if there is one."""
    siblings = [entry.name for entry in path.parent.iterdir()] if path.parent.is_dir() else []
    return next(iter(get_close_matches(path.name, siblings, n=1)), None)


def list_folder(folder: Path) -> list[Path]:
    """Return the files anywhere in a folder, sorted. `Path.is_file` would silently skip those that cannot be read."""
    return sorted(entry for entry in folder.rglob("*") if not entry.is_dir())


def find_files(path: str | Path, accepts: Callable[[Path], bool], wanted: str) -> list[Path]:
    """Return the file at ``path``, or the accepted files anywhere in the folder at ``path``, sorted.

    Raises DataError if there are none. ``wanted`` describes the files for that message.
    """
    path = Path(path)
    require(path)
    if not path.is_dir():
        return [path]
    files = list(filter(accepts, list_folder(path)))
    if not files:
        raise DataError(f"{path} contains no {wanted}", "pass the folder that contains the files, or a single file")
    return files


@contextmanager
def open_bytes(path: Path) -> Iterator[io.BufferedReader]:
    """Open a file, and decompress it if its content is gzip, bzip2, xz or zstd. Read errors become DataError."""
    with translate_read_errors(path), path.open("rb") as raw:
        yield decompress(raw)


@contextmanager
def translate_read_errors(name: str | Path) -> Iterator[None]:
    """Convert read errors, including those of truncated files, into a DataError that names the file."""
    try:
        yield
    except (EOFError, gzip.BadGzipFile, zlib.error, lzma.LZMAError, tarfile.TarError, zipfile.BadZipFile) as error:
        raise _build_damage_error(name, error) from error
    except OSError as error:
        if error.errno is None:  # bz2 and zstd report damaged data as an OSError without an errno.
            raise _build_damage_error(name, error) from error
        raise DataError(f"{error.filename or name} cannot be read: {error.strerror or error}") from error


def decompress(raw: IO[bytes]) -> io.BufferedReader:
    """Return a reader for the decompressed content of a stream, starting at its current position."""
    file = raw if isinstance(raw, io.BufferedReader) else _add_buffer(raw)
    head = file.peek(6)
    if head.startswith(b"\x1f\x8b"):
        inner = gzip.GzipFile(fileobj=file)
    elif head.startswith(b"BZh"):
        inner = bz2.BZ2File(file)
    elif head.startswith(b"\xfd7zXZ\x00"):
        inner = lzma.LZMAFile(file)  # noqa: SIM115  (closed with the file)
    elif head.startswith(b"\x28\xb5\x2f\xfd"):
        import pyarrow

        # Unlike the zstandard package, pyarrow reports a truncated frame.
        inner = pyarrow.CompressedInputStream(pyarrow.PythonFile(file, "r"), "zstd")
    else:
        return file
    return _add_buffer(inner)


def _add_buffer(stream: object) -> io.BufferedReader:
    return cast(io.BufferedReader, io.BufferedReader(cast(io.RawIOBase, stream), 1 << 16))


def _build_damage_error(name: str | Path, error: Exception) -> DataError:
    return DataError(
        f"{name} is truncated or damaged: {error or type(error).__name__}",
        "download it again, and verify its size or checksum",
    )

"""Provides one interface for folders and archives: named members that are opened one at a time.

Members are never written to disk, so a name that points outside the archive is harmless.
"""

from __future__ import annotations

import io
import tarfile
import zipfile
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from fairlead.data.sources.files import decompress, list_folder, open_bytes, translate_read_errors
from fairlead.errors import DataError

_BLOCK = 512

OpenMembers = Iterator[tuple[str, io.BufferedReader]]


@dataclass(frozen=True, slots=True)
class Container:
    names: list[str]
    """The relative names of the files that are not hidden, in the container's order."""
    open: Callable[[Collection[str]], OpenMembers]
    """Opens the named members in turn. Each remains open until the next one is requested."""
    place: Callable[[str], str]
    """Returns the name of a member for use in messages."""


def open_container(path: Path) -> Container | None:
    """Return the folder or archive (tar, compressed tar or zip) at ``path``, or None for any other file.

    Archives are detected by content. An archive is first read to its end to list the names, so a truncated one
    yields no rows.
    """
    if path.is_dir():
        return _wrap_folder(path)
    with open_bytes(path) as file:
        head = file.peek(_BLOCK)
    if head.startswith(b"PK\x03\x04"):
        return _wrap_zip(path)
    return _wrap_tar(path) if head[257:262] == b"ustar" else None


def _wrap_folder(path: Path) -> Container:
    with translate_read_errors(path):
        names = sorted(file.relative_to(path).as_posix() for file in list_folder(path))

    def open_members(selected: Collection[str]) -> OpenMembers:
        for name in filter(selected.__contains__, names):
            with open_bytes(path / name) as file:
                yield name, file

    return Container(list(filter(_is_visible, names)), open_members, lambda name: str(path / name))


def _wrap_tar(path: Path) -> Container:
    def open_members(selected: Collection[str]) -> OpenMembers:
        with open_bytes(path) as raw:
            for archive, member in _iter_tar_members(raw):
                file = archive.extractfile(member) if member.name in selected else None
                if file is not None:
                    yield member.name, decompress(file)

    with open_bytes(path) as raw:
        names = [member.name for _, member in _iter_tar_members(raw) if _is_visible(member.name)]
    return Container(names, open_members, lambda name: f"{path}:{name}")


def _iter_tar_members(raw: io.BufferedReader) -> Iterator[tuple[tarfile.TarFile, tarfile.TarInfo]]:
    """Yield the files of a tar archive in one sequential pass."""
    with tarfile.open(fileobj=raw, mode="r|") as archive:
        while (member := archive.next()) is not None:
            archive.members = []  # pyright: ignore[reportAttributeAccessIssue]  (tarfile would keep every member)
            if member.isfile():
                yield archive, member
        end = archive.offset
    if isinstance(raw.raw, io.FileIO):  # tarfile mistakes a truncation or a damaged header for the end of the archive.
        raw.seek(end)
        if raw.read(_BLOCK) != bytes(_BLOCK):
            raise tarfile.ReadError("the end-of-archive marker is missing")
    else:
        while raw.read(1 << 20):  # Reading to the end verifies the checksum.
            pass


@contextmanager
def _open_zip(path: Path) -> Iterator[zipfile.ZipFile]:
    try:
        with translate_read_errors(path), zipfile.ZipFile(path) as archive:
            yield archive
    except NotImplementedError as error:  # zipfile does not support this version or compression method.
        raise DataError(f"{path} cannot be read: {error}", "extract it and pass the folder instead") from error


def _wrap_zip(path: Path) -> Container:
    def open_members(selected: Collection[str]) -> OpenMembers:
        with _open_zip(path) as archive:
            for name in filter(selected.__contains__, archive.namelist()):
                with archive.open(name) as file:
                    yield name, decompress(file)

    with _open_zip(path) as archive:
        infos = [info for info in archive.infolist() if not info.is_dir() and _is_visible(info.filename)]
    if any(info.flag_bits & 1 for info in infos):
        raise DataError(f"{path} is encrypted", "extract it and pass the folder instead")
    names = [info.filename for info in infos]
    return Container(names, open_members, lambda name: f"{path}:{name}")


def _is_visible(name: str) -> bool:
    parts = [part for part in PurePosixPath(name).parts if part.strip(".")]
    return not any(part.startswith(".") or part == "__MACOSX" for part in parts)

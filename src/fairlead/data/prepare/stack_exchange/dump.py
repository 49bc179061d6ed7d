"""Finds the sites in a dump, and unpacks their archives."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from fairlead.data.sources import find_files
from fairlead.data.sources.files import COMPRESSED
from fairlead.errors import DataError

_POSTS, _LINKS, _USERS = _TABLES = "Posts.xml", "PostLinks.xml", "Users.xml"
_OTHER_TABLES = ("Badges", "Comments", "PostHistory", "Tags", "Votes")


@dataclass(frozen=True, slots=True)
class Site:
    name: str
    posts: Path
    links: Path | None
    """The site's PostLinks.xml, if the dump has one."""
    users: Path | None = None


def posts_files(path: str | Path) -> list[Path]:
    """Return the dump files at ``path``: a ``Posts.xml``, a ``.7z`` archive, or a folder with these at any depth.

    For a folder, the ``PostLinks.xml`` and ``Users.xml`` next to each ``Posts.xml`` are included. Each may be
    compressed. Raises DataError if there is no dump.
    """

    def accepts(file: Path) -> bool:
        if file.suffix == ".7z":
            return file.stem.rpartition("-")[2] not in _OTHER_TABLES
        has_plain_copy = file.suffix in COMPRESSED and file.with_suffix("").is_file()
        return _get_plain_name(file) in _TABLES and not has_plain_copy

    expected = "Posts.xml or .7z dump archive"
    files = find_files(path, accepts, expected)
    if all(_get_plain_name(file) in (_LINKS, _USERS) for file in files):
        raise DataError(f"{path} contains no {expected}", "pass the folder that contains the dump, or a single file")
    return files


def find_sites(files: Sequence[Path], unpacked: Path, say: Callable[[str], None]) -> list[Site]:
    """Return the sites in ``files``, in order. Archives are unpacked once into the folder ``unpacked``.

    A site is named after its folder or archive. Stack Overflow is published as one archive per table, and these are
    combined into one site.
    """
    tables_by_site: dict[tuple[Path, str], dict[str, Path]] = {}
    for file in files:
        if file.suffix == ".7z":
            name = file.stem.removesuffix("-Posts").removesuffix("-PostLinks").removesuffix("-Users")
            tables = {table.name: table for table in _unpack(file, unpacked / file.stem, say)}
        else:
            name = file.resolve().parent.name
            table = _get_plain_name(file)
            tables = {table if table in _TABLES else _POSTS: file}
        tables_by_site.setdefault((file.parent, name), {}).update(tables)
    return [
        Site(name, tables[_POSTS], tables.get(_LINKS), tables.get(_USERS))
        for (_, name), tables in tables_by_site.items()
        if _POSTS in tables
    ]


def _get_plain_name(file: Path) -> str:
    return file.stem if file.suffix in COMPRESSED else file.name


def _unpack(archive: Path, folder: Path, say: Callable[[str], None]) -> list[Path]:
    """Unpack the required tables atomically into ``folder``, and return their paths."""
    try:
        import py7zr
    except ImportError as error:
        raise DataError(
            f"{archive} is a 7z archive, but py7zr is not installed",
            "run pip install py7zr, or unpack the archive with 7z x",
        ) from error
    if not folder.exists():
        say(f"unpacking {archive.name}")
        partial = folder.with_name(f"{folder.name}.partial")
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        try:
            with py7zr.SevenZipFile(archive) as file:
                members = [name for name in file.getnames() if PurePosixPath(name).name in _TABLES]
                if members:
                    file.extract(path=partial, targets=members)
        except Exception as error:  # py7zr passes on the exceptions of its many decoders.
            if isinstance(error, OSError) and error.errno is not None:
                raise DataError(f"{archive} cannot be unpacked: {error.strerror}") from error
            raise DataError(
                f"{archive} is truncated, damaged or not a 7z archive: {error or type(error).__name__}",
                "download it again, and compare its size or checksum",
            ) from error
        partial.rename(folder)
    tables = [file for file in folder.rglob("*.xml") if file.name in _TABLES]
    if not tables:
        raise DataError(f"{archive} contains no {_POSTS}", "check that it is a Stack Exchange data dump archive")
    return tables

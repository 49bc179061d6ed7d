"""Moves long sequences, such as records and their tokens, out of memory into memory-mapped Arrow files.

A sequence is cut into pieces, and each piece is a file that is named by the hash of its content. Processes that read
the same data therefore map the same files, and the operating system keeps one copy of the pages that are in use.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from fairlead.data.storage.cache import remove_unused
from fairlead.data.storage.codec import decode_value, encode_value
from fairlead.data.storage.lazy import LazyList, concatenate
from fairlead.errors import describe_error
from fairlead.utils import messages
from fairlead.utils.files import acquire, atomic_write

PIECE_BYTES = 8 << 20
"""The size of a piece. A sequence that does not fill one remains a list."""
SUFFIX = ".arrow"


class _Collected[T](LazyList[T]):
    """The pieces that have been written to ``folder`` under ``names``, followed by a ``rest`` that is in memory."""

    def __init__(self, pieces: Sequence[Sequence[T]], folder: Path | None, names: list[str]) -> None:
        items = concatenate(*pieces)
        super().__init__(len(items), items.__getitem__)
        self.folder = folder
        self.names = names
        self.rest = concatenate(*pieces[len(names) :])


@dataclass(slots=True)
class MappedStore[T]:
    """Stores sequences in the cache ``folder``. Without a folder, or if it cannot be written, they stay in memory."""

    folder: Path | None
    encode: Callable[[T], bytes] = encode_value
    decode: Callable[[bytes], T] = decode_value
    is_quiet: bool = False
    """Whether to leave out the warning that the data stay in memory."""

    def collect(self, items: Iterable[T]) -> Sequence[T]:
        """Return a sequence of ``items``. Consecutive reads of one position give the same object."""
        pieces, names = self._store(items, writes_last=False)
        return _Collected(pieces, self.folder, names) if names else concatenate(*pieces)

    def save(self, items: Iterable[T]) -> tuple[Sequence[T], list[str] | None]:
        """Like `collect`, but also return the names from which `load` restores them, or None if writing failed."""
        if isinstance(items, _Collected) and items.folder == self.folder:
            _, last_names = self.save(items.rest)
            return items, None if last_names is None else items.names + last_names
        pieces, names = self._store(items, writes_last=True)
        return concatenate(*pieces), names if len(names) == len(pieces) else None

    def load(self, names: Sequence[str]) -> Sequence[T] | None:
        """Return a saved sequence, or None if one of its files is missing or damaged."""
        pieces = [piece for name in names if (piece := self._open(name)) is not None]
        if len(pieces) < len(names):
            return None
        return list(pieces[0]) if len(pieces) == 1 else concatenate(*pieces)

    def _store(self, items: Iterable[T], *, writes_last: bool) -> tuple[list[Sequence[T]], list[str]]:
        """Return the pieces, and the names of the first ones, which have been written."""
        pieces = list[Sequence[T]]()
        names = list[str]()
        for group, blobs, is_full in self._group(items):
            pieces.append(group)
            if self.folder is None or not (is_full or writes_last):
                continue
            try:
                if not names:
                    remove_unused(self.folder / "pieces", SUFFIX)
                name, mapped = self._write(blobs)
                names.append(name)
                pieces[-1] = mapped if is_full else group
            except OSError as error:
                self._give_up(error, is_quiet=not is_full)
        return pieces, names

    def _group(self, items: Iterable[T]) -> Iterator[tuple[list[T], list[bytes], bool]]:
        """Yield the items of each piece, their encodings, and whether the piece is full."""
        group = list[T]()
        blobs = list[bytes]()
        size = 0
        failure = None
        for item in items:
            group.append(item)
            if self.folder is None:
                continue
            try:
                blobs.append(self.encode(item))
                size += len(blobs[-1])
            except Exception as error:  # Rows from Python may contain any object.
                failure = error
                size += len(repr(item))
            if size >= PIECE_BYTES:
                if failure is not None:
                    self._give_up(failure)
                yield group, blobs, True
                group = []
                blobs = []
                size = 0
        if group:
            yield group, blobs, False

    def _give_up(self, error: Exception, *, is_quiet: bool = False) -> None:
        if not is_quiet and not self.is_quiet:
            messages.warn(
                f"warning: the data stay in memory, because they cannot be written to {self.folder} (data.cache): "
                f"{describe_error(error)}"
            )
        self.folder = None

    def _write(self, blobs: list[bytes]) -> tuple[str, Sequence[T]]:
        import pyarrow as pa

        table = pa.table({"item": pa.array(blobs, pa.large_binary())})
        sink = pa.BufferOutputStream()
        with pa.ipc.new_file(sink, table.schema) as writer:
            writer.write_table(table)
        content = sink.getvalue()
        name = hashlib.sha256(content).hexdigest()
        path = self._get_path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        with (path.parent / "lock").open("a+", encoding="utf-8") as lock_file:
            acquire(lock_file, wait=True)  # A second writer would replace the file that the first one has mapped.
            if (piece := self._open(name)) is None:
                with atomic_write(path) as file:
                    file.write(content)
                piece = self._open(name)
        if piece is None:
            raise OSError(f"{path} cannot be mapped into memory")
        return name, piece

    def _open(self, name: str) -> Sequence[T] | None:
        import pyarrow as pa

        path = self._get_path(name)
        try:
            with pa.memory_map(str(path)) as file:
                content = file.read_buffer()
        except OSError:
            return None
        if hashlib.sha256(content).hexdigest() != name:
            return None
        with suppress(OSError):
            os.utime(path)
        column: Any = pa.ipc.open_file(content).get_batch(0).column(0)
        decode = self.decode
        return LazyList(len(column), lru_cache(maxsize=1)(lambda index: decode(column[index].as_py())))

    def _get_path(self, name: str) -> Path:
        assert self.folder is not None
        return self.folder / "pieces" / f"{name}{SUFFIX}"

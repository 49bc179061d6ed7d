"""Streams rows into the output files of a prepared folder."""

from __future__ import annotations

import hashlib
import json
import shutil
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path
from typing import IO, Any

from fairlead.data.reading.text import read_documents
from fairlead.data.sources import Counts, atomic_write
from fairlead.errors import DataError


class OutputFiles:
    """Appends rows to ``NAME.jsonl`` files. Duplicate rows of a file are skipped and counted in ``merged``."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.merged: Counter[str] = Counter()
        self._folder = folder
        self._stack = stack
        self._files: dict[str, IO[bytes]] = {}
        self._seen: defaultdict[str, set[bytes]] = defaultdict(set)

    def add(self, name: str, row: Mapping[str, Any]) -> bool:
        """Append a row to the file ``name``. Return False if it is a duplicate."""
        try:
            line = json.dumps(row, ensure_ascii=False, allow_nan=False).encode() + b"\n"
        except (TypeError, ValueError) as error:
            raise DataError(f"a row of {name} cannot be written as JSON: {error}") from error
        return self.add_line(name, line)

    def add_line(self, name: str, line: bytes) -> bool:
        identity = hashlib.blake2b(line, digest_size=16).digest()
        if identity in self._seen[name]:
            self.merged[name] += 1
            return False
        self._seen[name].add(identity)
        if name not in self._files:
            self._files[name] = self._stack.enter_context(atomic_write(self._folder / f"{name}.jsonl"))
        self._files[name].write(line)
        return True


@contextmanager
def open_outputs(folder: Path) -> Iterator[OutputFiles]:
    """Yield an `OutputFiles` for ``folder``. The folder is emptied first, and again if an error occurs."""
    _clear_folder(folder)
    try:
        with ExitStack() as stack:
            yield OutputFiles(folder, stack)
    except BaseException:
        _clear_folder(folder)
        raise


def join_text(work: Path, done: Path, texts: Sequence[Path]) -> dict[str, Any]:
    """Write the pretraining text of ``work``, followed by the documents in ``texts``, into ``done``."""
    counts = Counts()
    documents = read_documents(texts, counts)
    if (existing := work / "pretrain.parquet").exists():
        _join_parquet(existing, done / existing.name, documents)
        return counts.as_dict()
    with open_outputs(done) as outputs:
        if (existing := work / "pretrain.jsonl").exists():
            with existing.open("rb") as lines:
                for line in lines:
                    outputs.add_line("pretrain", line)
        for document in documents:
            outputs.add("pretrain", document)
    return counts.as_dict() | {"equal_rows_merged": outputs.merged["pretrain"]}


def _join_parquet(source: Path, target: Path, documents: Iterable[Mapping[str, Any]]) -> None:
    import pyarrow
    from pyarrow import parquet

    with parquet.ParquetFile(source) as file, atomic_write(target) as sink:
        schema = file.schema_arrow
        with parquet.ParquetWriter(sink, schema, compression="zstd") as writer:
            for batch in file.iter_batches():
                writer.write_batch(batch)
            for rows in batched(documents, 10_000):
                writer.write_table(pyarrow.Table.from_pylist([dict(row) for row in rows], schema=schema))


def batched(items: Iterable[Any], size: int) -> Iterator[list[Any]]:
    iterator = iter(items)
    while batch := list(islice(iterator, size)):
        yield batch


def _clear_folder(folder: Path) -> None:
    for entry in folder.iterdir():
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink(missing_ok=True)

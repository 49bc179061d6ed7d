"""Selects the rows to read for a record type: a split of a data set, a file of a prepared folder, or rows in memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, cast

from fairlead.data.formats import Notes, RecordType
from fairlead.data.reading.convert import PLURALS, get_source_types
from fairlead.data.sources import Row, read_source
from fairlead.data.sources.arrow import remove_arrow_padding
from fairlead.errors import DataError
from fairlead.images.rows import leave_undecoded
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking, Text

Rows = Iterable[Mapping[str, Any]]

_PREPARED_STEMS: dict[RecordType, str] = {
    Text: "pretrain",
    Demonstration: "sft",
    Preference: "preference",
    Ranking: "ranking",
    Labelled: "labelled",
    Prompt: "prompts",
}
"""The files that `fairlead prepare` writes, without the suffix .jsonl or .parquet."""
_SPLIT_WORDS: dict[RecordType, tuple[str, ...]] = {
    Text: ("pretrain",),
    Demonstration: ("sft", "finetune"),
    Preference: ("prefs", "preference", "reward"),
    Ranking: ("ranking", "reward"),
    Labelled: ("labelled", "kto"),
    Prompt: ("prompts", "gen", "rl"),
}
"""Words that identify the split for each record type, as in `train_prefs`."""


def open_sources(
    source: str | Sequence[str] | Rows, record: RecordType, heldout: bool, notes: Notes
) -> Iterator[tuple[int, Iterator[Row]]]:
    """Yield the index and the rows of each source. Rows in memory are one source, with index 0."""
    if hasattr(source, "features"):  # A datasets.Dataset stores its rows in Arrow.
        source = map(remove_arrow_padding, leave_undecoded(source))
    items = iter([source] if isinstance(source, str) else source)
    for index, item in enumerate(items):
        if not isinstance(item, str):
            yield 0, _wrap_rows(chain([item], items))
            return
        yield index, _read_path(item, record, heldout, notes)


def is_prepared(path: Path) -> bool:
    """Return whether ``path`` is a folder that `fairlead prepare` wrote."""
    return any(_find_prepared_file(path, record, heldout) for record in _PREPARED_STEMS for heldout in (False, True))


def has_heldout(source: str, record: RecordType) -> bool:
    """Return whether ``source`` is a prepared folder with held-out rows that can be read as ``record``."""
    return _find_prepared_file(Path(source), record, heldout=True) is not None


def _wrap_rows(items: Iterable[Any]) -> Iterator[Row]:
    for index, item in enumerate(items):
        if not isinstance(item, Mapping):
            raise DataError(f"row {index} must be a mapping of fields, got {type(item).__name__}")
        yield Row(dict(cast(Mapping[str, Any], item)), f"row {index}")


def _read_path(name: str, record: RecordType, heldout: bool, notes: Notes) -> Iterator[Row]:
    path = Path(name)
    if not is_prepared(path):
        return read_source(name, prefer=_SPLIT_WORDS[record], heldout=heldout, notes=notes)
    file = _find_prepared_file(path, record, heldout)
    if file is None:
        raise DataError(
            f"the folder {name} has no {'heldout_' if heldout else ''}{_PREPARED_STEMS[record]}.jsonl or .parquet, and "
            f"no other file that can be converted to {PLURALS[record]}",
            hint="pass a data file instead, or run `fairlead prepare` again with other options",
        )
    return read_source(str(file), notes=notes)


def _find_prepared_file(path: Path, record: RecordType, heldout: bool) -> Path | None:
    """Return the prepared file of this record type, or else one that can be converted. Text is never converted."""
    kinds = (Text,) if record is Text else get_source_types(record)
    stems = [f"{'heldout_' if heldout else ''}{_PREPARED_STEMS[kind]}" for kind in kinds]
    files = [path / f"{stem}{suffix}" for stem in stems for suffix in (".jsonl", ".parquet")]
    return next((file for file in files if file.is_file()), None)

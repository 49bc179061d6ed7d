"""Reads the rows of an agent. It interprets them itself, so they keep all their columns under their own names."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from fairlead.data.reading.record_sources import Rows, open_sources
from fairlead.data.sources import Counts, Row
from fairlead.data.splitting.splits import keyed_hash
from fairlead.data.storage.mapped import MappedStore
from fairlead.errors import DataError
from fairlead.types import Prompt


def load_agent_rows(
    source: str | Sequence[str] | Rows, *, limit: int | None = None, heldout: bool = False, cache: Path | None = None
) -> tuple[Sequence[Prompt], Counts]:
    """Return a prompt for each row, whose ``columns`` are the whole row. Raises DataError if there is none."""
    counts = Counts()

    def read() -> Iterator[Prompt]:
        for _, rows in open_sources(source, Prompt, heldout, counts.notes):
            yield from map(_wrap_row, rows)

    prompts = MappedStore[Prompt](cache).collect(islice(read(), limit))
    if not prompts:
        raise DataError("there are no rows for the agent", hint="give it one row for each task")
    counts.read = counts.kept = len(prompts)
    return prompts, counts


def _wrap_row(row: Row) -> Prompt:
    """The policy never sees this prompt. It only names the row until the agent has made its first request."""
    text = row.data.get("prompt")
    if not isinstance(text, str) or not text.strip():
        text = f"task {keyed_hash(0, json.dumps(row.data, sort_keys=True, default=str)):x}"
    return Prompt(text, dict(row.data), place=row.place)

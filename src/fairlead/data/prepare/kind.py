"""Defines how a data set is described: where it is published, its licence, and how its files are converted."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

Say = Callable[[str], None]
"""A function that reports one line of progress."""

OUTPUTS = (
    "pretrain", "sft", "preference", "ranking", "labelled", "prompts",
    "heldout_pretrain", "heldout_sft", "heldout_preference", "heldout_ranking", "heldout_labelled", "heldout_prompts",
    "authors",
)  # fmt: skip
"""The files of a prepared folder, each ``.jsonl`` or ``.parquet``. Empty files are omitted."""


@dataclass(frozen=True, slots=True)
class PublishedSource:
    """The location of a published data set. ``files`` are the patterns to download from the Hub repository ``hub``."""

    url: str
    hub: str | None = None
    files: tuple[str, ...] = ()
    checksums: Mapping[str, str] = field(default_factory=dict[str, str])
    """The checksum of each originally published file by name, as ``md5:...`` or ``sha256:...``."""


@dataclass(frozen=True, slots=True)
class Kind:
    """A published or generated data set that `prepare` supports.

    ``find(path)`` lists the input files, and raises DataError if there are none. It is None for a generated data
    set, which takes no path. ``write(files, folder, options, seed, say)`` writes the outputs into ``folder`` and
    returns the row counts: ``read``, ``kept``, ``dropped`` by reason, and any further statistics. After an
    interruption, the next call with the same request gets the same folder, so ``write`` may keep intermediate
    results there.
    """

    name: str
    about: str
    source: PublishedSource
    licence: str
    options: type
    """A frozen dataclass with a default for every field. The docstrings of the fields are the help texts."""
    find: Callable[[Path], list[Path]] | None
    write: Callable[[Sequence[Path], Path, Any, int, Say], dict[str, Any]]
    research_only: bool = False
    """Whether the licence forbids commercial use, or there is no licence."""


_OMITTED_DEFAULTS = {"prompt": "question"}
"""A manifest leaves out these options, so that a folder is also up to date if it was prepared without them."""


def serialize_options(options: Any) -> dict[str, Any]:
    """Return the options in the form that identifies a prepared folder."""
    return dict(item for item in asdict(options).items() if item not in _OMITTED_DEFAULTS.items())

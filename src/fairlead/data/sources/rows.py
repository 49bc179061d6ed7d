"""Defines the results of reading: rows with their locations, and counts of kept and dropped rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from fairlead.errors import DataError

MAX_ROW_CHARACTERS = 50_000_000
"""The maximum number of characters in a row."""


@dataclass(frozen=True, slots=True)
class Row:
    """One row and its location for messages: ``file:line``, ``file:row N`` or ``archive:member``."""

    data: dict[str, Any]
    place: str
    kind: str | None = None
    """The ``type`` that an LMFlow file declares for its instances, or None for other files."""


class Dropped(str):
    """Takes the place of a row or record that cannot be used. It is also a string, which gives the reason."""

    __slots__ = ()

    @property
    def reason(self) -> str:
        return str(self)


@dataclass(frozen=True, slots=True)
class Disputed:
    """The rows that `data.drop_disputed` has found."""

    training: Sequence[Any] = ()
    """The records that are not trained on. Their labels have helped to choose the others."""
    heldout_prompts: frozenset[str] = frozenset()
    """The `prompt_key` of each held-out one."""


@dataclass(frozen=True, slots=True)
class Feedback:
    """The pairs or thumbs of a file, of which SFT trains on the good responses alone, and PPO on the prompts."""

    training: Sequence[Any]
    heldout: Sequence[Any]
    num_models: int
    """The number of models from which one is chosen with the held-out records."""
    judged_by: str | None = None
    """The stage of the run's pipeline whose reward model scores the responses. No policy trains against it."""


@dataclass(slots=True)
class Counts:
    """The numbers of rows that were read, kept and dropped: ``read = kept + sum(dropped.values())``."""

    read: int = 0
    kept: int = 0
    dropped: Counter[str] = field(default_factory=Counter[str])
    notes: Counter[str] = field(default_factory=Counter[str])
    """Counts of formats, conversions, repairs and other observations."""
    meanings: list[str] = field(default_factory=list[str], compare=False)
    """How the values of each label or verdict column were read."""
    warnings: list[str] = field(default_factory=list[str], compare=False)
    columns: list[Any] = field(default_factory=list[Any], compare=False)
    """A `ColumnUse` for each column that has content."""
    first_image: str = field(default="", compare=False)
    """The place of the first row that has an image."""
    heldout_hashes: list[str] = field(default_factory=list[str], compare=False)
    """The hashes of the prompts that a run has split off these rows."""
    disputed: Disputed | None = field(default=None, compare=False)
    feedback: Feedback | None = field(default=None, compare=False)

    def as_dict(self) -> dict[str, Any]:
        return {
            "read": self.read,
            "kept": self.kept,
            "dropped": dict(sorted((+self.dropped).items())),
            "notes": dict(sorted((+self.notes).items())),
        }


def clip(value: object, width: int = 60) -> str:
    """Return ``repr(value)``, shortened to fit in a message."""
    text = repr(value[: width + 1] if isinstance(value, str) else value)
    return text if len(text) <= width else f"{text[:width]}..."


def check_row_size(size: int, place: str) -> None:
    """Raise DataError if a row has more than `MAX_ROW_CHARACTERS`."""
    if size > MAX_ROW_CHARACTERS:
        raise DataError(
            f"{place}: the row has {size / 1e6:.0f} million characters; the limit is "
            f"{MAX_ROW_CHARACTERS / 1e6:.0f} million",
            "check for an unclosed quote or a whole data set stored as one row; split long texts for pretraining",
        )

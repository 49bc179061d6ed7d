"""Converts a published data set row by row, and keeps held-out content out of the training files."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from fairlead.data.prepare.kind import Say
from fairlead.data.prepare.rows import open_outputs
from fairlead.data.sources import Counts, Dropped, Row, read_rows, read_source
from fairlead.data.sources.folders import SKIPPED_FILES_NOTE
from fairlead.data.sources.splits import detect_split
from fairlead.data.splitting.splits import assign_split

Parsed = Sequence[tuple[str, Mapping[str, Any]]] | Dropped
"""The output rows, each with the name of its file, or a drop reason. The first row determines the split."""
Parse = Callable[[Row, Path, Any, Counter[str]], Parsed]
"""A parser. It takes a row, the row's file, the options, and a counter for notes about corrections."""

_HELDOUT_SHARE = 0.05


@dataclass(frozen=True, slots=True)
class SetOptions:
    heldout: Annotated[float, Field(ge=0, le=1)] | None = None
    """The fraction of prompts to hold out for evaluation, selected by a hash. If null, the publisher's test split is
    used, or 0.05 if there is none.
    """


def get_splits_by_name(file: Path) -> tuple[str, ...]:
    """Return the splits that a file contains, judging by its name. An archive contains both."""
    if ".tar" in file.suffixes:
        return ("train", "heldout")
    return ("train",) if detect_split(file.name) in (None, "train") else ("heldout",)


def write_set(
    parse: Parse,
    files: Sequence[Path],
    folder: Path,
    options: SetOptions,
    seed: int,
    say: Say,
    *,
    parts: Callable[[Path], tuple[str, ...]] = get_splits_by_name,
) -> dict[str, Any]:
    """Write a data set's output files, and return the row counts.

    The held-out rows are written first. A training row is then dropped if it shares a prompt, a labelled response or
    a text with them.
    """
    counts = Counts()
    splits = Counter[str]()
    left_out = Counter[str]()
    heldout_keys: set[bytes] = set()
    uses_published_split = options.heldout is None and any("heldout" in parts(file) for file in files)
    share = _HELDOUT_SHARE if options.heldout is None else options.heldout
    shares = {"train": 1 - share, "heldout": share}

    def parse_split(split: str) -> Iterator[tuple[Parsed, Counter[str]]]:
        for file, part in [(path, part) for path in files for part in parts(path)]:
            if uses_published_split and part != split:
                continue
            notes = Counter[str]()
            for row in _read_archive(file, part, notes) if len(parts(file)) > 1 else read_rows(file, notes):
                corrections = Counter[str]()
                parsed = parse(row, file, options, corrections)
                assigned = (
                    "train" if isinstance(parsed, Dropped) else assign_split(_get_split_key(parsed[0][1]), shares, seed)
                )
                if uses_published_split or assigned == split:
                    yield parsed, corrections
            if uses_published_split or split == "train":
                counts.notes.update(notes)

    with open_outputs(folder) as outputs:
        for split, prefix in (("heldout", "heldout_"), ("train", "")):
            for parsed, corrections in parse_split(split):
                counts.read += 1
                if isinstance(parsed, Dropped):
                    counts.dropped[parsed.reason] += 1
                    continue
                added = 0
                leaked = 0
                for name, fields in parsed:
                    key = blake2b(_get_split_key(fields).encode(), digest_size=16).digest()
                    if split == "heldout":
                        heldout_keys.add(key)
                    elif key in heldout_keys:
                        leaked += 1
                        left_out[name] += 1
                        continue
                    added += outputs.add(prefix + name, fields)
                if not added:
                    counts.dropped["also held out" if leaked else "duplicate"] += 1
                    continue
                counts.kept += 1
                counts.notes.update(corrections)
                splits[split] += 1
    return counts.as_dict() | {
        "splits": dict(sorted(splits.items())),
        "equal_rows_merged": dict(sorted(outputs.merged.items())),
        "left_out_as_held_out": dict(sorted(left_out.items())),
    }


def _read_archive(archive: Path, part: str, notes: Counter[str]) -> Iterator[Row]:
    archive_notes = Counter[str]()
    yield from read_source(str(archive), heldout=part == "heldout", notes=archive_notes)
    notes.update({note: number for note, number in archive_notes.items() if not note.startswith(SKIPPED_FILES_NOTE)})


def _get_split_key(fields: Mapping[str, Any]) -> str:
    """Return the content that training must not share with evaluation: the prompt, labelled response or text."""
    key = fields.get("prompt") or fields.get("response") or fields.get("text")
    return key if isinstance(key, str) else json.dumps(key, ensure_ascii=False, sort_keys=True)

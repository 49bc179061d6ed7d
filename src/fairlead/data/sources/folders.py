"""Reads the files of a folder or archive as one source."""

from __future__ import annotations

import io
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from operator import itemgetter
from pathlib import Path, PurePosixPath

from fairlead.data.sources.containers import Container, open_container
from fairlead.data.sources.files import get_format_suffix, translate_read_errors
from fairlead.data.sources.hub import is_saved_dataset
from fairlead.data.sources.readers import ARCHIVES, READERS, detect_reader
from fairlead.data.sources.rows import Row
from fairlead.data.sources.splits import choose_split, detect_split
from fairlead.data.sources.text_rows import read_text
from fairlead.errors import DataError
from fairlead.images.rows import SUFFIXES as IMAGE_SUFFIXES

SKIPPED_FILES_NOTE = "files skipped"
"""The prefix of the notes that count the files that were not read."""
_DOCUMENTATION = re.compile(r"(\w+[-_])?(licen[cs]e|readme|copying|notice|changelog)\b", re.IGNORECASE)
_REVIEW = re.compile(r"(?:.*/)?(pos|neg|unsup)/[^/]+\.txt")
_LABELLED_PLACE = re.compile(r"(?:^|[/\\:])(?:pos|neg|unsup)[/\\][^/\\]+\.txt$|\.(?:pos|neg):\d+$")
"""The place of a review, or of a line in a file such as `reviews.pos`."""
_RATING = re.compile(r"\d+_(\d+)")
_LABELS = {"pos": 1, "neg": 0}


def container_rows(
    container: Container, source: str, notes: Counter[str], *, heldout: bool, prefer: Iterable[str]
) -> Iterator[Row]:
    """Yield the rows of every data file in the split that `choose_split` selects, one file after another.

    If there are .txt files in folders named pos, neg or unsup, each of them is one row and all other files are
    skipped. Raises DataError if there is no data file or if the files have different formats.
    """
    names = list(filter(_REVIEW.fullmatch, container.names)) or list(filter(_is_data, container.names))
    if not names:
        archives = [name for name in container.names if name.endswith((*ARCHIVES, ".tar.gz"))]
        raise DataError(
            f"{source} contains no data files",
            f"pass one of its files: {', '.join((archives or container.names)[:5]) or 'it is empty'}",
        )
    chosen = choose_split(names, source, heldout=heldout, prefer=prefer)
    skipped = {"no data": len(container.names) - len(names), "another split": len(names) - len(chosen)}
    notes.update({f"{SKIPPED_FILES_NOTE}: {reason}": count for reason, count in skipped.items() if count})
    formats = {READERS[get_format_suffix(PurePosixPath(name)).lower()].format: name for name in reversed(chosen)}
    if len(formats) > 1:
        examples = "; ".join(f"{kind}: {name}" for kind, name in sorted(formats.items()))
        raise DataError(f"{source} mixes formats ({examples})", "pass the files of one format instead of the folder")
    is_empty = True
    for name, file in container.open(set(chosen)):
        place = container.place(name)
        with translate_read_errors(place):
            is_review = _REVIEW.fullmatch(name) is not None
            rows = (
                [_read_review(file, name, place, notes)]
                if is_review
                else detect_reader(file, name).read(file, place, notes)
            )
            for row in rows:
                is_empty = False
                yield row
    if is_empty:
        raise DataError(f"{source} contains no rows", "check that its files were written completely")


def interleave_labels(rows: Iterator[Row]) -> Iterator[Row]:
    """Mix the labels of a source that has a folder or file for each, so that its first rows have all of them.

    Such a source is read to its end first. Any other keeps its order, and is streamed.
    """
    by_label: defaultdict[object, list[Row]] = defaultdict(list)
    for row in rows:
        if not by_label and not _LABELLED_PLACE.search(row.place):
            yield row
            yield from rows
            return
        by_label[row.data.get("label")].append(row)

    placed = [(index / len(group), row) for group in by_label.values() for index, row in enumerate(group)]
    yield from (row for _, row in sorted(placed, key=itemgetter(0)))


def list_data_files(folder: Path) -> list[str]:
    """Return the relative names of the files that reading a folder may open, including images that its rows name."""
    container = open_container(folder)
    assert container is not None
    if is_saved_dataset(folder):  # `Dataset.map` leaves its cached results in that folder.
        names = [name for name in container.names if name.endswith((".arrow", ".json"))]
        return [name for name in names if not PurePosixPath(name).name.startswith("cache-")]
    return [name for name in container.names if _is_data(name) or name.lower().endswith(IMAGE_SUFFIXES)]


def _is_data(name: str) -> bool:
    path = PurePosixPath(name)
    return get_format_suffix(path).lower() in READERS and not _DOCUMENTATION.match(path.name)


def _read_review(file: io.BufferedReader, name: str, place: str, notes: Counter[str]) -> Row:
    """Read one review from the layout of the Large Movie Review Dataset, ``split/label/id_rating.txt``."""
    path = PurePosixPath(name)
    label = _LABELS.get(path.parent.name)
    row: dict[str, object] = {"text": read_text(file, place, notes), "label": label}
    if label is not None and (rating := _RATING.fullmatch(path.stem)):
        row["rating"] = int(rating[1])
    if split := detect_split(name):
        row["split"] = split
    return Row({**row, "path": name}, place)

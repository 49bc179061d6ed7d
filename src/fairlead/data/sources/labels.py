"""Reads the studio's labels as rows. This module never writes to the database.

`studio:TASK` refers to a task in `runs/`, and `studio:FOLDER/TASK` to a task in another folder. The suffix `@NUMBER`
selects the labels as they were after the vote with that ID.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from fairlead.data.sources.rows import Row
from fairlead.errors import DataError
from fairlead.images.markers import list_digests
from fairlead.images.store import import_images

PREFIX = "studio:"
FILE = Path("labels/labels.sqlite")
"""The database, relative to the runs folder."""
TIE = "tie"
BAD = "bad"
SKIP = "skip"
OTHER_CHOICES = (TIE, BAD, SKIP)
"""The choices of votes that prefer no response. Any other choice is the index of the best response."""
WRITTEN = "sft"
"""The word in ``prefer`` that selects the responses written by annotators instead of their comparisons."""
NEWEST = 2**62
_VOTES = """select item, person, choice, edited, reason, seconds, votes.created, prompt, answers
    from votes join items on items.id = item
    where votes.task = ? and votes.id <= ? and (not undone or undone > ?) order by votes.id"""


class TaskLocation(NamedTuple):
    folder: Path
    name: str
    last: int
    """The ID of the newest vote to include. A vote that was undone after it still counts."""

    @classmethod
    def parse(cls, source: str) -> TaskLocation:
        folder, _, last = source.removeprefix(PREFIX).rpartition("/")
        name, _, number = last.partition("@")
        if not name or (number and not number.isdecimal()):
            raise DataError(f"{source!r} is not a valid labelling task", "use studio:TASK or studio:FOLDER/TASK")
        return cls(Path(folder or "runs"), name, int(number or NEWEST))


def is_labels(source: str) -> bool:
    return source.startswith(PREFIX)


def pin_labels(source: str, last: str) -> str:
    task = TaskLocation.parse(source)
    return f"{PREFIX}{task.folder}/{task.name}@{last}"


def get_labels_revision(source: str) -> str:
    """Return the ID of the newest vote that the source currently includes."""
    connection, task = _open_database(TaskLocation.parse(source))
    with closing(connection):
        newest = connection.execute("select max(id) from votes where task = ?", (task.name,)).fetchone()[0]
    return str(min(newest or 0, task.last))


def label_rows(source: str, prefer: Collection[str] = ()) -> Iterator[Row]:
    """Return the task's preference pairs, or its written responses if ``prefer`` contains WRITTEN.

    Raises DataError if there are none.
    """
    connection, task = _open_database(TaskLocation.parse(source))
    is_written = WRITTEN in prefer
    with closing(connection):
        votes = read_votes(connection, task.name, task.last)
        rows = list((iter_written_responses if is_written else iter_pairs)(votes))
    if not rows:
        missing = "written responses" if is_written else "comparisons"
        raise DataError(f"{task.name} has no {missing} yet", f"add labels with `fairlead studio {task.folder}`")
    import_images(list_digests(json.dumps(rows)), task.folder / FILE.parent)
    return (Row(row, f"{source} row {number}") for number, row in enumerate(rows, 1))


def read_votes(held: sqlite3.Connection, task: str, last: int = NEWEST) -> Iterator[dict[str, Any]]:
    """Yield the votes that were not undone, oldest first, each with its prompt and responses."""
    names = ("item", "person", "choice", "edited", "reason", "seconds", "created", "prompt", "answers")
    for row in held.execute(_VOTES, (task, last, last)).fetchall():
        vote = dict(zip(names, row, strict=True))
        yield vote | {"prompt": json.loads(vote["prompt"]), "answers": json.loads(vote["answers"])}


def iter_pairs(votes: Iterable[Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield one pair for each response that lost a vote. Only an annotator's last vote on an item counts."""
    for vote in _keep_latest(votes):
        if vote["choice"] in OTHER_CHOICES:
            continue
        best = vote["answers"][int(vote["choice"])]
        for other in vote["answers"]:
            if other is not best:
                row = {"prompt": vote["prompt"], "chosen": best["text"], "rejected": other["text"]}
                models = {"chosen_model": best.get("model"), "rejected_model": other.get("model")}
                if not all(finished := [response.get("finished", True) for response in (best, other)]):
                    row["finished"] = finished
                yield row | models | _get_metadata(vote)


def iter_written_responses(votes: Iterable[Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield the responses that annotators wrote themselves."""
    for vote in _keep_latest(votes):
        if vote["edited"]:
            yield {"prompt": vote["prompt"], "response": vote["edited"], **_get_metadata(vote)}


def _keep_latest(votes: Iterable[Mapping[str, Any]]) -> Iterable[Mapping[str, Any]]:
    return {(vote["item"], vote["person"]): vote for vote in votes}.values()


def _get_metadata(vote: Mapping[str, Any]) -> dict[str, Any]:
    metadata = {"annotator": vote["person"], "labelled": datetime.fromtimestamp(vote["created"], UTC).isoformat()}
    return metadata | ({"reason": vote["reason"]} if vote["reason"] else {})


def _open_database(task: TaskLocation) -> tuple[sqlite3.Connection, TaskLocation]:
    """Open the database read-only, and give the task its present name. Raises DataError if the task does not exist."""
    file = task.folder / FILE
    if not file.is_file():
        raise DataError(f"there are no labels in {task.folder}", f"add labels with `fairlead studio {task.folder}`")
    try:
        connection = sqlite3.connect(f"{file.resolve().as_uri()}?mode=ro", uri=True, timeout=30)
        names = [name for (name,) in connection.execute("select name from tasks order by created")]
        if connection.execute("select 1 from sqlite_master where name = 'former_names'").fetchone():
            present_names = dict(connection.execute("select name, task from former_names"))
            task = task._replace(name=present_names.get(task.name, task.name))
    except sqlite3.Error as error:
        raise DataError(f"{file} cannot be read: {error}") from error
    if task.name not in names:
        connection.close()
        raise DataError(f"{task.folder} has no task {task.name!r}", f"its tasks are: {', '.join(names) or 'none'}")
    return connection, task

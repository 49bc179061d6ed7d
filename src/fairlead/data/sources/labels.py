"""Reads the studio's labels as rows. This module never writes to the database.

The table `votes` is a log of actions, from which `replay` derives the labels for every reader.

`studio:TASK` refers to a task in `runs/`, and `studio:FOLDER/TASK` to a task in another folder. The suffix `@NUMBER`
selects the labels as they were after the vote with that ID.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from fairlead.data.sources.rows import Row
from fairlead.errors import DataError
from fairlead.images.markers import list_digests
from fairlead.images.store import EXPORT_FOLDER, has_image, import_images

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
Comparisons = Mapping[int, tuple[Any, Sequence[Mapping[str, Any]]]]
"""Maps the ID of a comparison to its prompt and its responses."""


class Kind(StrEnum):
    LABEL = "label"
    CORRECTION = "correction"
    REPEAT = "repeat"
    """An answer to a comparison that was shown again without notice."""
    REWRITE = "rewrite"
    """Replaces the response in `reason`, which was written on a repeat, by `edited`. None withdraws it."""
    UNDO = "undo"


class Action(NamedTuple):
    """A row of the table `votes`."""

    id: int
    item: int
    person: str
    kind: Kind
    choice: str
    shown: str
    """The stored index of each response on the screen, as JSON."""
    edited: str | None
    reason: str | None
    seconds: float | None
    created: float
    reverses: int | None = None
    """The ID of the action that an undo reverses."""

    @property
    def content(self) -> tuple[Any, ...]:
        """The values of the label, without its timestamp."""
        return self.item, self.kind, self.choice, self.edited, self.reason


@dataclass(slots=True)
class Label:
    """What one person has said about one comparison."""

    action: Action
    """The first answer, or its latest correction."""
    seconds: float | None
    """The time that the first answer took."""
    repeats: list[Action] = field(default_factory=list[Action])
    is_consistent: bool | None = None
    """Whether the first repeat that was not skipped agreed with the label of that time."""

    @property
    def written(self) -> list[Action]:
        """The actions with different written responses. A person cannot tell a repeat, so its text is kept too."""
        by_text: dict[str, Action] = {}
        for action in (self.action, *self.repeats):
            if action.edited:
                by_text.setdefault(action.edited, action)
        return list(by_text.values())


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
        labels = replay(read_actions(connection, task.name, last=task.last))
        comparisons = read_comparisons(connection, task.name)
        rows = list((iter_written_responses if is_written else iter_pairs)(labels, comparisons))
        import_stored_images(connection, list_digests(json.dumps(rows)), task.folder / FILE.parent)
    if not rows:
        missing = "written responses" if is_written else "comparisons"
        raise DataError(f"{task.name} has no {missing} yet", f"add labels with `fairlead studio {task.folder}`")
    return (Row(row, f"{source} row {number}") for number, row in enumerate(rows, 1))


def read_actions(
    connection: sqlite3.Connection, task: str, *, person: str | None = None, last: int = NEWEST
) -> list[Action]:
    """Return the actions up to the ID ``last`` that had not been undone by then, oldest first."""
    actions: dict[int, Action] = {}
    for action in iter_log(connection, task, last=last):
        if action.kind is Kind.UNDO:
            actions.pop(action.reverses or 0, None)
        elif person in (None, action.person):
            actions[action.id] = action
    return list(actions.values())


def iter_log(connection: sqlite3.Connection, task: str, *, after: int = 0, last: int = NEWEST) -> Iterator[Action]:
    """Yield a task's actions, including undos, with IDs above ``after`` and up to ``last``."""
    has_kinds = "kind" in {column[1] for column in connection.execute("pragma table_info(votes)")}
    # The plus sign keeps SQLite from using the index of tasks, with which it would visit the earlier rows too.
    rows = connection.execute(
        f"""select id, item, person, {"kind, reverses" if has_kinds else "null, null"}, undone,
        choice, shown, edited, reason, seconds, created
        from votes where +task = ? and id > ? and id <= ? order by id""",
        (task, after, last),
    ).fetchall()

    earlier = _EarlierLog()
    for number, item, name, kind, reverses, undone, choice, shown, edited, reason, seconds, created in rows:
        if kind is None:
            kind, reverses = earlier.classify(number, (item, name), choice, undone)
        yield Action(number, item, name, Kind(kind), choice, shown, edited, reason, seconds, created, reverses)


class _EarlierLog:
    """Classifies the rows of versions up to 0.5, which stored no kind.

    They wrote the ID of a correction or an undo into the column `undone` of each row that it withdrew.
    """

    def __init__(self) -> None:
        self._withdrawn_by: dict[int, int] = {}
        self._standing_until: dict[tuple[int, str], int] = {}

    def classify(self, number: int, key: tuple[int, str], choice: str, undone: int) -> tuple[Kind, int | None]:
        """Return the kind of the next row and, for an undo, the ID that it reverses."""
        if choice == Kind.UNDO:
            return Kind.UNDO, self._withdrawn_by.get(number)
        if 0 < undone <= number:  # The first databases only marked the row, with a 1.
            return Kind.UNDO, None

        until = self._standing_until.get(key, 0)
        self._standing_until[key] = max(until, undone or NEWEST)
        self._withdrawn_by[undone] = number
        if number in self._withdrawn_by:
            return Kind.CORRECTION, None
        return Kind.REPEAT if until > number else Kind.LABEL, None


def replay(actions: Iterable[Action]) -> list[Label]:
    """Return one label for each person and comparison, in the order in which they were given or last corrected."""
    labels: dict[tuple[int, str], Label] = {}
    for action in actions:
        key = action.item, action.person
        label = labels.get(key)
        if label is None:
            labels[key] = Label(action, action.seconds)
        elif action.kind is Kind.REWRITE:
            label.repeats = [
                each._replace(edited=action.edited) if each.edited == action.reason else each for each in label.repeats
            ]
        elif action.kind is Kind.REPEAT and label.action.choice != SKIP:
            label.repeats.append(action)
            if label.is_consistent is None and action.choice != SKIP:
                label.is_consistent = action.choice == label.action.choice
        else:
            label.action = action
            labels[key] = labels.pop(key)
    return list(labels.values())


def read_comparisons(connection: sqlite3.Connection, task: str) -> Comparisons:
    rows = connection.execute("select id, prompt, answers from items where task = ? order by id", (task,))
    return {item: (json.loads(prompt), json.loads(answers)) for item, prompt, answers in rows}


def read_note(connection: sqlite3.Connection, task: str, key: str, default: Any) -> Any:
    row = connection.execute("select value from notes where task = ? and key = ?", (task, key)).fetchone()
    return json.loads(row[0]) if row else default


def iter_pairs(labels: Iterable[Label], comparisons: Comparisons) -> Iterator[dict[str, Any]]:
    """Yield one pair for each response that a label has placed below another."""
    for action in (label.action for label in labels if label.action.choice not in OTHER_CHOICES):
        prompt, answers = comparisons[action.item]
        best = answers[int(action.choice)]
        for other in answers:
            if other is not best:
                row = build_pair_row(prompt, best, other)
                models = {"chosen_model": best.get("model"), "rejected_model": other.get("model")}
                if not all(finished := [response.get("finished", True) for response in (best, other)]):
                    row["finished"] = finished
                yield row | models | _get_metadata(action)


def build_pair_row(prompt: Any, chosen: Mapping[str, Any], rejected: Mapping[str, Any]) -> dict[str, Any]:
    """Return the row for two compared answers. An answer that is more than its `text` also has its `response`."""
    better, worse = (answer.get("response", answer["text"]) for answer in (chosen, rejected))
    return {"prompt": prompt, "chosen": better, "rejected": worse, **_get_tools(chosen)}


def _get_tools(answer: Mapping[str, Any]) -> dict[str, Any]:
    return {"tools": answer["tools"]} if "tools" in answer else {}


def iter_written_responses(labels: Iterable[Label], comparisons: Comparisons) -> Iterator[dict[str, Any]]:
    """Yield the responses that annotators wrote themselves."""
    for action in (action for label in labels for action in label.written):
        prompt, answers = comparisons[action.item]
        yield {"prompt": prompt, "response": action.edited, **_get_tools(answers[0]), **_get_metadata(action)}


def _get_metadata(action: Action) -> dict[str, Any]:
    metadata = {"annotator": action.person, "labelled": datetime.fromtimestamp(action.created, UTC).isoformat()}
    return metadata | ({"reason": action.reason} if action.reason else {})


def import_stored_images(connection: sqlite3.Connection, digests: Iterable[str], folder: Path) -> None:
    """Put the images that this machine's cache lacks into it, from the database or from the ``folder`` around it."""
    missing = [digest for digest in digests if not has_image(digest)]
    import_images(missing, folder)
    if not missing or not _has_table(connection, "images"):
        return

    with TemporaryDirectory() as temporary:
        Path(temporary, EXPORT_FOLDER).mkdir()
        for digest in missing:
            for (content,) in connection.execute("select content from images where digest = ?", (digest,)):
                Path(temporary, EXPORT_FOLDER, digest).write_bytes(content)
        import_images(missing, Path(temporary))


def _has_table(connection: sqlite3.Connection, name: str) -> bool:
    return connection.execute("select 1 from sqlite_master where name = ?", (name,)).fetchone() is not None


def _open_database(task: TaskLocation) -> tuple[sqlite3.Connection, TaskLocation]:
    """Open the database read-only, and give the task its present name. Raises DataError if the task does not exist."""
    file = task.folder / FILE
    if not file.is_file():
        raise DataError(f"there are no labels in {task.folder}", f"add labels with `fairlead studio {task.folder}`")
    try:
        connection = sqlite3.connect(f"{file.resolve().as_uri()}?mode=ro", uri=True, timeout=30)
        names = [name for (name,) in connection.execute("select name from tasks order by created")]
        if _has_table(connection, "former_names"):
            present_names = dict(connection.execute("select name, task from former_names"))
            task = task._replace(name=present_names.get(task.name, task.name))
    except sqlite3.Error as error:
        raise DataError(f"{file} cannot be read: {error}") from error
    if task.name not in names:
        connection.close()
        raise DataError(f"{task.folder} has no task {task.name!r}", f"its tasks are: {', '.join(names) or 'none'}")
    return connection, task

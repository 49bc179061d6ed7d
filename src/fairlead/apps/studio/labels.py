"""Stores comparisons and labels in SQLite.

Each label is written to disk before the next comparison is shown. Labels are never deleted: undoing or replacing one
only marks it, so a run can read the labels exactly as they were when it started.
"""

from __future__ import annotations

import hashlib
import json
import random
import re
import sqlite3
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fairlead.data.sources.labels import OTHER_CHOICES, SKIP, read_votes
from fairlead.errors import ConfigError
from fairlead.images.markers import list_digests
from fairlead.images.store import EXPORT_FOLDER, export_images, import_images

UNDO = "undo"
"""The stored choice of a vote that withdraws an earlier vote."""
REPEAT_PROBABILITY = 0.05
"""The probability of showing a comparison again, to measure how consistent a labeller is."""
MIN_REPEAT_DISTANCE = 10
"""The minimum number of labels between a comparison and its repetition."""
REPEAT_WINDOW = 200
"""Repetitions are chosen from this many of the labeller's most recent labels."""
MAX_RESPONSES = 4
"""The maximum number of responses in one comparison."""
PAGE_SIZE = 20
"""The number of comparisons on one page of a person's history."""
_TABLES = """
create table if not exists tasks (name text primary key, guidelines text not null, created real not null);
create table if not exists items (
    id integer primary key, task text not null, prompt text not null, answers text not null, digest text not null,
    unique (task, digest)
);
create table if not exists votes (
    id integer primary key, item integer not null, task text not null, person text not null, choice text not null,
    shown text not null, edited text, reason text, seconds real, created real not null,
    undone integer not null default 0
);
create table if not exists disputes (item integer primary key, task text not null, nats real not null);
create table if not exists notes (task text not null, key text not null, value text not null, primary key (task, key));
create table if not exists former_names (name text primary key, task text not null);
create index if not exists disputes_of_a_task on disputes (task, nats);
create index if not exists items_of_a_task on items (task, id);
create index if not exists votes_of_a_person on votes (task, person, id);
create index if not exists votes_of_an_item on votes (item, person);
"""
_UNSEEN = "not exists (select 1 from votes where item = items.id and person = ? and not undone)"


@dataclass(frozen=True, slots=True)
class Item:
    """A prompt and its responses, in the order in which they are shown to one labeller."""

    id: int
    prompt: Any
    """A string or a list of messages."""
    answers: list[dict[str, Any]]
    """Each response has ``text``, and may have ``model`` and ``finished``."""
    order: list[int]
    """The stored index of each shown response."""
    is_repeat: bool
    """Whether this labeller has already labelled the comparison."""


class Labels:
    """The label database of all tasks. It is safe to use from several threads and processes."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._folder = path.parent
        import_images((file.name for file in path.parent.glob(f"{EXPORT_FOLDER}/[!.]*")), path.parent)
        self._lock = threading.RLock()
        self._connection = sqlite3.connect(path, timeout=30, isolation_level=None, check_same_thread=False)
        # Without a write-ahead log, a copy of the one file contains every label.
        self._connection.executescript(f"pragma journal_mode = delete; pragma synchronous = full; {_TABLES}")

    def close(self) -> None:
        with self._lock:
            self._connection.close()

    def serialize(self) -> bytes:
        """Return a consistent copy of the database file, even while labels are being added."""
        with self._transaction():
            return self._connection.serialize()

    # --- tasks and comparisons ---

    def tasks(self, person: str = "") -> list[dict[str, Any]]:
        """List the tasks with their numbers of comparisons, labels and labellers. ``done`` counts those of
        ``person``.
        """
        rows = self._query("select name, guidelines from tasks order by created")
        return [
            {"name": name, "guidelines": guidelines, **self._count_labels(name, person)} for name, guidelines in rows
        ]

    def begin(self, name: str, guidelines: str | None = None) -> None:
        """Create a task, or update its guidelines. Raises ConfigError if the name is not usable as a file name."""
        self._check_name(name)
        self._query(
            "insert into tasks values (?, ?, ?) on conflict (name) do update set guidelines = coalesce(?, guidelines)",
            name, guidelines or "", time.time(), guidelines,
        )  # fmt: skip

    def _check_name(self, name: str, owner: str | None = None) -> None:
        """``owner`` is the task that takes the name, if it is not the task of that name."""
        if not re.fullmatch(r"[\w-][\w.-]{0,79}", name):
            raise ConfigError(
                f"invalid task name {name!r}", hint="use up to 80 letters, digits, hyphens and underscores"
            )
        if self.read_note(name, "is_deleted", False):
            raise ConfigError(
                f"{name} is a deleted task, whose labels are kept", hint="restore it, or use another name"
            )
        if (task := self.find_present_name(name)) not in (None, owner or name):
            meaning = "another task" if task == name else f"the former name of {task}, which its runs still use"
            raise ConfigError(f"{name} is {meaning}", hint="use another name")

    def find_present_name(self, name: str) -> str | None:
        """Return the name of the task that has or had ``name``, or None if there is none."""
        rows = self._query(
            "select name from tasks where name = ? union select task from former_names where name = ?", name, name
        )
        return rows[0][0] if rows else None

    def rename(self, task: str, name: str) -> None:
        """Rename a task. Its former name keeps working as a data source, so that its runs can still be resumed."""
        with self._transaction():
            self._require_task(task)
            self._check_name(name, task)
            self._query("insert into former_names values (?, ?)", task, task)
            self._query("delete from former_names where name = ?", name)
            self._query("update tasks set name = ? where name = ?", name, task)
            for table in ("items", "votes", "disputes", "notes", "former_names"):
                self._query(f"update {table} set task = ? where task = ?", name, task)

    def _require_task(self, task: str) -> None:
        if self.find_present_name(task) != task:
            raise ConfigError(f"there is no task named {task!r}", hint="choose one on the Label page")

    def read_note(self, task: str, key: str, default: Any) -> Any:
        """Return what the studio has noted about a task, such as its unfinished job or that it is deleted."""
        rows = self._query("select value from notes where task = ? and key = ?", task, key)
        return json.loads(rows[0][0]) if rows else default

    def write_note(self, task: str, key: str, value: Any) -> None:
        self._require_task(task)
        self._query("insert or replace into notes values (?, ?, ?)", task, key, _to_json(value))

    def add(self, task: str, rows: Iterable[tuple[Any, Sequence[Mapping[str, Any]]]]) -> tuple[int, int]:
        """Add prompts with two to four responses each, and return the numbers of added and ignored rows.

        A row is ignored if the task already contains it or if it lacks two different responses.
        """
        num_added = num_ignored = 0
        with self._transaction():
            for prompt, answers in rows:
                responses = [dict(response) for response in answers][:MAX_RESPONSES]
                if len({response["text"] for response in responses}) < 2:
                    num_ignored += 1
                    continue
                export_images(list_digests(_to_json(prompt)), self._folder)
                added = self._connection.execute(
                    "insert or ignore into items (task, prompt, answers, digest) values (?, ?, ?, ?)",
                    (task, _to_json(prompt), _to_json(responses), _hash_item(prompt, responses)),
                ).rowcount
                num_added = num_added + added
                num_ignored = num_ignored + 1 - added
        return num_added, num_ignored

    def find(self, task: str, prompt: Any, texts: Sequence[str]) -> tuple[int, list[int]]:
        """Return the ID of the comparison with exactly these responses, and the stored index of each response."""
        digest = _hash_item(prompt, [{"text": text} for text in texts])
        rows = self._query("select id, answers from items where task = ? and digest = ?", task, digest)
        if not rows:
            raise ConfigError("the two responses are identical, so neither can be preferred")
        stored = [answer["text"] for answer in json.loads(rows[0][1])]
        return int(rows[0][0]), [stored.index(text) for text in texts]

    def items(self, task: str) -> Iterator[tuple[int, Any, list[dict[str, Any]]]]:
        for item_id, prompt, answers in self._query(
            "select id, prompt, answers from items where task = ? order by id", task
        ):
            yield item_id, json.loads(prompt), json.loads(answers)

    def put_first(self, task: str, disputes: Mapping[int, float]) -> None:
        """Show the comparisons in ``disputes`` first, by descending value. All others follow in random order."""
        with self._transaction():
            self._connection.execute("delete from disputes where task = ?", (task,))
            rows = ((item, task, nats) for item, nats in disputes.items())
            self._connection.executemany("insert into disputes values (?, ?, ?)", rows)

    # --- labelling ---

    def next(self, task: str, person: str, draw: random.Random) -> Item | None:
        """Return the next comparison for a labeller, or None if there are no more.

        This is the most disputed unlabelled comparison, or a random one. Occasionally it is a repetition.
        """
        if (row := self._pick_disputed(task, person) or self._pick_unseen(task, person, draw)) is None:
            return None
        repeat = self._pick_repeat(task, person, draw) if draw.random() < REPEAT_PROBABILITY else None
        item_id, prompt, stored = repeat or row
        answers = json.loads(stored)
        order = draw.sample(range(len(answers)), len(answers))
        return Item(item_id, json.loads(prompt), [answers[i] for i in order], order, repeat is not None)

    def _pick_disputed(self, task: str, person: str) -> tuple[Any, ...] | None:
        rows = self._query(
            f"""select items.id, prompt, answers from disputes join items on items.id = item
            where disputes.task = ? and {_UNSEEN} order by nats desc limit 1""",
            task, person,
        )  # fmt: skip
        return rows[0] if rows else None

    def _pick_unseen(self, task: str, person: str, rng: random.Random) -> tuple[Any, ...] | None:
        bounds = (f"(select {end}(id) from items where task = ?)" for end in ("min", "max"))  # Two index lookups.
        first, last = self._query(f"select {', '.join(bounds)}", task, task)[0]
        start = rng.randint(first, last) if first is not None else 0
        for side in (">=", "<"):
            rows = self._query(
                f"""select id, prompt, answers from items where task = ? and id {side} ? and {_UNSEEN}
                order by id limit 1""",
                task, start, person,
            )  # fmt: skip
            if rows:
                return rows[0]
        return None

    def _pick_repeat(self, task: str, person: str, rng: random.Random) -> tuple[Any, ...] | None:
        """Pick a comparison that the person has labelled exactly once, at least `MIN_REPEAT_DISTANCE` labels ago."""
        latest = self._query(
            "select item, choice from votes where task = ? and person = ? and not undone order by id desc limit ?",
            task, person, REPEAT_WINDOW,
        )  # fmt: skip
        counts = Counter(item for item, _ in latest)
        candidates = [item for item, choice in latest[MIN_REPEAT_DISTANCE:] if counts[item] == 1 and choice != SKIP]
        return (
            self._query("select id, prompt, answers from items where id = ?", rng.choice(candidates))[0]
            if candidates
            else None
        )

    def vote(
        self,
        item: int,
        person: str,
        choice: int | str,
        order: Sequence[int],
        *,
        edited: str | None = None,
        reason: str | None = None,
        seconds: float | None = None,
        replace: bool = False,
    ) -> int:
        """Store a label and return its ID. Raises ConfigError if the choice is not possible for this comparison.

        ``choice`` is the index of the best response in the shown ``order``, or "tie", "bad" or "skip". ``edited`` is
        a better response that the labeller wrote. ``replace`` withdraws the person's earlier labels of the
        comparison, so that a correction does not count as an inconsistent repetition.
        """
        rows = self._query("select task, answers from items where id = ?", item)
        if not rows:
            raise ConfigError(f"there is no comparison with the ID {item}", hint="reload the page")
        num_responses = len(json.loads(rows[0][1]))
        if sorted(order) != list(range(num_responses)):
            raise ConfigError(f"the order {list(order)} is not a permutation of {num_responses} responses")
        is_index = isinstance(choice, int) and not isinstance(choice, bool) and 0 <= choice < num_responses
        if not is_index and choice not in OTHER_CHOICES:
            raise ConfigError(
                f"invalid choice {choice!r}", hint=f"use the index of a response or one of {', '.join(OTHER_CHOICES)}"
            )
        stored_choice = str(order[choice]) if isinstance(choice, int) else choice
        with self._transaction():
            cursor = self._connection.execute(
                "insert into votes (item, task, person, choice, shown, edited, reason, seconds, created) "
                "values (?, ?, ?, ?, ?, ?, ?, ?, ?)",
                (item, rows[0][0], person, stored_choice, _to_json(list(order)), edited, reason, seconds, time.time()),
            )
            if replace:
                self._query(
                    "update votes set undone = ? where item = ? and person = ? and id < ? and not undone",
                    cursor.lastrowid, item, person, cursor.lastrowid,
                )  # fmt: skip
            return int(cursor.lastrowid or 0)

    def undo(self, task: str, person: str) -> int | None:
        """Withdraw the person's last label. Return the ID of its comparison, or None if there is no label."""
        query = "select id, item from votes where task = ? and person = ? and not undone order by id desc limit 1"
        with self._transaction():
            if not (rows := self._query(query, task, person)):
                return None
            vote_id, item = rows[0]
            undo_id = self._connection.execute(
                "insert into votes (item, task, person, choice, shown, created, undone) values (?, ?, ?, ?, ?, ?, 1)",
                (item, task, person, UNDO, "[]", time.time()),
            ).lastrowid
            self._query("update votes set undone = ? where id = ?", undo_id, vote_id)
        return int(item)

    # --- results ---

    def list_history(
        self, task: str, person: str, *, only_skipped: bool = False, offset: int = 0
    ) -> tuple[int, list[dict[str, Any]]]:
        """Return the number of comparisons that a person has labelled or skipped, and one page of them, newest first.

        Responses are in the order in which they were shown, and an integer ``choice`` is an index into that order.
        """
        source = """from votes join items on items.id = item where (? or choice = 'skip') and votes.id in (
            select max(id) from votes where task = ? and person = ? and not undone group by item)"""
        parameters = (not only_skipped, task, person)
        rows = self._query(
            f"""select item, prompt, answers, shown, choice, edited, reason, votes.created {source}
            order by votes.id desc limit ? offset ?""",
            *parameters, PAGE_SIZE, offset,
        )  # fmt: skip
        page: list[dict[str, Any]] = []
        for item, prompt, stored, shown, choice, edited, reason, created in rows:
            responses = json.loads(stored)
            order = json.loads(shown)
            page.append(
                {
                    "id": item,
                    "prompt": json.loads(prompt),
                    "answers": [responses[index] for index in order],
                    "order": order,
                    "choice": choice if choice in OTHER_CHOICES else order.index(int(choice)),
                    "edited": edited,
                    "reason": reason,
                    "created": created,
                }
            )
        return self._query(f"select count(*) {source}", *parameters)[0][0], page

    def votes(self, task: str) -> list[dict[str, Any]]:
        """Return the votes that have not been withdrawn, oldest first."""
        with self._lock:
            return list(read_votes(self._connection, task))

    def _count_labels(self, task: str, person: str) -> dict[str, int]:
        items = self._query("select count(*) from items where task = ?", task)[0][0]
        labels, people = self._query(
            "select count(*), count(distinct person) from votes where task = ? and not undone and choice <> 'skip'",
            task,
        )[0]
        query = "select count(distinct item) from votes where task = ? and person = ? and not undone"
        done = self._query(query, task, person)[0][0]
        return {"items": items, "labels": labels, "people": people, "done": done}

    def _query(self, sql: str, *values: Any) -> list[tuple[Any, ...]]:
        with self._lock:
            return self._connection.execute(sql, values).fetchall()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Commit all writes in the block together, or roll them back on an error."""
        with self._lock:
            self._connection.execute("begin immediate")
            try:
                yield
                self._connection.execute("commit")
            except BaseException:
                self._connection.execute("rollback")
                raise


def _to_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _hash_item(prompt: Any, answers: Sequence[Mapping[str, Any]]) -> str:
    """Hash a comparison, ignoring the order of its responses."""
    texts = _to_json([prompt, sorted(answer["text"] for answer in answers)])
    return hashlib.sha256(texts.encode("utf-8", "surrogatepass")).hexdigest()

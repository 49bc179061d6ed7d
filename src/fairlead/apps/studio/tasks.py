"""Stores labelling tasks in SQLite, with everything that they need: comparisons, prompts and images."""

from __future__ import annotations

import hashlib
import json
import sqlite3
import threading
import time
import weakref
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from fairlead.apps.studio.names import check_file_name
from fairlead.apps.studio.progress import Progress
from fairlead.data.sources.labels import Comparisons, import_stored_images, read_comparisons, read_note
from fairlead.errors import ConfigError, DataError
from fairlead.images.markers import list_digests
from fairlead.images.store import EXPORT_FOLDER, export_images

MAX_RESPONSES = 9
"""The maximum number of responses in one comparison. Each has a key from 1 to 9."""
IDENTICAL = "the responses are identical"
DUPLICATE = "the task already has this comparison"
TOO_MANY = f"there are more than {MAX_RESPONSES} responses"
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
create table if not exists prompts (task text not null, prompt text not null, unique (task, prompt));
create table if not exists images (digest text primary key, content blob not null);
create table if not exists drafts (
    task text not null, person text not null, item integer not null, slot integer not null, shown text not null,
    edited text, reason text, unique (task, person, item, slot)
);
create table if not exists receipts (token text primary key, vote integer not null);
create index if not exists disputes_of_a_task on disputes (task, nats);
create index if not exists items_of_a_task on items (task, id);
create index if not exists votes_of_a_person on votes (task, person, id);
create index if not exists votes_of_an_item on votes (item, person);
"""
_ADDED_VOTE_COLUMNS = {"kind": "text", "reverses": "integer"}


class Tasks:
    """The tasks in a label database. It is safe to use from several threads and processes."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._folder = path.parent
        self._lock = threading.RLock()
        self._progress: dict[str, Progress] = {}
        self._connection = sqlite3.connect(path, timeout=30, isolation_level=None, check_same_thread=False)
        try:
            self._upgrade()
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorname.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
                self._connection.close()
                hint = "if it is a backup, copy or download it again; to begin without labels, move it elsewhere"
                raise DataError(f"{path} is incomplete or damaged: {error}", hint) from error
            if not error.sqlite_errorname.startswith("SQLITE_READONLY"):
                raise
            # An earlier release's database on a read-only disk is read through a copy, which refuses writes too.
            with closing(self._connection) as original:
                self._connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
                original.backup(self._connection)
            self._upgrade()
            self._query("pragma query_only = true")
        weakref.finalize(self, self._connection.close)

        digests = [digest for (digest,) in self._query("select digest from images")]
        import_stored_images(self._connection, digests, self._folder)
        export_images(digests, self._folder)  # The exported files refer to this folder.

    def _upgrade(self) -> None:
        """Add the tables and columns that the database lacks. No stored row changes."""
        # Without a write-ahead log, a copy of the one file contains every label.
        self._connection.executescript(f"pragma journal_mode = delete; pragma synchronous = full; {_TABLES}")
        with self.transaction():
            present = {column[1] for column in self._query("pragma table_info(votes)")}
            for name, kind in _ADDED_VOTE_COLUMNS.items():
                if name not in present:
                    self._query(f"alter table votes add column {name} {kind}")
            self._store_images(file.name for file in self._folder.glob(f"{EXPORT_FOLDER}/[!.]*"))

    def close(self) -> None:
        with self._lock:
            self._connection.close()

    def serialize(self) -> bytes:
        """Return a consistent copy of the database file, even while labels are being added."""
        with self._lock:
            return self._connection.serialize()

    # --- tasks ---

    def read_guidelines(self) -> dict[str, str]:
        """Return the guidelines of every task by its name, the oldest task first."""
        return dict(self._query("select name, guidelines from tasks order by created"))

    def create(self, name: str, guidelines: str = "") -> None:
        """Create a task. Raises ConfigError if the name is invalid or taken."""
        with self.transaction():
            self.check_new_name(name)
            self._query("insert into tasks values (?, ?, ?)", name, guidelines, time.time())

    def write_guidelines(self, task: str, guidelines: str) -> None:
        self._query("update tasks set guidelines = ? where name = ?", guidelines, self.find_task(task))

    def check_new_name(self, name: str, owner: str | None = None) -> None:
        """Raise ConfigError unless the name is free, or has only been used by the task ``owner``."""
        check_file_name(name, "task")
        for used, task in self._query("select name, name from tasks union select name, task from former_names"):
            if used.casefold() != name.casefold() or task == owner:  # Their exports would be one file on some systems.
                continue
            if self.read_note(task, "is_deleted", False):
                hint = "restore it, or use another name"
                raise ConfigError(f"{used} is a deleted task, whose labels are kept", hint)
            if used != task:
                raise ConfigError(f"{used} is the former name of {task}, which its runs still use", "use another name")
            raise ConfigError(f"{used} is another task", hint="use another name, or open that task to add comparisons")

    def find_present_name(self, name: str) -> str | None:
        """Return the name of the task that has or had ``name``, or None if there is none."""
        rows = self._query(
            "select name from tasks where name = ? union select task from former_names where name = ?", name, name
        )
        return rows[0][0] if rows else None

    def find_task(self, name: str, *, may_be_deleted: bool = False) -> str:
        """Return the present name of a task. Raises ConfigError if it does not exist."""
        if (task := self.find_present_name(name)) is None:
            raise ConfigError(f"there is no task named {name!r}", hint="choose one on the Label page")
        if not may_be_deleted and self.read_note(task, "is_deleted", False):
            raise ConfigError(f"the task {task} has been deleted", hint="choose another one on the Label page")
        return task

    def rename(self, task: str, name: str) -> None:
        """Rename a task. Its former name keeps working, so that its runs can be resumed and open pages continue."""
        with self.transaction():
            task = self.find_task(task)
            self.check_new_name(name, task)
            self._query("insert into former_names values (?, ?)", task, task)
            self._query("delete from former_names where name = ?", name)
            self._query("update tasks set name = ? where name = ?", name, task)
            for table in ("items", "votes", "disputes", "notes", "former_names", "prompts", "drafts"):
                self._query(f"update {table} set task = ? where task = ?", name, task)

    def read_note(self, task: str, key: str, default: Any) -> Any:
        """Return what the studio has noted about a task, such as its unfinished job or that it is deleted."""
        with self._lock:
            return read_note(self._connection, task, key, default)

    def write_note(self, task: str, key: str, value: Any) -> None:
        task = self.find_task(task, may_be_deleted=True)
        self._query("insert or replace into notes values (?, ?, ?)", task, key, to_json(value))

    # --- comparisons and prompts ---

    def add(self, task: str, rows: Iterable[tuple[Any, Sequence[Mapping[str, Any]]]]) -> tuple[int, Counter[str]]:
        """Add prompts with their responses. Return the number of new comparisons, and the other rows by reason."""
        num_added = 0
        left_out = Counter[str]()
        with self.transaction():
            for prompt, answers in rows:
                by_text: dict[str, dict[str, Any]] = {}
                for response in answers:
                    by_text.setdefault(response["text"], dict(response))
                if not 2 <= len(by_text) <= MAX_RESPONSES:
                    left_out[IDENTICAL if len(by_text) < 2 else TOO_MANY] += 1
                    continue

                is_new = self._connection.execute(
                    "insert or ignore into items (task, prompt, answers, digest) values (?, ?, ?, ?)",
                    (task, to_json(prompt), to_json([*by_text.values()]), _hash_item(prompt, by_text)),
                ).rowcount
                num_added += is_new
                left_out[DUPLICATE] += not is_new
                self._store_images(list_digests(to_json(prompt)))
        return num_added, +left_out

    def find(self, task: str, prompt: Any, texts: Sequence[str]) -> tuple[int, list[int]]:
        """Return the ID of the comparison with exactly these responses, and the stored index of each response."""
        digest = _hash_item(prompt, texts)
        rows = self._query("select id, answers from items where task = ? and digest = ?", task, digest)
        if not rows:
            raise ConfigError("the two responses are identical, so neither can be preferred")
        stored = [answer["text"] for answer in json.loads(rows[0][1])]
        return int(rows[0][0]), [stored.index(text) for text in texts]

    def read_comparisons(self, task: str) -> Comparisons:
        with self._lock:
            return read_comparisons(self._connection, task)

    def _read_progress(self, task: str) -> Progress:
        """Return the present state of a task. Hold the lock while you use it."""
        progress = self._progress.pop(task, None) or Progress(self._connection, task)
        progress.update(self.read_note(task, "ordering", None))
        self._progress[task] = progress  # One whose update has failed is not kept.
        return progress

    def put_first(self, task: str, disputes: Mapping[int, float]) -> None:
        """Show the comparisons in ``disputes`` first, by descending value. All others follow in random order."""
        with self.transaction():
            self._connection.execute("delete from disputes where task = ?", (task,))
            rows = ((item, task, nats) for item, nats in disputes.items())
            self._connection.executemany("insert into disputes values (?, ?, ?)", rows)
            self.write_note(task, "ordering", self.read_note(task, "ordering", 0) + 1)

    def add_prompts(self, task: str, prompts: Iterable[Any]) -> None:
        """Keep prompts for the task's rounds."""
        with self.transaction():
            for prompt in map(to_json, prompts):
                self._query("insert or ignore into prompts values (?, ?)", task, prompt)
                self._store_images(list_digests(prompt))

    def read_prompts(self, task: str) -> list[Any]:
        rows = self._query("select prompt from prompts where task = ? order by rowid", task)
        return [json.loads(prompt) for (prompt,) in rows]

    def _store_images(self, digests: Iterable[str]) -> None:
        for digest in digests:
            if self._query("select 1 from images where digest = ?", digest):
                continue
            export_images([digest], self._folder)
            if (file := self._folder / EXPORT_FOLDER / digest).is_file():
                self._query("insert into images values (?, ?)", digest, file.read_bytes())

    # --- the connection ---

    def _query(self, sql: str, *values: Any) -> list[tuple[Any, ...]]:
        with self._lock:
            return self._connection.execute(sql, values).fetchall()

    @contextmanager
    def transaction(self, *, is_trial: bool = False) -> Iterator[None]:
        """Commit all writes in the block together. They are rolled back after an error, and always in a trial."""
        with self._lock:
            if self._connection.in_transaction:  # The enclosing block decides.
                yield
                return

            self._connection.execute("begin immediate")
            num_changes = self._connection.total_changes
            is_committed = False
            try:
                yield
                if not is_trial:
                    self._connection.execute("commit")
                    is_committed = True
            finally:
                if not is_committed:
                    self._connection.rollback()
                    if self._connection.total_changes != num_changes:  # It may have read rows that are gone now.
                        self._progress.clear()


def to_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _hash_item(prompt: Any, texts: Iterable[str]) -> str:
    """Hash a comparison, ignoring the order of its responses."""
    return hashlib.sha256(to_json([prompt, sorted(texts)]).encode("utf-8", "surrogatepass")).hexdigest()

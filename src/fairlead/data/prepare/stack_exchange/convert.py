"""Converts a dump in one process. A temporary database joins and sorts the posts, so they need not fit in memory."""

from __future__ import annotations

import json
import shutil
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import asdict
from itertools import chain, groupby
from pathlib import Path
from typing import Any

from scipy.cluster.hierarchy import DisjointSet

from fairlead.data.sources import Counts, Dropped
from fairlead.data.splitting.splits import assign_split, keyed_hash
from fairlead.errors import DataError

from .dump import Site, find_sites
from .options import StackExchangeOptions
from .outputs import NamedRows, build_rows, write_outputs
from .posts import BY_DATE, Post, build_question, drop_question, parse_integer, parse_post
from .questions import Answer, Question
from .rows import Attributes, read_table

_DUPLICATE_LINK = "3"
_REPORT_EVERY = 100_000
_TABLES = f"""
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    CREATE TABLE posts (site, {", ".join(Post._fields)});
    CREATE INDEX threads ON posts (site, question, is_answer, id);
    CREATE TABLE questions (prompt_hash PRIMARY KEY, site, id, question);
"""

Place = tuple[int, int]
"""The number of a site, and the id of a question."""


def convert_dump(
    files: Sequence[Path], folder: Path, options: StackExchangeOptions, seed: int, say: Callable[[str], None]
) -> dict[str, Any]:
    """Convert a dump as described in the package's `write`."""
    work = folder / ".work"
    work.mkdir(parents=True, exist_ok=True)
    sites = find_sites(files, work / "unpacked", say)

    # An interrupted call leaves its unpacked archives, which are complete, and a database, which is not.
    file = work / "posts.sqlite"
    file.unlink(missing_ok=True)
    try:
        with closing(sqlite3.connect(file)) as database:
            database.executescript(_TABLES)
            counts = _Conversion(database, sites, options, seed, say).write(folder)
    except sqlite3.OperationalError as error:
        hint = "the conversion needs free disk space for about twice the size of Posts.xml"
        raise DataError(f"{file} cannot be written: {error}", hint) from error
    shutil.rmtree(work)
    return counts


class _Conversion:
    def __init__(
        self,
        database: sqlite3.Connection,
        sites: Sequence[Site],
        options: StackExchangeOptions,
        seed: int,
        say: Callable[[str], None],
    ) -> None:
        self._database = database
        self._sites = sites
        self._options = options
        self._seed = seed
        self._say = say
        self._duplicates = DisjointSet()
        self._counts = Counts()
        self._pairs = Counts()
        self._splits = Counter[str]()
        self._scores = Counter[int]()
        self._merged = Counter[str]()
        self._num_moved = 0

    def write(self, folder: Path) -> dict[str, Any]:
        for number, site in enumerate(self._sites):
            self._store_posts(number, site.posts)
            self._join_linked_questions(number, site.links)
        self._store_questions()
        write_outputs(folder, chain(self._list_rows(), self._list_authors()))

        return self._counts.as_dict() | {
            "splits": dict(sorted(self._splits.items())),
            "pairs": self._pairs.as_dict(),
            "scores": {str(score): number for score, number in sorted(self._scores.items())},
            "equal_rows_merged": dict(sorted((+self._merged).items())),
            "moved_to_the_split_of_a_duplicate": self._num_moved,
        }

    def _store_posts(self, site: int, table: Path) -> None:
        insert = f"INSERT INTO posts VALUES (?{', ?' * len(Post._fields)})"
        for attributes in read_table(table, "posts", self._counts, self._options.on_error):
            post = parse_post(attributes)
            if isinstance(post, Dropped):
                self._counts.dropped[post.reason] += 1
            else:
                self._database.execute(insert, (site, *post))

    def _join_linked_questions(self, site: int, table: Path | None) -> None:
        for link in self._read_other_table(table, "postlinks"):
            if link.get("LinkTypeId") != _DUPLICATE_LINK:
                continue
            try:
                self._join((site, parse_integer(link["PostId"])), (site, parse_integer(link["RelatedPostId"])))
            except (KeyError, ValueError):
                self._counts.notes["link without posts"] += 1

    def _join(self, one: Place, other: Place) -> None:
        self._duplicates.add(one)
        self._duplicates.add(other)
        self._duplicates.merge(one, other)

    def _store_questions(self) -> None:
        """Convert each thread to Markdown. Of the questions with one prompt, the first by site and id is kept."""
        rows = self._database.execute("SELECT * FROM posts ORDER BY site, question, is_answer, id, rowid")
        for number, (place, thread) in enumerate(groupby(rows, key=lambda row: row[:2]), start=1):
            if number % _REPORT_EVERY == 0:
                self._say(f"converted {number:,} questions")
            posts = [Post(*row[1:]) for row in thread]
            question = build_question(self._sites[place[0]].name, posts, self._counts, self._options)
            if question is None:
                continue

            key = hex(keyed_hash(0, "prompt", question.prompt))  # SQLite has no unsigned integers.
            first = self._database.execute("SELECT site, id FROM questions WHERE prompt_hash = ?", (key,)).fetchone()
            if first is None:
                values = (key, *place, json.dumps(asdict(question)))
                self._database.execute("INSERT INTO questions VALUES (?, ?, ?, ?)", values)
            else:
                drop_question("duplicate question", len(question.answers), self._counts)
                self._join(first, place)  # The duplicates of the repetition belong with the original.

    def _list_rows(self) -> Iterator[NamedRows]:
        """Duplicates of each other take the split of the first of them, so that none is both trained on and tested."""
        splits_of_groups: dict[Any, str] = {}
        for site, id, stored in self._database.execute("SELECT site, id, question FROM questions ORDER BY rowid"):
            fields = json.loads(stored)
            question = Question(**fields | {"answers": tuple(Answer(**answer) for answer in fields["answers"])})

            split = own_split = assign_split(question.prompt, self._options.shares, self._seed)
            if (site, id) in self._duplicates:
                split = splits_of_groups.setdefault(self._duplicates[site, id], own_split)
            self._num_moved += split != own_split

            self._count_kept(question, split)
            yield from build_rows(question, split, self._options, self._seed, self._pairs, self._merged)

    def _count_kept(self, question: Question, split: str) -> None:
        posts = (question, *question.answers)
        self._counts.kept += len(posts)
        self._counts.notes["licence by date"] += sum(BY_DATE in (post.licence or "") for post in posts)
        self._counts.notes["author unknown"] += sum(post.author is None for post in posts)
        self._splits[split] += 1
        self._scores.update(answer.score for answer in question.answers)

    def _list_authors(self) -> Iterator[NamedRows]:
        """The licence requires the authors' names."""
        for site in self._sites:
            for user in self._read_other_table(site.users, "users"):
                if user.get("Id") and user.get("DisplayName"):
                    yield "authors", [{"site": site.name, "author": f"user {user['Id']}", "name": user["DisplayName"]}]

    def _read_other_table(self, table: Path | None, root: str) -> Iterator[Attributes]:
        """Its rows are not posts, so only its notes are counted."""
        if table is not None:
            yield from read_table(table, root, Counts(notes=self._counts.notes), self._options.on_error)

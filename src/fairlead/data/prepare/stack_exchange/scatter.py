"""The first pass, which partitions the posts in one byte range of a dump by a hash of their question id."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy
import pyarrow

from fairlead.data.sources import Counts, Dropped, atomic_write

from .dump import ByteRange
from .options import StackExchangeOptions
from .rows import read_table

POSTS = pyarrow.schema(
    [
        ("question", pyarrow.int64()),
        ("is_answer", pyarrow.bool_()),
        ("id", pyarrow.int64()),
        ("votes", pyarrow.int64()),
        ("accepted", pyarrow.int64()),
        ("title", pyarrow.string()),
        ("body", pyarrow.string()),
        ("tags", pyarrow.string()),
        ("author", pyarrow.string()),
        ("licence", pyarrow.string()),
    ]
)
COMPRESSED = pyarrow.ipc.IpcWriteOptions(compression="zstd")
BY_DATE = "(by date)"
"""Marks a licence that was inferred from the date of a post."""
_QUESTION = "1"
_ANSWER = "2"
_DUPLICATE = "3"
_COMMUNITY = "-1"
_LONGEST_ID = 9
"""Since July 2025, dumps contain two fabricated posts per site, with ids from 1000000001 that no real post has yet:
https://meta.stackexchange.com/questions/412018"""
_CHUNK = 4096
_IDS = 2**40

Post = tuple[int, bool, int, int, int, str, str, str, str | None, str | None]


def scatter(target: Path, stretch: ByteRange, site: int, parts: int, options: StackExchangeOptions) -> dict[str, Any]:
    """Write a range's posts to ``TARGET.arrow``, with partition ``i`` in record batch ``i``, and return the counts."""
    counts = Counts()
    tables: list[pyarrow.Table] = []
    buffer: list[Post] = []

    def flush() -> None:
        columns = zip(*buffer, strict=True) if buffer else [[] for _ in POSTS]
        arrays = [pyarrow.array(column, field.type) for column, field in zip(columns, POSTS, strict=True)]
        tables.append(pyarrow.Table.from_arrays(arrays, schema=POSTS))
        buffer.clear()

    for attributes in read_table(stretch, "posts", counts, options.on_error):
        post = _parse_post(attributes)
        if isinstance(post, Dropped):
            counts.dropped[post.reason] += 1
            continue
        buffer.append(post)
        if len(buffer) == _CHUNK:
            flush()
    flush()
    posts = pyarrow.concat_tables(tables)
    tables.clear()
    part = assign_partitions(posts["question"].to_numpy(), site, parts)
    order = numpy.argsort(part, kind="stable")
    ends = numpy.cumsum(numpy.bincount(part, minlength=parts))
    posts = posts.take(order).combine_chunks()
    with (
        atomic_write(target.with_suffix(".arrow")) as sink,
        pyarrow.ipc.new_file(sink, POSTS, options=COMPRESSED) as writer,
    ):
        for start, end in zip([0, *ends[:-1].tolist()], ends.tolist(), strict=True):
            (batch,) = posts.slice(start, end - start).to_batches() or [_EMPTY]
            writer.write_batch(batch)
    return {"posts": posts.num_rows, "counts": counts.as_dict()}


_EMPTY = pyarrow.RecordBatch.from_pylist([], schema=POSTS)


def assign_partitions(question: numpy.ndarray, site: int, parts: int) -> numpy.ndarray:
    """Assign question ids uniformly to partitions with the SplitMix64 finaliser. Answers follow their question."""
    with numpy.errstate(over="ignore"):
        bits = question.astype(numpy.uint64) + numpy.uint64(site) * numpy.uint64(0x9E3779B97F4A7C15)
        bits = (bits ^ (bits >> numpy.uint64(30))) * numpy.uint64(0xBF58476D1CE4E5B9)
        bits = (bits ^ (bits >> numpy.uint64(27))) * numpy.uint64(0x94D049BB133111EB)
    return ((bits ^ (bits >> numpy.uint64(31))) % numpy.uint64(parts)).astype(numpy.int64)


def _parse_post(attributes: Mapping[str, str]) -> Post | Dropped:
    """Return the fields of a post, or the reason for dropping it."""
    kind = attributes.get("PostTypeId")
    if kind not in (_QUESTION, _ANSWER):
        return Dropped("neither question nor answer")
    if attributes.get("OwnerUserId") == _COMMUNITY and len(attributes.get("Id", "")) > _LONGEST_ID:
        return Dropped("made up by the publisher")
    try:
        id, votes = _parse_integer(attributes["Id"]), _parse_integer(attributes["Score"])
        question = _parse_integer(attributes["ParentId"]) if kind == _ANSWER else id
        accepted = _parse_integer(attributes.get("AcceptedAnswerId", "-1"))
    except (KeyError, ValueError):
        return Dropped("post without id, score or parent")
    return (
        question,
        kind == _ANSWER,
        id,
        votes,
        accepted,
        attributes.get("Title", "").strip(),
        attributes.get("Body", ""),
        attributes.get("Tags", ""),
        read_author(attributes),
        read_licence(attributes),
    )


def _parse_integer(value: str) -> int:
    number = int(value)
    if not -_IDS < number < _IDS:
        raise ValueError
    return number


def make_global_id(site: int, id: int) -> int:
    """Return a global id for a post, which sorts by site and then by post id."""
    return site * _IDS + id


def read_author(attributes: Mapping[str, str]) -> str | None:
    """Return the author of a post, or None if the dump has none.

    The result is ``user 7`` for the profile at https://SITE/users/7, or the display name of a deleted user.
    """
    if user := attributes.get("OwnerUserId"):
        return f"user {user}"
    return attributes.get("OwnerDisplayName")


def read_licence(attributes: Mapping[str, str]) -> str | None:
    """Return the licence of a post. Dumps before 2020 state none, so it is inferred from the date and marked as
    such.

    The dates are from https://meta.stackexchange.com/questions/347758. A later edit puts the text under the newer
    version, but edits are ignored because a dump does not distinguish text edits from tag edits.
    """
    if stated := attributes.get("ContentLicense"):
        return stated
    date = attributes.get("CreationDate", "")
    if not re.match(r"\d{4}-\d\d-\d\d", date):
        return None
    if date < "2011-04-08":
        version = "2.5"
    elif date < "2018-05-02":
        version = "3.0"
    else:
        version = "4.0"
    return f"CC BY-SA {version} {BY_DATE}"


def find_duplicates(target: Path, stretch: ByteRange, site: int, options: StackExchangeOptions) -> dict[str, Any]:
    """Write to ``TARGET.npy`` the global ids of question pairs in which one was closed as a duplicate of the other."""
    counts = Counts()
    pairs: list[tuple[int, int]] = []
    for attributes in read_table(stretch, "postlinks", counts, options.on_error):
        if attributes.get("LinkTypeId") != _DUPLICATE:
            continue
        try:
            one, other = _parse_integer(attributes["PostId"]), _parse_integer(attributes["RelatedPostId"])
            pairs.append((make_global_id(site, one), make_global_id(site, other)))
        except (KeyError, ValueError):
            counts.notes["link without posts"] += 1
    with atomic_write(target.with_suffix(".npy")) as sink:
        numpy.save(sink, numpy.array(pairs, dtype=numpy.int64).reshape(-1, 2))
    return {"links": counts.read, "duplicates": len(pairs), "counts": Counts(notes=counts.notes).as_dict()}

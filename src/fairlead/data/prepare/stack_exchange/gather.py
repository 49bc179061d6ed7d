"""The second pass, which groups the posts of one partition into questions and answers, converted to Markdown."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy
import pyarrow

from fairlead.data.prepare.stack_exchange.html import html_to_markdown
from fairlead.data.sources import Counts, atomic_write
from fairlead.data.splits import assign_split, keyed_hash

from .options import StackExchangeOptions
from .questions import Answer, Question, answer_score
from .scatter import COMPRESSED, make_global_id

_STRING = pyarrow.string()
_ANSWER = pyarrow.struct(
    [
        ("id", pyarrow.int64()),
        ("text", _STRING),
        ("score", pyarrow.int64()),
        ("is_accepted", pyarrow.bool_()),
        ("licence", _STRING),
        ("author", _STRING),
    ]
)
QUESTIONS = pyarrow.schema(
    [
        ("site", _STRING),
        ("id", pyarrow.int64()),
        ("prompt", _STRING),
        ("answers", pyarrow.list_(_ANSWER)),
        ("licence", _STRING),
        ("author", _STRING),
        ("tags", pyarrow.list_(_STRING)),
    ]
)
KEYS = numpy.dtype([("key", "u8"), ("place", "i8"), ("split", "i1")])
"""The key of a question: the hash of its prompt, its global id (``place``), and the split assigned to its prompt."""
QUESTIONS_IN_BATCH = 512


def gather(
    target: Path,
    shards: Sequence[tuple[int, Path]],
    names: Sequence[str],
    part: int,
    options: StackExchangeOptions,
    seed: int,
) -> dict[str, Any]:
    """Write a partition's questions, sorted by site and id, to ``TARGET.arrow``, and their keys to ``TARGET.npy``.

    ``shards`` contains the site number and target of each task of the first pass, in reading order. ``names``
    contains the site names.
    """
    shares = options.shares
    counts = Counts()
    keys: list[tuple[int, int, int]] = []
    splits = {name: number for number, name in enumerate(shares)}
    buffer: list[dict[str, Any]] = []
    with (
        atomic_write(target.with_suffix(".arrow")) as sink,
        pyarrow.ipc.new_file(sink, QUESTIONS, options=COMPRESSED) as writer,
    ):
        for site, posts in _read_threads(shards, part):
            question = _build_question(names[site], posts, counts, options)
            if question is None:
                continue
            split = splits[assign_split(question.prompt, shares, seed)]
            keys.append((keyed_hash(0, "prompt", question.prompt), make_global_id(site, question.id), split))
            buffer.append(_to_row(question))
            if len(buffer) == QUESTIONS_IN_BATCH:
                writer.write_batch(pyarrow.RecordBatch.from_pylist(buffer, schema=QUESTIONS))
                buffer.clear()
        writer.write_batch(pyarrow.RecordBatch.from_pylist(buffer, schema=QUESTIONS))
    with atomic_write(target.with_suffix(".npy")) as sink:
        numpy.save(sink, numpy.array(keys, dtype=KEYS))
    return {"counts": counts.as_dict()}


def _to_row(question: Question) -> dict[str, Any]:
    row = {name: getattr(question, name) for name in QUESTIONS.names}
    names = [field.name for field in _ANSWER]
    return row | {"answers": [{name: getattr(answer, name) for name in names} for answer in question.answers]}


def _read_threads(shards: Sequence[tuple[int, Path]], part: int) -> Iterator[tuple[int, list[dict[str, Any]]]]:
    """Yield the posts of each question, ordered by site and question id.

    Within a thread, the question comes first if it is present, followed by the answers in order of their ids.
    """
    batches = list[pyarrow.RecordBatch]()
    sites = list[numpy.ndarray]()
    for site, path in shards:
        with pyarrow.memory_map(f"{path}.arrow") as source, pyarrow.ipc.open_file(source) as file:
            batch = file.get_batch(part)
        if batch.num_rows:
            batches.append(batch)
            sites.append(numpy.full(batch.num_rows, site))
    if not batches:
        return
    posts = pyarrow.Table.from_batches(batches).combine_chunks()
    batches.clear()
    site, question, is_answer, id = (
        numpy.concatenate(sites),
        *(posts[name].to_numpy(zero_copy_only=False) for name in ("question", "is_answer", "id")),
    )
    order = numpy.lexsort((id, is_answer, question, site))  # The sort is stable, so duplicates stay in reading order.
    changes = (numpy.diff(site[order]) != 0) | (numpy.diff(question[order]) != 0)
    starts = [0, *(numpy.flatnonzero(changes) + 1).tolist(), len(order)]
    bodies = posts["body"].chunk(0)
    columns = {name: posts[name].to_pylist() for name in posts.column_names if name != "body"}
    for start, end in pairwise(starts):
        rows = order[start:end].tolist()
        thread = [{name: column[row] for name, column in columns.items()} for row in rows]
        if len(thread) > 2 and not thread[0]["is_answer"]:  # Other threads are dropped, so skip their bodies.
            for post, row in zip(thread, rows, strict=True):
                post["body"] = bodies[row].as_py()
        yield int(site[rows[0]]), thread


def _build_question(
    site: str, posts: Sequence[dict[str, Any]], counts: Counts, options: StackExchangeOptions
) -> Question | None:
    """Build a question from its posts, or count the drop reason and return None."""
    distinct: dict[tuple[bool, int], dict[str, Any]] = {}
    for post in posts:
        if distinct.setdefault((post["is_answer"], post["id"]), post) is not post:
            counts.dropped["repeated post id"] += 1
    (question, *answers) = distinct.values()
    if question["is_answer"]:
        counts.dropped["answer without its question"] += len(distinct)
        return None
    if len(answers) < 2:
        return _drop("question with fewer than two answers", len(answers), counts)
    title = question["title"]
    body = html_to_markdown(question["body"])
    texts = [(post, text) for post in answers if (text := html_to_markdown(post["body"]))]
    counts.dropped["answer without body"] += len(answers) - len(texts)
    if not title or not body:
        return _drop("question without title or body", len(texts), counts)
    if len(texts) < 2:
        return _drop("question with fewer than two answers", len(texts), counts)
    if question["accepted"] >= 0 and all(post["id"] != question["accepted"] for post, _ in texts):
        counts.notes["accepted answer is not among the answers"] += 1
    return Question(
        site=site,
        id=question["id"],
        prompt=title if options.prompt == "title" else f"{title}\n\n{body}",
        answers=tuple(_build_answer(post, text, question["accepted"]) for post, text in texts),
        licence=question["licence"],
        author=question["author"],
        tags=tuple(re.findall(r"[^<>|]+", question["tags"])),
    )


def _drop(reason: str, num_answers: int, counts: Counts) -> None:
    counts.dropped[reason] += 1
    counts.dropped["answer of a dropped question"] += num_answers


def _build_answer(post: dict[str, Any], text: str, accepted: int) -> Answer:
    is_accepted = post["id"] == accepted
    score = answer_score(post["votes"], is_accepted=is_accepted)
    return Answer(post["id"], text, score, is_accepted, post["licence"], post["author"])

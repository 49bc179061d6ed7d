"""Runs the passes that prepare a dump of any size, using all cores.

    scatter   byte ranges of Posts.xml   -> posts, partitioned by question      work/posts
    gather    a partition of the posts   -> questions and answers in Markdown   work/questions
    resolve   hashes of all prompts      -> repeated questions, shared splits   work/resolved.npy
    name      byte ranges of Users.xml   -> author names                        work/authors
    emit      a partition of questions   -> rows of each output                 work/rows
    join      the rows of an output      -> NAME.parquet

Each task writes its files atomically and then its counts, so an interrupted preparation resumes where it stopped. The
ranges and partitions depend only on the dump, so the number of processes does not affect the output.
"""

from __future__ import annotations

import json
import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from fairlead.data.prepare.kind import serialize_options
from fairlead.data.sources import Counts, atomic_write, write_parquet

from .authors import AUTHORS, write_authors
from .dump import find_sites, split_into_ranges
from .emit import SCHEMAS, emit
from .gather import gather
from .options import StackExchangeOptions
from .processes import open_workers
from .resolve import resolve
from .scatter import find_duplicates, scatter

VERSION = 2
PART_BYTES = (8 << 20, 64 << 20)
"""The minimum and maximum number of bytes of Posts.xml that one process keeps in memory."""
_PARTS = 256
"""The maximum number of partitions, unless they would exceed the maximum of PART_BYTES."""
MAX_SINGLE_PROCESS_BYTES = 8 << 20
"""Dumps up to this size are prepared in the current process, because starting workers would take longer."""

Say = Callable[[str], None]


def prepare(
    files: Sequence[Path], folder: Path, options: StackExchangeOptions, seed: int, say: Say, workers: int
) -> dict[str, Any]:
    """Prepare a dump as described in the package's `write`. A value of 0 for ``workers`` means one per core."""
    work = folder / ".work"
    passes = folder / ".work" / "passes"
    sites = find_sites(files, work / "unpacked", say)
    size = sum(site.posts.stat().st_size for site in sites)
    part_bytes = min(max(size // _PARTS, PART_BYTES[0]), PART_BYTES[1])
    post_ranges = [
        (n, byte_range) for n, site in enumerate(sites) for byte_range in split_into_ranges(site.posts, part_bytes)
    ]
    link_ranges = [
        (n, s)
        for n, site in enumerate(sites)
        if site.links is not None
        for s in split_into_ranges(site.links, part_bytes)
    ]
    parts = range(size // part_bytes + 1)
    user_ranges = [
        (site.name, s) for site in sites if site.users is not None for s in split_into_ranges(site.users, part_bytes)
    ]
    plan = [[sites[n].name, byte_range.path.name, byte_range.end] for n, byte_range in (*post_ranges, *link_ranges)]
    plan += [[name, byte_range.path.name, byte_range.end] for name, byte_range in user_ranges]
    _reset_if_changed(passes, [VERSION, serialize_options(options), seed, plan])
    posts = _make_targets(passes / "posts", post_ranges)
    pairs = _make_targets(passes / "links", link_ranges)
    questions = _make_targets(passes / "questions", parts)
    rows = _make_targets(passes / "rows", parts)
    resolved = passes / "same"
    names = [site.name for site in sites]
    shards = [(n, t) for (n, _), t in zip(post_ranges, posts, strict=True)]

    with open_workers(1 if size <= MAX_SINGLE_PROCESS_BYTES else workers or _count_cores(), passes) as run:
        post_tasks = [(scatter, t, s, n, len(parts), options) for t, (n, s) in zip(posts, post_ranges, strict=True)]
        link_tasks = [(find_duplicates, t, s, n, options) for t, (n, s) in zip(pairs, link_ranges, strict=True)]
        read_results = run("reading", [*post_tasks, *link_tasks])
        question_results = run(
            "converting", [(gather, t, shards, names, part, options, seed) for part, t in enumerate(questions)]
        )
        shutil.rmtree(passes / "posts", ignore_errors=True)
        duplicate_results = run("comparing", [(resolve, resolved, questions, pairs)])
        author_targets = _make_targets(passes / "authors", user_ranges)
        author_results = run(
            "naming",
            [(write_authors, t, s, name, options) for t, (name, s) in zip(author_targets, user_ranges, strict=True)],
        )
        row_results = run(
            "sampling", [(emit, t, q, resolved, options, seed) for q, t in zip(questions, rows, strict=True)]
        )
        shutil.rmtree(passes / "questions", ignore_errors=True)
        targets_by_output = {
            name: [t for t, part in zip(rows, row_results, strict=True) if name in part["rows"]] for name in SCHEMAS
        }
        targets_by_output["authors"] = author_targets
        run(
            "writing",
            [(join, passes / name, name, folder, targets) for name, targets in targets_by_output.items() if targets],
        )
    shutil.rmtree(work)
    return _sum_counts(read_results, question_results, row_results, author_results) | {
        "moved_to_the_split_of_a_duplicate": sum(part["moved"] for part in duplicate_results)
    }


def _count_cores() -> int:
    """Return the number of CPU cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def _make_targets(folder: Path, items: Sequence[Any]) -> list[Path]:
    """Return one numbered path without a suffix for each item."""
    return [folder / f"{index:06d}" for index in range(len(items))]


def _reset_if_changed(passes: Path, plan: list[Any]) -> None:
    """Keep the existing intermediate files if they were made with the same plan, and delete them otherwise."""
    plan_file = passes / "plan.json"
    encoded = json.dumps(plan).encode()
    if not plan_file.exists() or plan_file.read_bytes() != encoded:
        shutil.rmtree(passes, ignore_errors=True)
        with atomic_write(plan_file) as file:
            file.write(encoded)


def join(target: Path, name: str, folder: Path, rows: Sequence[Path]) -> dict[str, Any]:
    """Concatenate the rows of all partitions, in order, into one Parquet file."""
    import pyarrow

    def tables() -> Iterable[pyarrow.Table]:
        for path in rows:
            with pyarrow.memory_map(f"{path}-{name}.arrow") as source, pyarrow.ipc.open_file(source) as file:
                for index in range(file.num_record_batches):
                    yield pyarrow.Table.from_batches([file.get_batch(index)])

    schema = AUTHORS if name == "authors" else SCHEMAS[name]
    return {"rows": write_parquet(folder / f"{name}.parquet", tables(), schema)}


def _sum_counts(*passes: Sequence[dict[str, Any]]) -> dict[str, Any]:
    total = Counts()
    pairs = Counts()
    splits = Counter[str]()
    scores = Counter[str]()
    merged = Counter[str]()
    for result in (result for results in passes for result in results):
        for counts, part in ((total, result["counts"]), (pairs, result.get("pairs", Counts().as_dict()))):
            counts.read += part["read"]
            counts.kept += part["kept"]
            counts.dropped.update(part["dropped"])
            counts.notes.update(part["notes"])
        splits.update(result.get("splits", {}))
        scores.update(result.get("scores", {}))
        merged.update(result.get("merged", {}))
    assert total.read == total.kept + total.dropped.total()
    return total.as_dict() | {
        "splits": dict(sorted(splits.items())),
        "pairs": pairs.as_dict(),
        "scores": dict(sorted(scores.items(), key=lambda item: int(item[0]))),
        "equal_rows_merged": dict(sorted((+merged).items())),
    }

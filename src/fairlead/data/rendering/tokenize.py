"""Tokenises whole data sets in parallel processes, and caches the result on disk.

The cache key is a hash of everything that the token ids depend on. The result is identical to that of `Renderer.trees`.
"""

from __future__ import annotations

import hashlib
import json
import multiprocessing
import os
import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager, suppress
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import Any

from fairlead.data.rendering.render import LengthCounts, Rendered, Renderer, Tree
from fairlead.data.storage.cache import (
    default_folder,
    find_data_cache,
    read_with_checksum,
    remove_unused,
    write_with_checksum,
)
from fairlead.data.storage.lazy import transform
from fairlead.data.storage.mapped import MappedStore
from fairlead.errors import DataError
from fairlead.images.markers import MARKER
from fairlead.types import Record, ShowProgress, no_progress

MIN_PARALLEL_RECORDS = 4000
"""The minimum number of records for which worker processes are faster than a single process."""
CHUNK = 500
MIN_CACHED_CHARACTERS = 1 << 20
"""The minimum number of characters for the default cache. Smaller data sets are tokenised as fast as they are read."""
_CODE = (
    "render.py",
    "templates.py",
    "branches.py",
    "chat.py",
    "chat_template.py",
    "conversations.py",
    "drafts.py",
    "reasoning.py",
    "text_pair.py",
    "pieces.py",
    "jinja.py",
    "tokenize.py",
    "trees.py",
)
_Row = tuple[int, Tree]
"""A tree, after the index of its record."""


def tokenize_records(
    renderer: Renderer,
    records: Sequence[Record],
    *,
    workers: int = 1,
    cache: str | None = "none",
    progress: ShowProgress = no_progress,
) -> tuple[Sequence[Tree], Sequence[int], LengthCounts]:
    """Return the same result as ``renderer.trees(records)``, using worker processes and a cache.

    ``workers`` is the number of processes, and 0 means one per core. ``cache`` is a folder, None for the user's
    cache folder (used only for large data sets), or "none" to disable caching. A damaged cache file is rebuilt.
    The trees of a large data set are read from the cache when they are used.

    Raises DataError if the renderer does, if a worker dies, or if an explicitly given cache folder is not writable.
    """
    path = None if cache == "none" else _get_cache_path(renderer, records, cache)
    store = MappedStore(find_data_cache(cache), _encode_row, _decode_row)
    rows, counts = (path and _read(path, store)) or (None, LengthCounts())
    if rows is None:
        rendered = _iter_rows(_render_chunks(renderer, records, workers or count_cores(), progress), counts)
        rows, names = (store.collect(rendered), None) if path is None else store.save(rendered)
        renderer.refuse_none(rows, counts)
        if path is not None:
            with suppress(*[] if cache else [DataError]):
                _write(path, names, counts)
    return transform(itemgetter(1), rows), transform(itemgetter(0), rows), counts


def _iter_rows(chunks: Iterable[tuple[int, Rendered]], counts: LengthCounts) -> Iterator[_Row]:
    """Yield the rows of all chunks, and add their counts to ``counts``."""
    for start, (trees, kept, chunk_counts) in chunks:
        counts.add(chunk_counts)
        yield from zip((start + index for index in kept), trees, strict=True)


def _encode_row(row: _Row) -> bytes:
    return row[0].to_bytes(8) + row[1].to_bytes()


def _decode_row(blob: bytes) -> _Row:
    return int.from_bytes(blob[:8]), Tree.from_bytes(blob[8:])


# --- Worker processes ----------------------------------------------------------------------------------------------

_worker_inputs: tuple[Renderer, Sequence[Record]]


def _render_chunks(
    renderer: Renderer, records: Sequence[Record], workers: int, progress: ShowProgress
) -> Iterator[tuple[int, Rendered]]:
    """Yield the first index and the rendered records of each chunk, in order.

    The workers are forked so that they inherit the records. Forking is only safe on Linux, so on other systems the
    current process does the work.
    """
    starts = range(0, len(records), CHUNK)
    if workers == 1 or len(records) < MIN_PARALLEL_RECORDS or sys.platform != "linux":
        with progress("tokenizing", len(records), "records") as advance:
            for start in starts:
                yield start, renderer.limited(records[start : start + CHUNK])
                advance(min(CHUNK, len(records) - start))
        return
    fork = multiprocessing.get_context("fork")
    unsent = iter(starts)
    with (
        _disable_tokenizer_threads(),
        ProcessPoolExecutor(workers, fork, initializer=_init_worker, initargs=(renderer, records)) as pool,
    ):
        try:
            # Fork the workers before the progress display starts its thread. Only a few results wait in memory.
            pending = deque(pool.submit(_render_chunk, start) for start in islice(unsent, 4 * workers))
            with progress("tokenizing", len(records), "records") as advance:
                for start in starts:
                    pending.extend(pool.submit(_render_chunk, later) for later in islice(unsent, 1))
                    yield start, pending.popleft().result()
                    advance(min(CHUNK, len(records) - start))
        except BrokenProcessPool as error:
            raise DataError(
                "a tokenizer worker process was killed, probably because it ran out of memory",
                hint="lower data.workers",
            ) from error


def _init_worker(renderer: Renderer, records: Sequence[Record]) -> None:
    global _worker_inputs
    if torch := sys.modules.get("torch"):  # Image processors use it, and its threads do not survive a fork.
        torch.set_num_threads(1)
    _worker_inputs = renderer, records


def _render_chunk(start: int) -> Rendered:
    renderer, records = _worker_inputs
    return renderer.limited(records[start : start + CHUNK])


@contextmanager
def _disable_tokenizer_threads() -> Iterator[None]:
    """Disable the thread pool of `tokenizers`. A forked process would otherwise wait for threads it does not have."""
    previous = os.environ.get("TOKENIZERS_PARALLELISM")
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    try:
        yield
    finally:
        if previous is None:
            del os.environ["TOKENIZERS_PARALLELISM"]
        else:
            os.environ["TOKENIZERS_PARALLELISM"] = previous


def count_cores() -> int:
    """Return the number of CPU cores that this process may use."""
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1


# --- Cache ---------------------------------------------------------------------------------------------------------


def _get_cache_path(renderer: Renderer, records: Sequence[Record], cache: str | None) -> Path | None:
    """Return the cache file for these records, or None if they should not be cached.

    Small data sets are not stored in the default folder, and a tokenizer that cannot be serialised is never cached.
    Neither are images, whose tokens depend on the model's processor.
    """
    if getattr(renderer.tokenizer, "backend_tokenizer", None) is None:
        return None
    digest = hashlib.sha256()
    size = 0
    for record in records:
        description = repr(record)
        if MARKER.search(description):
            return None
        text = description.encode("utf-8", "surrogatepass")
        size += len(text)
        digest.update(len(text).to_bytes(8) + text)
    if cache is None and size < MIN_CACHED_CHARACTERS:
        return None
    digest.update(json.dumps(_collect_key_inputs(renderer)).encode())
    return (Path(cache).expanduser() if cache else default_folder()) / f"{digest.hexdigest()}.trees"


def _collect_key_inputs(renderer: Renderer) -> list[Any]:
    """Return everything that the token ids depend on, other than the records."""
    import jinja2
    import tokenizers
    import transformers

    tokenizer = renderer.tokenizer
    state = json.loads(tokenizer.backend_tokenizer.to_str())
    del state["padding"], state["truncation"]  # These depend on the tokenizer's last call, and do not affect our ids.
    source_folder = Path(__file__).parent
    return [
        [hashlib.sha256((source_folder / name).read_bytes()).hexdigest() for name in _CODE],
        [jinja2.__version__, tokenizers.__version__, transformers.__version__],
        state,
        {name: str(token) for name, token in sorted(tokenizer.special_tokens_map.items())},
        renderer.chat_template,
        renderer.prompt_text("a"),  # Some templates include today's date.
        [renderer.template, renderer.max_length, renderer.max_prompt_length, renderer.loss_on, renderer.eos],
        [renderer.train_on_empty_reasoning, renderer.cut_conversations, renderer.truncates_prompts],
    ]


def _write(path: Path, names: list[str] | None, counts: LengthCounts) -> None:
    """Write the file that lists the pieces of a tokenised data set."""
    if names is None:
        raise DataError(f"the cache {path.parent} cannot be written", hint="set data.cache to another folder, or none")
    write_with_checksum(path, json.dumps({"pieces": names, "cut": counts.cut, "dropped": counts.dropped}).encode())
    remove_unused(path.parent, path.suffix)


def _read(path: Path, store: MappedStore[_Row]) -> tuple[Sequence[_Row], LengthCounts] | None:
    """Return the cached rows and their counts, or None if a file is missing or damaged."""
    if (content := read_with_checksum(path)) is None:
        return None
    index = json.loads(content)
    if (rows := store.load(index["pieces"])) is None:
        return None
    with suppress(OSError):
        os.utime(path)
    return rows, LengthCounts(len(rows), index["cut"], Counter(index["dropped"]))

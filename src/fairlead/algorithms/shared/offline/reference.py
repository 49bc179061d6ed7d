"""Computes the reference model's log-probabilities for a data set once, before the first step or as steps need them.

If that is expensive, they are stored in the run and in the cache, under a hash of everything that they depend on.
"""

from __future__ import annotations

import hashlib
import json
import time
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fairlead import __version__
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline import reference_files as files
from fairlead.data.batching.loader import DatasetSource
from fairlead.data.batching.pack import micro_batches, split_by_response, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.data.rendering.trees import count_tokens
from fairlead.data.storage.cache import cache_folder, read_with_checksum
from fairlead.data.storage.codec import decode_value, encode_value
from fairlead.data.storage.lazy import derive, select
from fairlead.data.storage.mapped import MappedStore
from fairlead.errors import DataError
from fairlead.models.roles import Models
from fairlead.models.roles.shards import is_sharded
from fairlead.ops import onednn
from fairlead.ops.matmul_precision import get_matmul_precision
from fairlead.training.sharded_tensors import gather_whole
from fairlead.types import Advance, TokenBatch
from fairlead.utils import devices

FOLDER_NAME = "reference"
SHARD_SIZE = 4096
"""Examples per cache file."""
SAVE_SECONDS = 20.0
"""The finished part of a shard is saved at this interval, so a killed run repeats no more than that."""
MAX_PRECOMPUTED = 512
"""A run with an adapter does not wait for more examples than this before its first step."""
MIN_CACHED_FLOPS = 1e14
"""The user's cache, and the folder of a run on a GPU, are used only above this many FLOPs (2 per weight and token)."""
CPU_SLOWDOWN = 100
"""A CPU takes about this much longer than a GPU, so a run on a CPU keeps smaller computations for resuming."""
OP_VERSION = 1
"""The version of the computation. Incrementing it invalidates all cached files."""


def attach_reference(
    stage: RunContext, source: DatasetSource, trees: Sequence[Tree], split: str
) -> Callable[[int], list[Tensor]]:
    """Return a function that gives the reference log-probabilities of a tree while ``source`` collates it.

    ``trees`` has one tree for each of the source's examples. Further such blocks may follow, like KTO's mismatched
    responses.
    """
    if split != "train":
        return reference_logprobs(stage, trees).__getitem__
    read = source.read()
    # In full fine-tuning, the policy is its own reference, which is gone after the first step.
    if stage.models.is_peft and len(read) > MAX_PRECOMPUTED:
        reference = StepwiseReference(stage, source, trees, _open_folders(stage, trees))
        source.prepare = reference.load
        return reference.get
    return reference_logprobs(stage, trees, _list_trees(read, source.num_examples, len(trees))).__getitem__


def _name_shard(first: int) -> str:
    return f"{first:09d}.safetensors"


def _list_trees(examples: Sequence[int], num_examples: int, num_trees: int) -> Sequence[int]:
    return array("i", (offset + index for offset in range(0, num_trees, num_examples) for index in examples))


class StepwiseReference:
    """Computes the values for each step of the first epoch when they are first needed, and keeps them as one shard.

    Rounding depends on which texts share a pass. Since the shards are fixed, later epochs and resumed runs get the same
    bits, even if a shard has to be computed again.
    """

    def __init__(
        self, stage: RunContext, source: DatasetSource, trees: Sequence[Tree], folders: Sequence[Path]
    ) -> None:
        self._stage = stage
        self._trees = trees
        self._folders = folders
        self._num_examples = source.num_examples
        self._shards: list[Sequence[int]] = []
        self._shard_numbers = np.empty(source.num_examples, np.int32)
        for number, examples in enumerate(source.list_first_epoch()):
            self._shards.append(_list_trees(examples, source.num_examples, len(trees)))
            self._shard_numbers[examples] = number
        self._unsaved: dict[int, list[list[Tensor]]] = {}
        self._loaded: dict[int, list[Tensor]] = {}

    def load(self, examples: Sequence[int]) -> None:
        """Make the values of a step's examples available. All ranks must call this together."""
        wanted = set(_list_trees(examples, self._num_examples, len(self._trees)))
        self._loaded = {}
        for number in sorted({int(self._shard_numbers[index]) for index in examples}):
            shard = zip(self._shards[number], self._open_shard(number), strict=True)
            self._loaded |= {index: logprobs for index, logprobs in shard if index in wanted}

    def get(self, index: int) -> list[Tensor]:
        return self._loaded[index]

    def _open_shard(self, number: int) -> list[list[Tensor]]:
        if number in self._unsaved:
            return self._unsaved[number]
        indices = self._shards[number]
        name = hashlib.sha256(repr(list(indices)).encode()).hexdigest()[:16]  # Another seed gives other shards.
        paths = [folder / f"step-{name}.safetensors" for folder in self._folders]
        shard = _load_shard(self._stage, [self._trees[index] for index in indices], paths, lambda _: None)
        if not self._stage.ranks.broadcast(lambda: any(map(Path.is_file, paths))):
            self._unsaved[number] = shard
        return shard


def reference_logprobs(
    stage: RunContext, trees: Sequence[Tree], read: Sequence[int] | None = None
) -> Sequence[list[Tensor]]:
    """Return the reference log-probabilities of each tree: one CPU tensor [tokens] per response, in at least fp32.

    If ``read`` is given, only the trees with these sorted indices are computed, and the others get an empty list.

    ``data.cache`` is the cache folder. With null, the user's cache folder is used for expensive computations, and
    "none" disables the cache. Raises DataError if the cache entry belongs to a different model or different data.
    """
    if read is not None and len(read) < len(trees):
        computed = reference_logprobs(stage, select(trees, read))
        indices = read

        def find(index: int) -> list[Tensor]:
            position = bisect_left(indices, index)
            return computed[position] if index in indices[position : position + 1] else []

        return derive(trees, len(trees), find)
    folders = _open_folders(stage, trees)

    def iter_logprobs(advance: Advance) -> Iterator[list[Tensor]]:
        for first in range(0, len(trees), SHARD_SIZE):
            paths = [folder / _name_shard(first) for folder in folders]
            yield from _load_shard(stage, trees[first : first + SHARD_SIZE], paths, advance)

    with stage.progress("reference log-probabilities", sum(len(tree.responses) for tree in trees), "texts") as advance:
        return MappedStore(stage.cache, _encode_logprobs, _decode_logprobs).collect(iter_logprobs(advance))


def _open_folders(stage: RunContext, trees: Sequence[Tree]) -> list[Path]:
    """Return the folders that keep the values: in the run, which may resume elsewhere, and in the cache."""
    cache = stage.recipe.data.cache
    flops = 2.0 * stage.models.parameter_counts()["total"] * sum(tree.num_tokens for tree in trees)
    slowdown = CPU_SLOWDOWN if devices.is_cpu(stage.models.device) else 1
    parents = [stage.folder] if flops * slowdown >= MIN_CACHED_FLOPS else []
    if cache is None and flops >= MIN_CACHED_FLOPS:
        parents.append(cache_folder())
    elif cache is not None and cache != "none":
        parents.append(Path(cache).expanduser())
    if not parents:
        return []
    with stage.progress("hashing the reference and its data"):
        facts: dict[str, Any] = {
            "op_version": OP_VERSION,
            **_describe_numerics(stage),
            **_hash_weights(stage.models),
            "rows": _hash_trees(trees),
        }
    key = hashlib.sha256(json.dumps(facts, sort_keys=True).encode()).hexdigest()
    # Another machine rounds differently, but a resumed run should keep the values that it began with.
    folders = [
        parent / FOLDER_NAME / (facts["weights"][:16] + facts["rows"] if parent == stage.folder else key)
        for parent in parents
    ]
    if stage.ranks.is_main_process and parents[-1] != stage.folder:
        files.check_cache_entry(folders[-1], facts)
    return folders


def _encode_logprobs(rows: list[Tensor]) -> bytes:
    return encode_value([[array.dtype.str, array.tobytes()] for array in (row.numpy() for row in rows)])


def _decode_logprobs(blob: bytes) -> list[Tensor]:
    return [torch.tensor(np.frombuffer(content, dtype)) for dtype, content in decode_value(blob)]


def _load_shard(
    stage: RunContext, trees: Sequence[Tree], paths: Sequence[Path], advance: Advance
) -> list[list[Tensor]]:
    """Read the values of ``trees`` from one of ``paths``, or compute them. Write them to the paths that lack them."""
    num_responses = [tree.num_responses for tree in trees]
    shard = next(filter(None, (files.read_shard(path, num_responses) for path in paths)), None)
    if all(stage.ranks.gather(shard is not None)):
        advance(sum(num_responses))
    else:
        shard = _compute_shard(stage, trees, num_responses, advance, _locate_part(stage, paths))
    assert shard is not None
    for path in paths if stage.ranks.is_main_process else ():
        if read_with_checksum(path) is None:
            with suppress(DataError):  # The values are in memory, so the run can do without the file.
                files.write_shard(path, shard)
    return shard


def _locate_part(stage: RunContext, paths: Sequence[Path]) -> Path | None:
    """Return the file in the run's folder in which this rank keeps its part of an unfinished shard."""
    ranks = stage.ranks
    own = [path for path in paths if path.parent.parent == stage.folder / FOLDER_NAME]
    return own[0].with_suffix(f".part-{ranks.rank}-of-{ranks.size}") if own else None


def has_stored_values(run: Path) -> bool:
    return any((run / FOLDER_NAME).glob("*/*"))


def _compute_shard(
    stage: RunContext, trees: Sequence[Tree], num_responses: Sequence[int], advance: Advance, part_file: Path | None
) -> list[list[Tensor]]:
    """Compute the log-probabilities of ``trees``. The ranks share the work, and all get the result."""
    part = stage.ranks.split_range(len(trees))
    local_trees = trees[part.start : part.stop]
    logprobs = [] if part_file is None else files.read_part(part_file, num_responses[part.start : part.stop])

    def save_part() -> None:
        if part_file is not None and logprobs:
            with suppress(DataError):
                files.write_shard(part_file, logprobs)

    def compute_rest() -> None:
        """Only whole micro-batches are skipped, so the others keep their rows and their rounding."""
        saved_at = time.monotonic()
        for group in micro_batches(count_tokens(local_trees), stage.budget.tokens, packed=stage.packed):
            members = [local_trees[index] for index in group]
            if group[-1] >= len(logprobs):
                batch = token_batch(members, packed=stage.packed, pad_id=stage.pad_id)
                logprobs[group[0] :] = measure(stage.models, iter([batch]), members)
            advance(sum(tree.num_responses for tree in members) * stage.ranks.size)
            if time.monotonic() - saved_at >= SAVE_SECONDS:
                save_part()
                saved_at = time.monotonic()

    try:
        with stage.models.gathered_weights():
            stage.run_within_memory("computing the reference of", compute_rest)
    except KeyboardInterrupt:
        save_part()
        raise
    if stage.ranks.size == 1:
        return logprobs
    parts = stage.ranks.gather_tensors(files.flatten(logprobs) if logprobs else {})
    flat = [values for part in parts if part for values in files.unflatten(part)]
    return files.group_by_tree(flat, num_responses)


@torch.no_grad()
def measure(models: Models, batches: Iterator[TokenBatch], trees: Sequence[Tree]) -> Iterator[list[Tensor]]:
    """Run the reference model and yield one list of log-probabilities per tree.

    The sequences in ``batches`` must be the responses of ``trees``, in order.
    """
    models.eval()
    flat: list[Tensor] = []
    try:
        with models.use("reference"):
            for batch in batches:
                flat += split_by_response(models(batch.to(models.device), _NEEDS).logprobs.cpu(), batch)
    finally:
        models.train()
    start = 0
    for tree in trees:
        yield flat[start : start + len(tree.responses)]
        start += len(tree.responses)


_NEEDS = frozenset({"logprobs"})


class ReferenceSyncSource:
    """Wraps a source, and moves the reference model towards the policy after every ``every`` steps."""

    def __init__(self, source: DatasetSource, models: Models, every: int, mix: float) -> None:
        self._source = source
        self._models = models
        self._every = every
        self._mix = mix
        self.num_steps = source.num_steps
        self.outline = source.outline

    def __iter__(self) -> Iterator[list[TokenBatch]]:
        for batches in self._source:
            done = self._source.state_dict()["step"] - 1
            if done and done % self._every == 0:
                self._models.move_reference(self._mix)
            yield batches

    def remake(self) -> list[TokenBatch]:
        return self._source.remake()

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        return self._source.after_step(metrics)

    def state_dict(self) -> dict[str, Any]:
        return self._source.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._source.load_state_dict(state)


# --- cache keys ----------------------------------------------------------------------------------------------------


def _describe_numerics(stage: RunContext) -> dict[str, Any]:
    model = stage.recipe.model
    return {
        "version": __version__,
        "onednn": onednn.is_faster(),
        "matmul_precision": get_matmul_precision(),
        "packed": stage.packed,
        "dtype": model.dtype,
        "device": stage.models.device.type,
        "quantize": None if model.quantize is None else model.quantize.model_dump(mode="json"),
        "attention": model.attention,
        "kernels": model.kernels,
    }


def _hash_weights(models: Models) -> dict[str, str]:
    """Return the SHA-256 of the reference model's weights, as they are in memory. All ranks must call this."""
    digest = hashlib.sha256()
    for name, tensor in models.reference_tensors():
        digest.update(name.encode())
        if is_sharded(tensor):
            (tensor,) = gather_whole([tensor], [tensor.dtype], models.device)
        digest.update(tensor.detach().cpu().contiguous().view(torch.uint8).numpy().data)
    return {"weights": digest.hexdigest()}


def _hash_trees(trees: Sequence[Tree]) -> str:
    digest = hashlib.sha256()
    for tree in trees:
        digest.update(repr((tree.prompt, tree.responses, tree.prompt_mask)).encode())
        if any(tree.inserts):
            digest.update(repr(tree.inserts).encode())
    return digest.hexdigest()

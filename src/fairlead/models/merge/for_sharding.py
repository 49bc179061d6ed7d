"""Merges an adapter for a sharded run, so that no rank has the whole model in memory or computes it on the CPU.

One process of each machine writes the merged weights to the cache, a tensor at a time on its device. All ranks then map
that copy like any other checkpoint.
"""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Any

import torch
from filelock import FileLock

from fairlead.models.fast.fast_paths import FastPaths, MismatchError, find_failure
from fairlead.models.loading.mapped import read_mapped
from fairlead.models.loading.streaming import ShardTarget, stream_layers
from fairlead.models.loading.tensors import Tensors
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.lora.saved import load_saved_adapter
from fairlead.models.merge.run import write_model
from fairlead.models.merge.source import MergeSource
from fairlead.models.merge.verify import Bounds, compute_outputs, measure_difference
from fairlead.models.merge.whole import get_cached_location
from fairlead.utils import messages
from fairlead.utils.files import move

PATH = "streaming_merge"


def read_merged(adapter: str, target: ShardTarget, paths: FastPaths, **options: Any) -> Any | None:
    """Return the merged model with mapped weights, or None if peft must merge it. ``options`` go to `read_mapped`."""
    source = MergeSource.find(adapter)
    if source.scores or source.quantised is not None or len(source.deltas) > 1 or not paths.allows(PATH):
        return None

    folder = Path(f"{get_cached_location(source)}-{str(target.dtype).removeprefix('torch.')}")
    if reason := find_failure(partial(_write_copy, source, folder, target, options)):
        paths.disable(PATH, reason)
        return None

    paths.enable(PATH)
    model = read_mapped(str(folder), target.dtype, **options)
    model.name_or_path = model.config.name_or_path = source.base_name
    return model


def _write_copy(source: MergeSource, folder: Path, target: ShardTarget, options: dict[str, Any]) -> None:
    folder.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(folder.with_suffix(".lock")):  # All ranks of a run get here at once.
        if folder.is_dir():
            return

        messages.log(f"merging {source.folder} into its base model; the result is cached in {folder}")
        temporary = folder.with_suffix(".partial")
        temporary.mkdir(exist_ok=True)
        try:
            write_model(source, Tensors(source.base), temporary, dtype=target.dtype, device=str(target.device))
            _compare_with_peft(source, temporary, target, options)
            move(temporary, folder)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)


def _compare_with_peft(source: MergeSource, folder: Path, target: ShardTarget, options: dict[str, Any]) -> None:
    """Raise MismatchError unless the copy agrees with the unmerged adapter. Both pass through the device in layers."""
    merged, adapted = (read_mapped(str(path), torch.float32, **options) for path in (folder, source.base))
    load_saved_adapter(adapted, source.folder)

    tokenizer = load_tokenizer(str(folder))
    outputs: list[torch.Tensor] = []
    for model in (merged, adapted):
        with stream_layers(model.eval(), ShardTarget(target.device, torch.float32)):
            # Every text would move all layers to the device again.
            outputs.append(compute_outputs(model, tokenizer, scores=False, num_texts=1))

    difference = measure_difference(*outputs)
    if not Bounds.of(merged.config, target.dtype).hold(difference):
        raise MismatchError(f"its log-probabilities differ from the adapter's by up to {difference.largest:.2g}")

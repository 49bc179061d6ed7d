"""Merges with peft's `merge_and_unload` and transformers' `save_pretrained`, for models that cannot be streamed."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch

from fairlead.errors import ModelError
from fairlead.models.loading.pretrained import read_config
from fairlead.models.lora.rounding import merge_and_unload, round_weights
from fairlead.models.merge.layout import set_labels
from fairlead.models.merge.source import MergeSource
from fairlead.models.merge.verify import Quantisation, load_with_adapters
from fairlead.models.saving.files import without_generation_config


@torch.no_grad()
def write_with_peft(
    source: MergeSource,
    folder: Path,
    *,
    dtype: torch.dtype,
    device: str,
    quantised: Quantisation | None,
    shard_size: int,
) -> Any:
    """Write the merged weights and return their configuration. This loads the whole model in float32."""
    config = read_config(str(source.base))
    set_labels(config, source)
    model = load_with_adapters(
        source.base, source.deltas, config, scores=source.scores, quantised=quantised, device=device
    )
    if source.deltas:
        _require_loaded(model, source)
        model = merge_and_unload(model)
    for name, parameter in model.named_parameters():
        if parameter.is_floating_point():
            parameter.data = round_weights(parameter.data.float(), dtype, name)
    set_labels(model.config, source)
    with nullcontext() if source.scores else without_generation_config(model):
        model.save_pretrained(folder, max_shard_size=shard_size)
    (folder / "generation_config.json").unlink(missing_ok=True)
    return model.config


def _require_loaded(model: Any, source: MergeSource) -> None:
    """Check that every tensor was loaded. peft ignores those that fit no module, even for the wrong base model."""
    result = model.load_adapter(source.folder, model.active_adapter, torch_device="cpu")
    if mismatched := [*result.unexpected_keys, *result.missing_keys]:
        raise ModelError(f"the adapter {source.folder} does not match {source.base_name}: {mismatched[0]}")

"""Merges adapters into 16-bit weights with stochastic rounding, which preserves updates smaller than one ulp."""

from __future__ import annotations

import warnings
import zlib
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.models.lora.plain_peft import hide_spurious_warnings
from fairlead.models.lora.saved import load_saved_adapter
from fairlead.models.lora.targets import get_embeddings, is_tied
from fairlead.ops.rounding import DROPPED_BITS, stochastic_round


def round_weights(tensor: Tensor, dtype: torch.dtype, name: str) -> Tensor:
    """Cast an fp32 tensor to ``dtype``. Rounding to 16 bits is stochastic, with a seed derived from ``name``.

    Rounding to nearest would restore the base weight wherever an adapter changes it by less than half an ulp, which
    removes most of the effect of a lightly trained adapter.
    """
    if dtype not in DROPPED_BITS:
        return tensor.to(dtype)
    return stochastic_round(tensor, dtype, torch.Generator(tensor.device).manual_seed(zlib.crc32(name.encode())))


def merge_saved_adapter(model: Any, folder: str | Path) -> Any:
    """Return the model with a saved adapter merged into its weights, all of which are trainable."""
    return merge_and_unload(load_saved_adapter(model, folder)).requires_grad_(True)


@torch.no_grad()
def merge_and_unload(model: Any) -> Any:
    """Merge the adapters like peft's method of the same name, but keep a tied head apart, and round stochastically."""
    base = model.get_base_model()
    embedding, head = get_embeddings(base)
    if is_tied(base) and any(hasattr(module, "base_layer") for module in (embedding, head)):
        layer: Any = getattr(head, "base_layer", head)  # The adapter of one would otherwise change the other too.
        layer.weight = nn.Parameter(layer.weight.clone(), layer.weight.requires_grad)

    for name, module in model.named_modules():
        weight = getattr(getattr(module, "base_layer", None), "weight", None)
        if hasattr(module, "get_param"):  # It adapts one of the `target_parameters`.
            weight = module.get_param()
        if hasattr(module, "lora_A") and weight is not None and weight.dtype in DROPPED_BITS:
            dtype = weight.dtype
            weight.data = weight.data.float()
            module.merge()
            weight.data = round_weights(weight.data, dtype, name)
    with hide_spurious_warnings():
        warnings.filterwarnings("ignore", "All adapters are already merged")
        merged = model.merge_and_unload()

    if head is not None and not is_tied(merged):  # Otherwise, saving would drop the head.
        merged.config.tie_word_embeddings = merged.config.get_text_config().tie_word_embeddings = False
    return merged

"""Runs any model through its own forward method. Every fast path is checked against this and falls back to it."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from fairlead.models.architecture import accepts_argument

CACHE_NAMES = ("cache", "past_key_values", "cache_params", "state")
"""The names under which models return their cache and accept it again."""


def run_model(model: Any, *, last_logits_only: bool = False, **inputs: Any) -> Any:
    """Call a language model and return its output. The cache and the router loss are off unless requested."""
    options: dict[str, Any] = {"use_cache": False}
    if getattr(model.config.get_text_config(), "output_router_logits", False):
        options["output_router_logits"] = False
    if last_logits_only and accepts_argument(type(model), "logits_to_keep"):
        options["logits_to_keep"] = 1
    return model(**options | inputs)


def compute_logits(model: Any, ids: Tensor) -> Tensor:
    """Return the logits [B, T, V] of unpadded ``ids`` [B, T], in at least float32."""
    return widen(run_model(model, input_ids=ids, attention_mask=torch.ones_like(ids)).logits)


def widen(tensor: Tensor) -> Tensor:
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def classify(model: Any, tokenizer: Any, ids: Tensor, mask: Tensor) -> Tensor:
    """Return an encoder's logits [B, labels] for right-padded text pairs ``ids`` [B, T]."""
    inputs = {"input_ids": ids, "attention_mask": mask.long()}
    if getattr(model.config, "type_vocab_size", 0) > 1 and any(tokenizer("a", "b").get("token_type_ids", ())):
        is_separator = (ids == tokenizer.sep_token_id).long()
        inputs["token_type_ids"] = (is_separator.cumsum(1) - is_separator).clamp(max=1) * mask
    return widen(model(**inputs).logits)

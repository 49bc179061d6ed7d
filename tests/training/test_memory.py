"""Tests that training never materialises the [B, T, V] logits of a full batch."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from tests.tiny import CPU, build_tiny_tokenizer
from torch.utils._python_dispatch import TorchDispatchMode

from fairlead.algorithms import dpo, ppo, sft
from fairlead.data.batching.pack import preference_batch, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.ops import logprobs
from fairlead.training.gradient import backward


class LargestTensor(TorchDispatchMode):
    """Records the number of elements in the largest tensor that any operation returns."""

    numel = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        for value in out if isinstance(out, (tuple, list)) else (out,):
            if isinstance(value, torch.Tensor):
                self.numel = max(self.numel, value.numel())
        return out


@pytest.mark.parametrize("algorithm", ["sft", "dpo"])
def test_a_step_never_materialises_the_logits_of_its_rows(algorithm: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from fairlead.config import ScratchSection
    from fairlead.models.loading.load import prepare
    from fairlead.models.loading.scratch import build
    from fairlead.models.roles import Models

    monkeypatch.setattr(logprobs, "CHUNK_ELEMENTS", 40_000)
    monkeypatch.setattr(logprobs, "MIN_CHUNK_ROWS", 1)
    sizes = ScratchSection(hidden_size=16, num_layers=1, num_heads=2, vocab_size=300, context_length=256)
    model = build(sizes, build_tiny_tokenizer(), 0, torch.float32)
    model.resize_token_embeddings(5000, mean_resizing=False)
    models = Models(prepare(model, build_tiny_tokenizer(), None, CPU), ("policy",), compared=False)
    trees = [Tree((5, 6, 7), (tuple(range(8, 108)), tuple(range(9, 109))))] * 2
    if algorithm == "sft":
        batch, passes = token_batch(trees, packed=True, pad_id=0), sft.passes(sft.Settings())
    else:
        batch = preference_batch(trees, packed=True, pad_id=0, reference_logprobs=[torch.zeros(100)] * 4)
        passes = dpo.passes(dpo.Settings())
    full = int(batch.loss_mask.sum()) * 5000
    with LargestTensor() as largest:
        backward(models, passes, [batch])
    assert largest.numel == 5000 * 16  # The embedding gradient is larger than any chunk of logits.
    assert largest.numel < full / 20


def test_measuring_a_rollout_never_materialises_its_full_logits(monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.tiny import build_tiny_models

    from fairlead.rollout.measure import measure_tokens

    monkeypatch.setattr(logprobs, "CHUNK_ELEMENTS", 3200)
    monkeypatch.setattr(logprobs, "MIN_CHUNK_ROWS", 1)
    role_models = build_tiny_models(("policy", "reference", "value"))
    trees = [Tree((5, 6, 7), (tuple(range(8, 108)),))] * 4
    with LargestTensor() as largest:
        measure_tokens(role_models, trees, temperature=ppo.Settings().temperature, budget=4096)
    assert largest.numel < 400 * 320 / 2

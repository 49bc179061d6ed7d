"""Tests that packed rows with shared prompts give the same gradients as separate padded rows."""

from __future__ import annotations

import pytest
import torch

from fairlead.config import AdapterSection
from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import ModelError
from fairlead.models.fast.attention import Forest
from fairlead.models.roles import Models
from tests.families import PACKED_FAMILIES, build_prepared_base
from tests.tiny import (
    TREES,
    build_tiny_base,
    build_tiny_models,
    collect_gradients,
    randomize_weights,
    relative_error,
    separate_responses,
)

NEEDS = frozenset({"logprobs", "entropy", "values"})
FAMILIES_WITH_FP32_NORM = {"cohere"}
"""Families whose own norm casts to fp32. The fp64 gradients of all others agree up to rounding."""


def _compute_logprobs_and_gradients(
    architecture: str, dtype: torch.dtype, *, packed: bool, checkpointing: bool = True, lora: bool = True
):
    adapter = AdapterSection(rank=4) if lora else None
    models = Models(build_prepared_base(architecture, dtype), ("policy", "value"), adapter=adapter,
                  gradient_checkpointing=checkpointing)  # fmt: skip
    randomize_weights(models) if lora else fill_head_weights(models)
    batch = token_batch(TREES if packed else separate_responses(TREES), packed=packed, pad_id=0)
    with models.use("policy"):
        outputs = models(batch, NEEDS)
        loss = outputs.logprobs.sum() + 0.3 * outputs.entropy.sum() + (outputs.values**2).sum()
        loss.backward()
    return [row.detach() for row in split_by_response(outputs.logprobs, batch)], collect_gradients(models)


def fill_head_weights(models) -> None:
    with torch.no_grad():
        for parameter in models.heads.parameters():
            parameter.copy_(torch.linspace(-0.3, 0.3, parameter.numel()).view_as(parameter))


@pytest.mark.sample("gpt_neox")
@pytest.mark.parametrize("architecture", PACKED_FAMILIES)
def test_packed_gradients_match_separate_rows_with_checkpointing_and_peft(architecture: str) -> None:
    logprobs, actual_gradients = _compute_logprobs_and_gradients(architecture, torch.float64, packed=True)
    expected, expected_gradients = _compute_logprobs_and_gradients(architecture, torch.float64, packed=False)
    bound = 1e-6 if architecture in FAMILIES_WITH_FP32_NORM else 1e-12
    assert max(float((a - b).abs().max()) for a, b in zip(logprobs, expected, strict=True)) < bound
    assert relative_error(actual_gradients, expected_gradients) < bound


@pytest.mark.sample("False-gemma2")
@pytest.mark.parametrize("architecture", ["llama", "opt", "gemma2"])
@pytest.mark.parametrize("lora", [True, False])
def test_fp32_gradients_agree_within_one_in_a_hundred_thousand(architecture: str, lora: bool) -> None:
    _, actual = _compute_logprobs_and_gradients(architecture, torch.float32, packed=True, lora=lora)
    _, expected = _compute_logprobs_and_gradients(architecture, torch.float32, packed=False, lora=lora)
    assert relative_error(actual, expected) < 1e-5


def test_checkpointing_changes_gradients_only_by_rounding() -> None:
    """Without checkpointing, the last MLP processes fewer rows at once."""
    _, with_it = _compute_logprobs_and_gradients("llama", torch.float64, packed=True, checkpointing=True)
    _, without = _compute_logprobs_and_gradients("llama", torch.float64, packed=True, checkpointing=False)
    assert relative_error(with_it, without) < 1e-13


def test_packed_logprobs_match_transformers_on_each_sequence() -> None:
    role_models = build_tiny_models(("policy",), architecture="llama")
    batch = token_batch(TREES, packed=True, pad_id=0)
    with torch.no_grad(), role_models.use("policy"):
        rows = split_by_response(role_models(batch, frozenset({"logprobs"})).logprobs, batch)
    plain = build_tiny_base("llama").model
    plain.set_attn_implementation("eager")
    for tree, actual in zip(separate_responses(TREES), rows, strict=True):
        ids = torch.tensor([[*tree.prompt, *tree.responses[0]]])
        with torch.no_grad():
            expected = plain(ids).logits.log_softmax(-1)[0, :-1].gather(1, ids[0, 1:, None])[:, 0]
        torch.testing.assert_close(actual, expected[max(len(tree.prompt) - 1, 0) :], atol=1e-5, rtol=0)


def test_a_dense_mask_of_a_long_row_is_refused() -> None:
    batch = token_batch([Tree((), ((0,) * 4097,))], packed=True, pad_id=0)
    with pytest.raises(ModelError, match="4096"):
        Forest.of(batch).dense(None)

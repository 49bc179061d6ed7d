"""Tests the full KL divergence and outputs restricted to a support against torch.distributions."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import Tensor
from torch.distributions import Categorical, kl_divergence

from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.roles import Models
from fairlead.types import Support, TokenBatch
from tests.tiny import TREES, build_tiny_models, separate_responses

PROMPTED = TREES[:2]
"""Trees that have a prompt, so that every response token contributes to the loss."""


def _create_support(number: int) -> tuple[Support, list[set[int] | None]]:
    """Return a support as tensors and as sets of kept tokens.

    Every third position keeps a few tokens, every fifth bans one token, and the others allow the full vocabulary.
    """
    ids = torch.cat([torch.tensor(response) for tree in PROMPTED for response in tree.responses]).tolist()
    kept = [sorted({token, 2, 60 + at}) if at % 3 == 0 else [] for at, token in enumerate(ids)]
    banned = [61 if at % 5 == 1 else -1 for at in range(number)]
    tensors = torch.tensor([t for each in kept for t in each]), torch.tensor(list(map(len, kept))), torch.tensor(banned)
    return Support(*tensors), [set(each) if each else None for each in kept]


def _compute_logits(models: Models, tree: Tree, temperature: float) -> Tensor:
    """Return the active role's logits before each token of a single response, using transformers' attention."""
    network = models.active_network()
    network.set_attn_implementation("sdpa")
    ids = torch.tensor([[*tree.prompt, *tree.responses[0]]])
    logits = network(ids, attention_mask=torch.ones_like(ids)).logits[0, len(tree.prompt) - 1 : -1]
    network.set_attn_implementation("fairlead")
    return logits / temperature


def _create_batch(with_support: bool) -> tuple[TokenBatch, list[Tensor]]:
    """Return a batch of all trees and, for each response, a [length, V] mask of the tokens that can be sampled."""
    batch = token_batch(PROMPTED, packed=True, pad_id=0)
    number = int(batch.loss_mask.sum())
    lengths = [len(tree.responses[0]) for tree in separate_responses(PROMPTED)]
    mask = torch.ones(number, 320, dtype=torch.bool)
    if with_support:
        support, sets = _create_support(number)
        for at, tokens in enumerate(sets):
            if tokens is not None:
                mask[at] = torch.tensor([token in tokens for token in range(320)])
            if support.banned[at] >= 0:
                mask[at, support.banned[at]] = False
        batch = replace(batch, support=support)
    return batch, list(mask.split(lengths))


@pytest.mark.sample("full-False")
@pytest.mark.parametrize("with_support", [False, True])
@pytest.mark.parametrize("options", [{"lora": True, "spread": 0.5}, {"reference": "moving"}], ids=["lora", "full"])
def test_divergence_is_the_kl_between_the_policy_and_the_reference(
    with_support: bool, options: dict[str, object]
) -> None:
    role_models = build_tiny_models(("policy", "reference"), dtype=torch.float64, **options)  # pyright: ignore[reportArgumentType]
    if "lora" not in options:
        with torch.no_grad():
            role_models.causal.get_output_embeddings().weight.mul_(3.0)
    batch, masks = _create_batch(with_support)
    divergence = role_models.divergence(batch, 0.7)
    assert not divergence.requires_grad and not bool(divergence[~batch.loss_mask].any())
    for tree, mask, actual in zip(
        separate_responses(PROMPTED), masks, split_by_response(divergence, batch), strict=True
    ):
        logits: list[Tensor] = []
        for role in ("policy", "reference"):
            with torch.no_grad(), role_models.use(role):
                logits.append(_compute_logits(role_models, tree, 0.7).masked_fill(~mask, -torch.inf))
        expected = torch.stack(
            [
                kl_divergence(Categorical(logits=a[m]), Categorical(logits=b[m]))
                for a, b, m in zip(*logits, mask, strict=True)
            ]
        )
        torch.testing.assert_close(actual, expected, rtol=0, atol=1e-7)
    assert float(divergence.max()) > 1e-3


def test_every_model_output_is_restricted_to_the_support() -> None:
    role_models = build_tiny_models(("policy",), dtype=torch.float64, spread=0.5)
    batch, masks = _create_batch(True)
    with torch.no_grad(), role_models.use("policy"):
        outputs = role_models(batch, frozenset({"logprobs", "entropy", "collision", "mean_logit"}), 0.7)
        names = ("logprobs", "entropy", "collision", "mean_logit")
        per_response = zip(*(split_by_response(getattr(outputs, name), batch) for name in names), strict=True)
        for tree, mask, actual in zip(separate_responses(PROMPTED), masks, per_response, strict=True):
            logits = _compute_logits(role_models, tree, 0.7).masked_fill(~mask, -torch.inf)
            distribution = Categorical(logits=logits)
            expected = (
                distribution.log_prob(torch.tensor(tree.responses[0])),
                torch.special.entr(distribution.probs).sum(1),
                (distribution.probs**2).sum(1).log(),
                torch.stack([row[m].mean() for row, m in zip(logits, mask, strict=True)]),
            )
            for ours, theirs in zip(actual, expected, strict=True):
                torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-6)

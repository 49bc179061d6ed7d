"""Measures how far the policy has moved on a few fixed texts. Their initial log-probabilities replace a reference."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby

import torch
from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.data.rendering.render import Tree
from fairlead.ops.convert import to_list
from fairlead.ops.kl import k3
from fairlead.rollout.measure import measure_tokens

MAX_LOG_RATIO = 3.0
"""k3 is exponential in the log-ratio. Without a cap, one token that became likely could dominate the estimate."""
PERTURBATION = 2**-7
PERTURBED_EVERY = 32
"""The last bit of bfloat16, in a few features. That is negligible, but it changes how later results are rounded."""


def compute_logprobs(stage: RunContext, trees: Sequence[Tree], temperature: float = 1.0) -> list[float]:
    """Return the policy's log-probability of every response token. All ranks share the work and get the result."""
    share = [trees[index] for index in stage.ranks.split_range(len(trees))]
    merged, positions = merge_by_prompt(share)
    with stage.models.gathered_weights():
        tokens = measure_tokens(stage.models, merged, temperature=temperature, budget=stage.budget.tokens, others=())
    assert tokens.behaviour_logprobs is not None
    return to_list(stage.ranks.gather_concat([tokens.behaviour_logprobs[position] for position in positions]))


def compute_response_logprobs(stage: RunContext, trees: Sequence[Tree], role: str) -> list[Tensor]:
    """Return the log-probabilities [length] of each response under the role "policy" or "reference", on this rank."""
    if not trees:
        return []
    is_policy = role == "policy"
    merged, positions = merge_by_prompt(trees)
    tokens = measure_tokens(
        stage.models,
        merged,
        temperature=1.0,
        budget=stage.budget.tokens,
        policy=is_policy,
        others=() if is_policy else (role,),
        progress=stage.progress,
    )
    logprobs = tokens.behaviour_logprobs if is_policy else tokens.reference_logprobs
    assert logprobs is not None
    return [logprobs[position] for position in positions]


def merge_by_prompt(trees: Sequence[Tree]) -> tuple[list[Tree], list[int]]:
    """Return one tree per distinct prompt, and the new position of each response.

    The prompts are sorted, so that neighbours share their beginning.
    """
    prompts = [(tree.prompt, tree.prompt_mask) for tree in trees for _ in tree.responses]
    responses = [response for tree in trees for response in tree.responses]
    inserts = [each for tree in trees for each in tree.inserts]
    order = sorted(range(len(prompts)), key=lambda index: prompts[index])
    merged: list[Tree] = []
    for (prompt, mask), group in groupby(order, key=lambda index: prompts[index]):
        indices = list(group)
        merged.append(Tree(prompt, [responses[i] for i in indices], mask, [inserts[i] for i in indices]))
    positions = [0] * len(order)
    for position, index in enumerate(order):
        positions[index] = position
    return merged, positions


def sum_kl(before: Sequence[float], after: Sequence[float]) -> float:
    """Sum the k3 estimate of KL(before || after) over tokens, in nats."""
    old = torch.tensor(before, dtype=torch.float64)
    new = torch.tensor(after, dtype=torch.float64)
    return float(k3(old, torch.minimum(new, old + MAX_LOG_RATIO)).sum())


def measure_noise(stage: RunContext, compute: Callable[[], list[float]], logprobs: Sequence[float]) -> float:
    """Return the `sum_kl` that rounding alone causes in ``logprobs``, which ``compute`` returned.

    The same pass would give the same bits, so it is repeated with slightly changed token embeddings.
    """
    if stage.models.full_precision:
        return 0.0

    def perturb(_module: object, _inputs: object, embeddings: Tensor) -> Tensor:
        is_perturbed = torch.arange(embeddings.shape[-1], device=embeddings.device) % PERTURBED_EVERY == 0
        return embeddings + embeddings * is_perturbed * PERTURBATION

    with stage.models.causal.get_input_embeddings().register_forward_hook(perturb):
        return sum_kl(logprobs, compute())

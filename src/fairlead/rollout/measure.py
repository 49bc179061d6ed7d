"""Computes the per-token log-probabilities, entropy and values of sampled responses, without gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import accumulate, groupby
from operator import itemgetter

import torch
from torch import Tensor

from fairlead.data.batching.pack import micro_batches, split_by_response, split_large_trees, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.roles import Models
from fairlead.rollout.buffer import list_mask_ids
from fairlead.rollout.token_data import PerToken, TokenData
from fairlead.types import (
    ShowProgress,
    Support,
    no_progress,
    track_progress,
)


@torch.no_grad()
def measure_tokens(
    models: Models,
    trees: Sequence[Tree],
    *,
    temperature: float,
    budget: int,
    support_of: Callable[[Sequence[int]], Support | None] = lambda _: None,
    policy: bool = True,
    others: Sequence[str] = ("value", "reference"),
    entropy: bool = False,
    whole_kl: bool = False,
    progress: ShowProgress = no_progress,
) -> TokenData:
    """Run the models over the responses in ``trees`` and return their per-token outputs.

    Identical responses to a prompt, which are common once a policy has learned its task, are computed once.

    Args:
        budget: The number of tokens per forward pass.
        support_of: Maps response indices to the tokens that could be sampled at their positions.
        policy: Whether to compute ``behaviour_logprobs``.
        others: The other roles to run, if the models have them: "value" computes ``value_estimates``, and "reference"
            computes ``reference_logprobs``.
        entropy: Whether to compute ``entropy``.
        whole_kl: Whether to compute ``full_kl``.
    """
    tokens, outputs_by_role = _plan_outputs(models, policy=policy, others=others, entropy=entropy)
    if whole_kl:
        tokens.full_kl = []
    models.prepare_images(tree.prompt for tree in trees)
    lengths = [len(response) for tree in trees for response in tree.responses]
    mask_ids = list_mask_ids(support_of(range(len(lengths))) if lengths else None, lengths)
    trees, distinct, copies = _remove_copies(trees, mask_ids)
    trees = split_large_trees(trees, budget, packed=models.forest)
    offsets = list(accumulate((len(tree.responses) for tree in trees), initial=0))
    models.eval()

    def measure(pairs: Sequence[tuple[int, int]]) -> list[tuple[PerToken, PerToken]]:
        """Return pairs of a destination and its new rows. This may be retried, so it must not append anything."""
        parts: list[Tree] = []
        for position, own in groupby(pairs, itemgetter(0)):
            tree = trees[position]
            indices = [index for _, index in own]
            parts.append(tree if len(indices) == len(tree.responses) else tree.select(indices))
        batch = token_batch(parts, packed=models.forest, pad_id=0)
        responses = [distinct[offsets[tree] + index] for tree, index in pairs]
        batch = replace(batch, support=support_of(responses))
        device_batch = batch.to(models.device)
        results: list[tuple[PerToken, Tensor]] = []
        for role, destinations in outputs_by_role.items():
            if destinations:
                with models.use(role):
                    outputs = models(device_batch, frozenset(destinations), temperature)
                results += [(rows, getattr(outputs, name)) for name, rows in destinations.items()]
        if tokens.full_kl is not None:
            results.append((tokens.full_kl, models.divergence(device_batch, temperature)))
        return [(destination, split_by_response(values.float().cpu(), batch)) for destination, values in results]

    groups = micro_batches([tree.num_tokens for tree in trees], budget, packed=models.forest)
    for group in track_progress(groups, progress("log-probabilities of responses", len(trees), "prompts")):
        # Each item is one response of a tree, so that even a single prompt can be split if memory runs out.
        pairs = [(tree, index) for tree in group for index in range(offsets[tree + 1] - offsets[tree])]
        for results in models.batch_limits.map("computing log-probabilities", measure, pairs):
            for destination, rows in results:
                destination.extend(rows)
    models.train()
    for rows in (tokens.full_kl, *(rows for outputs in outputs_by_role.values() for rows in outputs.values())):
        if rows is not None:
            rows[:] = [rows[position] for position in copies]
    return tokens


def _plan_outputs(
    models: Models, *, policy: bool, others: Sequence[str], entropy: bool
) -> tuple[TokenData, dict[str, dict[str, PerToken]]]:
    """Return an empty result and, for each role, the fields of `Outputs` to compute with the list for each of them."""
    tokens = TokenData()
    outputs_by_role: dict[str, dict[str, PerToken]] = {"policy": {}}

    def collect(role: str, name: str) -> PerToken:
        rows: PerToken = []
        outputs_by_role.setdefault(role, {})[name] = rows
        return rows

    if policy:
        tokens.behaviour_logprobs = collect("policy", "logprobs")
    if entropy:
        tokens.entropy = collect("policy", "entropy")
    if "value" in models.roles and "value" in others:
        value_role = "policy" if models.value_shares_trunk else "value"
        tokens.value_estimates = collect(value_role, "values")
    if "reference" in models.roles and "reference" in others:
        tokens.reference_logprobs = collect("reference", "logprobs")
    return tokens, outputs_by_role


def _remove_copies(
    trees: Sequence[Tree], mask_ids: Sequence[tuple[int, ...]]
) -> tuple[list[Tree], list[int], list[int]]:
    """Return the trees with distinct responses, the former indices of those, and each response's new index."""
    reduced = list[Tree]()
    distinct = list[int]()
    copies = list[int]()
    for tree in trees:
        own_masks = mask_ids[len(copies) : len(copies) + len(tree.responses)]
        keys = list(zip(tree.responses, tree.inserts, own_masks, strict=True))
        firsts = sorted({keys.index(key) for key in keys})
        new_indices = {first: len(distinct) + number for number, first in enumerate(firsts)}
        distinct += [len(copies) + first for first in firsts]
        copies += [new_indices[keys.index(key)] for key in keys]
        reduced.append(tree if len(firsts) == len(keys) else tree.select(firsts))
    return reduced, distinct, copies

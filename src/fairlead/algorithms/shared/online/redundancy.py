"""Removes the responses of a minibatch that cannot change the gradient of the clipped surrogate loss."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True, slots=True)
class Reduction:
    groups: list[list[int]]
    """The remaining responses of each prompt that has any."""
    advantages: list[Tensor]
    """The advantages of all responses. A response that replaces its duplicates has their sum."""
    removed_counts: Mapping[str, float]
    """The tokens and sequences that were removed. They still belong in the loss's denominator."""


def remove_redundant(
    groups: Sequence[Sequence[int]],
    responses: Sequence[tuple[int, ...]],
    advantages: Sequence[Tensor],
    contexts: Sequence[object] = (),
) -> Reduction:
    """Drop the responses whose advantages are all zero, and merge identical responses to a prompt.

    ``groups`` lists the indices of each prompt's responses. The surrogate scales with a positive factor on the
    advantages, so k duplicates with equal advantages have the loss of one with k times these advantages. This is exact
    only if the loss has no other term. At least one response remains, because the optimizer still takes its step.
    Responses are identical only if their ``contexts`` are too, such as the results of their tools.
    """
    summed = list(advantages)
    remaining = list[list[int]]()
    contents = list(zip(responses, contexts or [()] * len(responses), strict=True))
    for group in groups:
        kept: list[int] = []
        for index in (index for index in group if bool(advantages[index].any())):
            twins = (other for other in kept if contents[other] == contents[index])
            twin = next((other for other in twins if torch.equal(advantages[other], advantages[index])), None)
            if twin is None:
                kept.append(index)
            else:
                summed[twin] = summed[twin] + advantages[index]
        remaining += [kept] if kept else []
    everything = [index for group in groups for index in group]
    remaining = remaining or [[min(everything, key=lambda index: len(responses[index]))]]
    removed = set(everything).difference(*remaining)
    counts = {"token": float(sum(len(responses[index]) for index in removed)), "sequence": float(len(removed))}
    return Reduction(remaining, summed, counts)

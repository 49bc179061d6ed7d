"""Takes the gradient off the ending of a rejected response if the chosen response has the same one.

The easiest way to make a rejected response unlikely is not to end it, and greedy responses then go on and repeat
themselves (compare Llama 3, section 4.1.4). The value of the loss does not change.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from fairlead.algorithms.settings.tuning import get_tuning
from fairlead.run.interventions.base import Intervention, NotApplicableError, Setup
from fairlead.types import LossFn, Metrics, Outputs, Pass, Preference, PreferenceBatch, TokenBatch

ENDING_TOKENS = 2
"""The length of a protected ending: typically a full stop and the end token."""


class ProtectedEndings(Intervention):
    name = "protected_endings"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        algorithm = setup.algorithm
        settings = setup.stage.settings
        # A custom algorithm shows that its loss is of this kind by declaring a likelihood term.
        is_declared = algorithm.safeguard(settings) is not None and algorithm.record(settings) is Preference
        if get_tuning(settings).contrasts != "pairs" and not is_declared:
            raise NotApplicableError("the loss does not contrast two responses")

    def adjust_passes(self, passes: tuple[Pass, ...]) -> tuple[Pass, ...]:
        first, *others = passes
        terms = (replace(term, fn=partial(_call_with_protected_endings, term.fn)) for term in first.terms)
        return (replace(first, terms=tuple(terms)), *others)


def _call_with_protected_endings(loss: LossFn[Any], outputs: Outputs, batch: TokenBatch) -> tuple[Tensor, Metrics]:
    if isinstance(batch, PreferenceBatch):
        logprobs = outputs.logprobs
        outputs = outputs.with_logprobs(torch.where(find_shared_endings(batch), logprobs.detach(), logprobs))
    return loss(outputs, batch)


def find_shared_endings(batch: PreferenceBatch) -> Tensor:
    """Return a mask [B, T] of the last tokens of each rejected response that the chosen response also ends with."""
    ids = batch.input_ids.flatten()
    in_loss = batch.loss_mask.flatten()
    chosen = batch.sequence_ends[batch.chosen]
    rejected = batch.sequence_ends[batch.rejected]
    mask = torch.zeros_like(in_loss)
    is_shared = torch.ones_like(chosen, dtype=torch.bool)
    owners = batch.sequence_ids.flatten()
    for offset in range(ENDING_TOKENS):  # The tokens of a response are adjacent.
        left = chosen - offset
        right = rejected - offset
        is_shared &= (ids[left] == ids[right]) & in_loss[left] & in_loss[right]
        is_shared &= (owners[left] == batch.chosen) & (owners[right] == batch.rejected)
        mask[right] |= is_shared
    return mask.view_as(batch.loss_mask)

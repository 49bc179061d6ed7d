"""Collects what the decoding loop records about each token, so that the host reads many steps in one transfer."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from fairlead.ops.sampling import kept_tokens
from fairlead.rollout.sampling.responses import SampledTokens, split_kept
from fairlead.utils import devices

MAX_MASK_ELEMENTS = 2**30
"""On a GPU, `nonzero` supports fewer than 2^31 elements."""


class DrawLog:
    """Holds the tensors of several steps on the device, and later adds their values to the responses."""

    def __init__(self) -> None:
        self._responses: list[SampledTokens] = []
        self._logprobs: list[Tensor] = []
        self._values: list[Tensor] = []
        self._truncated: list[SampledTokens] = []
        self._masks: list[Tensor] = []
        self._counts: list[Tensor] = []

    def __len__(self) -> int:
        return len(self._logprobs)

    def add(self, responses: Sequence[SampledTokens], logprobs: Tensor, values: Tensor | None) -> None:
        self._responses += responses
        self._logprobs.append(logprobs)
        if values is not None:
            self._values.append(values)

    def add_candidates(self, responses: Sequence[SampledTokens], logits: Tensor) -> None:
        """Record which tokens top-k and top-p have left in ``logits`` [R, V]."""
        if not devices.is_accelerator(logits.device):
            _append_candidates(responses, *kept_tokens(logits))
            return

        # The size of a list of tokens depends on the logits, so the host would have to wait for it.
        self._truncated += responses
        self._masks.append(logits > -torch.inf)
        self._counts.append(self._masks[-1].sum(1, dtype=torch.int32))

    def read_candidates(self) -> None:
        """Add the candidates to their responses. Call this whenever the host waits anyway, since masks are large."""
        if not self._masks:
            return
        masks = torch.cat(self._masks)
        ids = [part.nonzero()[:, 1] for part in masks.split(MAX_MASK_ELEMENTS // masks.shape[1])]
        _append_candidates(self._truncated, torch.cat(ids), torch.cat(self._counts))
        self._truncated = []
        self._masks = []
        self._counts = []

    def flush(self) -> None:
        """Add the log-probabilities and values to their responses."""
        if self._logprobs:
            for response, logprob in zip(self._responses, torch.cat(self._logprobs).tolist(), strict=True):
                response.logprobs.append(logprob)
        if self._values:
            for response, value in zip(self._responses, torch.cat(self._values).tolist(), strict=True):
                response.values.append(value)
        self._responses = []
        self._logprobs = []
        self._values = []


def _append_candidates(responses: Sequence[SampledTokens], ids: Tensor, counts: Tensor) -> None:
    for response, candidates in zip(responses, split_kept(ids, counts), strict=True):
        response.kept.append(candidates)

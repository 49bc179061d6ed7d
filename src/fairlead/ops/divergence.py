"""Divergences between a student's and a teacher's next-token distributions, computed in chunks of rows."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint  # pyright: ignore[reportUnknownVariableType]

from fairlead.ops.logprobs import Readout, rows_per_chunk

LOGITS_PER_CHUNK = 4
"""About this many tensors of the vocabulary's width are in memory at a time."""


def compute_divergence(student: Tensor, teacher: Tensor, beta: float) -> Tensor:
    """Return the divergence [N] in nats, from log-probabilities [N, V].

    ``beta`` 1 gives KL(student || teacher) and 0 gives KL(teacher || student). A value in between gives the generalised
    Jensen-Shannon divergence (Agarwal et al. 2024, equation 1).
    """

    def kl(first: Tensor, second: Tensor) -> Tensor:
        return (first.exp() * (first - second)).sum(1)

    # The Jensen-Shannon divergence vanishes at both ends, so they are defined by its scaled limits.
    if beta == 0:
        return kl(teacher, student)
    if beta == 1:
        return kl(student, teacher)

    mixture = torch.logaddexp(student + math.log(1 - beta), teacher + math.log(beta))
    return beta * kl(teacher, mixture) + (1 - beta) * kl(student, mixture)


def coarsen_logprobs(logits: Tensor, tokens: Tensor) -> Tensor:
    """Return the log-probabilities [N, K + 1] of ``tokens`` [N, K] and of all other tokens together."""
    others = logits.scatter(1, tokens, -torch.inf).logsumexp(1, keepdim=True)
    return torch.cat([logits.gather(1, tokens), others], dim=1).log_softmax(1)


def read_logits(source: Readout | Tensor, rows: slice) -> Tensor:
    """Return some rows [R, V] of the logits, or of those that hidden states give, in at least fp32."""
    if isinstance(source, Tensor):
        return source[rows].to(torch.promote_types(source.dtype, torch.float32))
    dtype = source.hidden.dtype
    logits = F.linear(
        source.hidden[rows], source.weight.to(dtype), None if source.bias is None else source.bias.to(dtype)
    )
    if source.low_rank is not None:
        reduced, up = source.low_rank
        logits = logits + F.linear(reduced[rows].to(dtype), up.to(dtype))
    logits = read_logits(logits, slice(None))
    logits = logits if source.scale == 1 else logits * source.scale
    return logits if source.cap is None else source.cap * torch.tanh(logits / source.cap)


def map_logits(source: Readout | Tensor, function: Callable[[Tensor, slice], Tensor]) -> Tensor:
    """Return ``function(logits, rows)`` [N] over chunks of rows. The backward pass computes each chunk again."""
    inputs, width = (source, source.shape[1]) if isinstance(source, Tensor) else (source.hidden, len(source.weight))
    size = rows_per_chunk(LOGITS_PER_CHUNK * width, on_gpu=not inputs.is_cpu)

    def compute(rows: slice) -> Tensor:
        return function(read_logits(source, rows), rows)

    chunks = [slice(start, start + size) for start in range(0, max(1, len(inputs)), size)]
    return torch.cat([checkpoint(compute, rows, use_reentrant=False, preserve_rng_state=False) for rows in chunks])

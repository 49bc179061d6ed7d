"""Sums, whitening and per-sequence reductions over the tokens that a mask selects."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F


def masked_sum(values: Tensor, mask: Tensor) -> Tensor:
    """Return the scalar sum of ``values`` where ``mask`` is true. NaNs outside the mask are ignored."""
    return torch.where(mask, values, 0.0).sum()


def select_rows(values: Tensor, indices: Tensor) -> Tensor:
    """Return the rows of ``values`` [N, D] at ``indices``, with a reproducible gradient even if they repeat.

    Indexing adds the gradients of a repeated row in an arbitrary order on several CPU threads, and `index_select`
    does so on CUDA.
    """
    return F.embedding(indices, values)


def sequence_sums(values: Tensor, mask: Tensor, sequence_ids: Tensor, num_sequences: int) -> Tensor:
    """Sum per-token ``values`` [B, T] over the unmasked tokens of each sequence, and return [S]."""
    indices = sequence_ids.clamp(min=0).flatten()
    zeros = values.new_zeros(num_sequences)
    # Indexing with values[mask] would force a GPU to synchronise.
    return zeros.index_add(0, indices, torch.where(mask, values, 0).flatten())


def whiten(values: Tensor, mask: Tensor, *, center: bool = True) -> Tensor:
    """Scale ``values`` [B, T] to unit variance over the mask, and centre them if ``center``. The rest is set to
    zero.

    This uses the biased variance. Nothing is scaled if the mask has fewer than two tokens, or if all values are
    equal up to the rounding error of their mean.
    """
    count = mask.sum().clamp(min=1)
    mean = masked_sum(values, mask) / count
    variance = masked_sum((values - mean) ** 2, mask) / count

    # Equal values still differ from their rounded mean. Scaling would turn that noise into a full-sized signal.
    rounding_variance = (16 * torch.finfo(values.dtype).eps * mean) ** 2
    values_differ = variance > rounding_variance.clamp(min=1e-16)
    scale = torch.where(values_differ, variance, torch.ones_like(variance)).rsqrt()

    shifted = values - mean if center else values
    return torch.where(mask, shifted * scale, 0.0)

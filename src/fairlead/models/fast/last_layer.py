"""Runs the last layer's MLP only on the tokens whose output is used.

No later layer reads the final states of prompt tokens, and a reward score needs only the last token of a response.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from fairlead.models.fast.kernels import is_gated_mlp
from fairlead.types import TokenBatch

MAX_NEEDED_SHARE = 0.8
"""If more than this share of the tokens is needed, all of them are computed."""


def find_needed_positions(batch: TokenBatch, *, tokens: bool, ends: bool) -> Tensor:
    """Return the flat [B, T] indices [N] whose last hidden states are needed.

    These are the position before each target token if ``tokens`` is set, and each sequence's end if ``ends`` is set.
    """
    is_read = torch.zeros(batch.input_ids.numel(), dtype=torch.bool, device=batch.input_ids.device)
    if tokens:
        rows, columns = batch.loss_mask.nonzero(as_tuple=True)
        is_read[rows * batch.input_ids.shape[1] + batch.previous[rows, columns]] = True
    if ends:
        is_read[batch.sequence_ends] = True
    return is_read.nonzero()[:, 0]


@contextmanager
def restrict_last_mlp(network: Any, places: Tensor, number: int) -> Iterator[None]:
    """Temporarily run the last MLP only at the flat indices ``places`` [N], and return zeros elsewhere.

    ``number`` is B * T. This has no effect if the MLP is not a known gated MLP, or if it would skip too few tokens.
    """
    mlp = getattr(getattr(network.get_decoder(), "layers", [None])[-1], "mlp", None)
    if mlp is None or not is_gated_mlp(mlp) or len(places) > MAX_NEEDED_SHARE * number:
        yield
        return
    patched = vars(mlp).get("forward")
    forward = mlp.forward
    mlp.forward = partial(_forward_at, places, forward)
    try:
        yield
    finally:
        if patched is None:
            del mlp.forward
        else:
            mlp.forward = patched


def _forward_at(indices: Tensor, forward: Any, states: Tensor) -> Tensor:
    flat = states.flatten(0, -2)
    output = forward(flat[indices])
    return output.new_zeros(len(flat), output.shape[-1]).index_copy(0, indices, output).view(*states.shape[:-1], -1)

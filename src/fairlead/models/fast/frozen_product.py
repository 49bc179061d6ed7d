"""The matmul with the frozen weights of several linear layers, plus a low-rank update, as one operator.

The compiler does not look inside. It would add the update to a product that is already rounded, which loses small
updates (see `lora_layers`), and it would keep dequantised weights for the backward pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.models.loading.quantised_linear import find_dequantiser
from fairlead.ops.compilation import resolve_handle
from fairlead.ops.half_precision import add_factors_to_product


class JoinedWeights:
    """Reads the weights of linear layers with the same input as one matrix [sum of O, I]."""

    def __init__(self, layers: Sequence[Any]) -> None:
        self._layers = layers
        self.shapes = [get_weight_shape(layer) for layer in layers]

    @property
    def is_one_matrix(self) -> bool:
        """Whether `read` copies nothing, given the dtype of the weights."""
        weights = [layer.weight for layer in self._layers]
        if any(find_dequantiser(layer, torch.float32) for layer in self._layers):
            return False
        return len(weights) == 1 or (isinstance(self._layers[0], nn.Linear) and _are_adjacent(weights))

    @torch.no_grad()
    def make_adjacent(self) -> None:
        """Move plain weights next to each other in memory, so that reading them copies nothing."""
        weights = [layer.weight for layer in self._layers]
        if len(weights) > 1 and all(type(layer) is nn.Linear for layer in self._layers) and not _are_adjacent(weights):
            for weight, part in zip(weights, torch.cat(weights).split([len(each) for each in weights]), strict=True):
                weight.data = part

    def read(self, dtype: torch.dtype) -> Tensor:
        dequantisers = [find_dequantiser(layer, dtype) for layer in self._layers]
        heights = [height for height, _ in self.shapes]
        shape = (sum(heights), self.shapes[0][1])
        if all(dequantisers):
            matrix = self._layers[0].weight.data.new_empty(shape, dtype=dtype)
            for dequantise, part in zip(filter(None, dequantisers), matrix.split(heights), strict=True):
                dequantise(out=part)
            return matrix

        # GPT-2 stores its weights transposed.
        weights = [layer.weight if isinstance(layer, nn.Linear) else layer.weight.t() for layer in self._layers]
        if len(weights) == 1:
            return weights[0].to(dtype)
        if _are_adjacent(weights):
            return weights[0].as_strided(shape, (shape[1], 1)).to(dtype)
        return torch.cat(weights).to(dtype)


def get_weight_shape(layer: Any) -> tuple[int, int]:
    """Return the numbers of outputs and inputs of a linear layer, however it stores its weight."""
    if type(layer).__name__ == "Conv1D":
        return layer.nf, layer.nx
    return layer.out_features, layer.in_features


def _are_adjacent(weights: Sequence[Tensor]) -> bool:
    storage = weights[0].untyped_storage()
    is_in_order = all(first.data_ptr() + first.nbytes == second.data_ptr() for first, second in pairwise(weights))
    return is_in_order and all(each.is_contiguous() and each.untyped_storage() is storage for each in weights)


def multiply(rows: Tensor, reduced: Tensor | None, up: Tensor | None, handle: Tensor, width: int) -> Tensor:
    """Return ``rows @ weights.T + reduced @ up.T`` [N, width], rounded once. ``handle`` carries the `JoinedWeights`."""
    return torch.ops.fairlead.frozen_product(rows, reduced, up, handle, width)


def _forward(rows: Tensor, reduced: Tensor | None, up: Tensor | None, handle: Tensor, _width: int) -> Tensor:
    weights = resolve_handle(handle).read(rows.dtype)
    if reduced is None or up is None:
        return torch.mm(rows, weights.t())
    return add_factors_to_product(reduced, up, rows, weights)


def _backward(gradient: Tensor, handle: Tensor, _width: int) -> Tensor:
    return torch.mm(gradient, resolve_handle(handle).read(gradient.dtype))


def _describe(rows: Tensor, *arguments: Any) -> Tensor:
    """Both operators return a row for each one that they get, and their last argument is its width."""
    return rows.new_empty(rows.shape[0], arguments[-1])


def _save_inputs(ctx: Any, inputs: tuple[Any, ...], output: Tensor) -> None:
    rows, reduced, up, handle, _ = inputs
    ctx.width = rows.shape[1]
    ctx.save_for_backward(reduced, up, handle)


def _differentiate(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
    reduced, up, handle = ctx.saved_tensors
    needs_rows, needs_reduced, needs_up = ctx.needs_input_grad[:3]
    grad_rows = torch.ops.fairlead.frozen_product_backward(gradient, handle, ctx.width) if needs_rows else None
    grad_reduced = gradient @ up if needs_reduced else None
    grad_up = gradient.t() @ reduced if needs_up else None
    return grad_rows, grad_reduced, grad_up, None, None


_LIBRARY = torch.library.Library("fairlead", "FRAGMENT")
_LIBRARY.define("frozen_product(Tensor rows, Tensor? reduced, Tensor? up, Tensor handle, int width) -> Tensor")
_LIBRARY.define("frozen_product_backward(Tensor gradient, Tensor handle, int width) -> Tensor")
_LIBRARY.impl("frozen_product", _forward, "CompositeExplicitAutograd")
_LIBRARY.impl("frozen_product_backward", _backward, "CompositeExplicitAutograd")
torch.library.register_fake("fairlead::frozen_product", _describe, lib=_LIBRARY)
torch.library.register_fake("fairlead::frozen_product_backward", _describe, lib=_LIBRARY)
torch.library.register_autograd("fairlead::frozen_product", _differentiate, setup_context=_save_inputs, lib=_LIBRARY)

"""Counts the bytes of the weights that a rank of a sharded run gathers. The models are on the meta device."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import nn

from fairlead.models.lora.targets import is_multiplied
from fairlead.models.roles import Models
from fairlead.run.memory.sizes import is_marked_quantised, parameter_sizes


@dataclass(frozen=True, slots=True)
class GatheredBytes:
    outside_layers: int
    """The embeddings, the output heads and any vision tower."""
    largest_layer: int
    all_layers: int
    """Linear layers are counted in the dtype that they multiply in."""
    gradients: int
    """The whole gradients of the weights outside the layers and of one layer, before they are reduced to shards."""

    @property
    def without_gradients(self) -> int:
        """A layer is received in a buffer, and copied out of it."""
        return self.outside_layers + 2 * self.largest_layer

    @property
    def in_step(self) -> int:
        """FSDP receives each unit in a buffer and copies it out, and meanwhile fetches the next layer."""
        at_start = 2 * self.outside_layers
        in_layers = self.outside_layers + 3 * self.largest_layer
        return max(at_start, in_layers) + self.gradients


def count_gathered_bytes(models: Models) -> GatheredBytes:
    from fairlead.training.gathering import list_layers  # It imports DTensor, which is slow.

    replicated = models.list_replicated()
    sizes = {key: num_bytes for key, (_, num_bytes) in parameter_sizes(models).items()}
    layers = list_layers(models)
    if models.multiplies_in is not None:
        for module in nn.ModuleList(layers).modules():
            if is_multiplied(module) and not is_marked_quantised(module):
                for weight in module.parameters(recurse=False):
                    if weight.dtype == torch.float32:
                        sizes[id(weight)] = weight.numel() * models.multiplies_in.itemsize

    by_layer = [set(layer.parameters()) - replicated for layer in layers]
    outside = set(models.parameters()).difference(replicated, *by_layer)

    def count_weights(weights: set[nn.Parameter]) -> int:
        return sum(sizes[id(weight)] for weight in weights)

    def count_gradients(weights: set[nn.Parameter]) -> int:
        return sum(weight.nbytes for weight in weights if weight.requires_grad)

    return GatheredBytes(
        outside_layers=count_weights(outside),
        largest_layer=max(map(count_weights, by_layer)),
        all_layers=sum(map(count_weights, by_layer)),
        gradients=count_gradients(outside) + max(map(count_gradients, by_layer)),
    )

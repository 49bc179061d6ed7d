"""Runs a model's own decoder layers with joined projections, and compiles them if the backend says so.

Each layer gets a twin: the same modules and weights, but with `Projection`s in place of its frozen linear layers. The
twins take over only during a pass over a batch, so sampling, saving and the user's model see the original layers.

All twins of the same kind share one compiled graph, for every length and role. Passes without a gradient run that graph
too, and drop what it saves. That spares a compilation, and the reference rounds exactly as the policy does.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from fairlead.models import patches
from fairlead.models.fast import attention
from fairlead.models.fast.projections import Factors, Projection, ProjectionGroup, join_factors
from fairlead.models.patches import Patch
from fairlead.ops.compilation import compile_function, mark_varying

LayerFactors = Sequence[Factors | None]


class LayerTwin:
    """The twin of one decoder layer.

    Args:
        compiles: whether the twin is compiled. It then leaves out the hand-written kernels.
        trains_weights: whether some role trains the layer's own weights, and not only adapters.
    """

    def __init__(
        self, layer: nn.Module, groups: Sequence[ProjectionGroup], *, compiles: bool, trains_weights: bool
    ) -> None:
        self.layer = layer
        self.groups = groups
        self.uses_varlen = False
        """Whether the variable-length kernel has passed its check for this layer."""
        self.follows_mode = True
        """Whether training mode changes the result. If not, switching it needs no second graph."""
        self._compiles = compiles
        self._trains_weights = trains_weights
        projections = {
            member: Projection(group, index) for group in groups for index, member in enumerate(group.members)
        }
        self._copies = copy_layer(layer, projections, keeps_kernels=not compiles)
        self._twin = self._copies[layer]

    def run(self, factors: LayerFactors, checkpoint: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Compute the layer. ``checkpoint`` is the function that recomputes it in the backward pass, if any."""
        if checkpoint is not None and self.layer.training and torch.is_grad_enabled():
            return checkpoint(partial(self.run, factors, None, **kwargs), *args)

        is_training = self.layer.training or not self.follows_mode
        for module, twin in self._copies.items():
            twin._parameters.update(module._parameters)  # Sharding and graph capture exchange the parameters.
            vars(twin)["training"] = is_training
        if self._compiles:
            return self._run_compiled(factors, args, kwargs)
        return _call_layer(self._twin, self.groups, factors, args, kwargs)

    def _run_compiled(self, factors: LayerFactors, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        hidden, *others = args or [kwargs.pop("hidden_states")]
        weights = [weight for twin in self._copies.values() for weight in twin._parameters.values()]
        inputs = [leaf for leaf in tree_leaves((hidden, others, kwargs)) if isinstance(leaf, Tensor)]
        sources = (*inputs, *weights, *(each.up for each in factors if each is not None))
        needs_gradient = torch.is_grad_enabled() and any(each is not None and each.requires_grad for each in sources)

        # A graph is specific to which of its inputs require gradients, so they all do in every pass.
        hidden = _require_gradient(hidden)
        factors = [
            each and each._replace(down=_require_gradient(each.down), up=_require_gradient(each.up)) for each in factors
        ]
        if self._trains_weights and not needs_gradient:
            self._require_weight_gradients()

        _mark_batch_sizes([hidden, *inputs], *hidden.shape[:2])
        if "forest" in kwargs:
            kwargs["forest"] = attention.prepare_for_compiler(kwargs["forest"], uses_varlen=self.uses_varlen)

        call = partial(compile_function(_call_layer), self._twin, self.groups, factors, (hidden, *others), kwargs)
        if needs_gradient:
            return call()
        # The hooks hide the saved tensors from offloading and from gradient checkpointing.
        with torch.enable_grad(), torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda tensor: tensor):
            return tree_map_only(Tensor, Tensor.detach, call())

    def _require_weight_gradients(self) -> None:
        for twin in self._copies.values():
            for name, weight in twin._parameters.items():
                if weight is not None and not weight.requires_grad:
                    twin._parameters[name] = nn.Parameter(weight.detach())


def copy_layer(
    layer: nn.Module, replacements: Mapping[Any, nn.Module], *, keeps_kernels: bool
) -> dict[nn.Module, nn.Module]:
    """Return a shallow copy of each module in a layer. The copies have the ``replacements`` among their children."""
    copies: dict[nn.Module, nn.Module] = {}

    def copy(module: nn.Module) -> nn.Module:
        if module in replacements:
            return replacements[module]

        twin = copies[module] = object.__new__(type(module))  # FSDP's classes cannot be copied with `copy`.
        vars(twin).update(vars(module))
        vars(twin)["_parameters"] = dict(module._parameters)
        vars(twin)["_modules"] = {
            name: None if child is None else copy(child) for name, child in module._modules.items()
        }
        patches.rebind(twin)
        if not keeps_kernels:
            patches.discard(twin, Patch.KERNEL)
        return twin

    vars(copy(layer))["gradient_checkpointing"] = False
    return copies


def _call_layer(
    twin: nn.Module,
    groups: Sequence[ProjectionGroup],
    factors: LayerFactors,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> Any:
    for index, group in enumerate(groups):
        group.reset(factors[index])
    try:
        return twin.forward(*args, **kwargs)  # The original layer has run the hooks.
    finally:
        for group in groups:
            group.reset()


def _require_gradient(tensor: Tensor) -> Tensor:
    return tensor if tensor.requires_grad else tensor.detach().requires_grad_()


def _mark_batch_sizes(tensors: Sequence[Tensor], num_rows: int, length: int) -> None:
    """Mark the dimensions that have the size of the batch, whichever arguments a family gives to its layers."""
    for tensor in tensors:
        for dimension, size in enumerate(tensor.shape):
            if size > 1 and (size == length or (dimension == 0 and size == num_rows)):
                mark_varying(tensor, dimension)


class LayerStack:
    """The twins of all decoder layers of one network."""

    def __init__(self, twins: Sequence[LayerTwin]) -> None:
        self.twins = twins
        self._alike: dict[Hashable, list[ProjectionGroup]] = defaultdict(list)
        for twin in twins:
            for group in twin.groups:
                self._alike[group.describe()].append(group)

    def make_weights_adjacent(self) -> None:
        for twin in self.twins:
            for group in twin.groups:
                group.weights.make_adjacent()

    @contextmanager
    def use(self, adapter: str | None) -> Iterator[None]:
        """Let the twins compute one forward pass with this adapter. Its backward pass may follow after the block."""
        factors: dict[ProjectionGroup, Factors | None] = {}
        for groups in self._alike.values():
            factors.update(zip(groups, join_factors(groups, adapter), strict=True))

        forwards: dict[nn.Module, patches.Forward] = {}
        with ExitStack() as stack:
            for twin in self.twins:
                layer: Any = twin.layer
                checkpoint = None
                if layer.gradient_checkpointing:
                    # The twin takes this over. transformers would recompute the original layer, after the block.
                    checkpoint = layer._gradient_checkpointing_func
                    layer.gradient_checkpointing = False
                    stack.callback(setattr, layer, "gradient_checkpointing", True)
                forwards[layer] = partial(twin.run, [factors[group] for group in twin.groups], checkpoint)
            with patches.replace_forwards(forwards):
                yield

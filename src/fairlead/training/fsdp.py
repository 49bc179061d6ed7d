"""Shards weights, gradients and optimizer states across ranks with FSDP2.

This allows full fine-tuning of a model that does not fit on one device together with its optimizer state.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import ExitStack, contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor

from fairlead.errors import ConfigError
from fairlead.models.loading.load import ShardTarget
from fairlead.models.lora.targets import find_decoder_layers, is_linear
from fairlead.models.roles import Models
from fairlead.training.distributed import check_same_parameters
from fairlead.types import Ranks


def shard(models: Models, ranks: Ranks) -> None:
    """Shard every weight across the ranks. Gradients are summed over ranks, not averaged.

    A decoder layer is gathered for its own forward and backward pass. Everything else (embeddings, norms, heads) is
    gathered for the whole model call. Weights that are still on the CPU (see `Models.place`) are moved layer by
    layer, so a device never has all of them.

    Raises ConfigError for a configuration that cannot be sharded, and RanksError if the ranks have different models.
    """
    if models.is_peft:
        raise ConfigError(
            "train.shard=full does not support model.adapter: it shards only fully trained models",
            hint="set train.shard=none, which keeps the whole model on each rank",
        )
    if models.moving:
        raise ConfigError(
            "train.shard=full does not support a reference model that is updated (ref_model_sync_steps)",
            hint="set train.shard=none",
        )
    if ranks.size == 1:
        return
    check_same_parameters(models.trainable, ranks)
    place = models.place or ShardTarget(models.device, models.causal.dtype)
    mesh = init_device_mesh(place.device.type, (ranks.size,))
    models.trainable.clear()  # These references would keep every unsharded weight alive until the end.
    for network in (models.network, models.reference, models.value):
        if network is not None:
            for layer in cast(Iterable[nn.Module], network.get_submodule(find_decoder_layers(network)[0])):
                if not isinstance(layer, FSDPModule):  # A layer that networks share is sharded only once.
                    linear = [module for module in _move_parameters(layer, place).modules() if is_linear(module)]
                    if linear and models.multiplies_in is not None:
                        fully_shard(
                            linear, mesh=mesh, mp_policy=_build_precision_policy(models.multiplies_in, place.dtype)
                        )
                    fully_shard(layer, mesh=mesh)
    # Heads are always fp32, and FSDP needs a single dtype per group, so each head is its own group.
    for head in models.heads.values():
        fully_shard(head.to(place.device), mesh=mesh)
    fully_shard(_move_parameters(models, place), mesh=mesh)
    models.place = None
    for module in sharded_modules(models):
        module.set_gradient_divide_factor(1.0)
        module.set_force_sum_reduction_for_comms(True)
    models.exchanged()
    models.gathered_weights = GatheredWeights(models, ranks)
    ranks.is_sharded = True


def _build_precision_policy(compute: torch.dtype, stored: torch.dtype) -> MixedPrecisionPolicy:
    """Return a policy that gathers linear layers in the autocast dtype, and reduces gradients in the stored dtype.

    Otherwise autocast would cast each gathered weight and keep that copy until the backward pass.
    """
    return MixedPrecisionPolicy(param_dtype=compute, reduce_dtype=stored, cast_forward_inputs=False)


def _move_parameters(module: nn.Module, place: ShardTarget) -> nn.Module:
    """Replace the module's unsharded parameters with new ones on the target device and dtype, and return it."""
    moved: dict[nn.Parameter, nn.Parameter] = {}
    for submodule in module.modules():
        parameters = cast("dict[str, nn.Parameter | None]", submodule._parameters)  # pyright: ignore[reportPrivateUsage]
        for name, parameter in parameters.items():
            if parameter is not None and not isinstance(parameter, DTensor):
                if parameter not in moved:  # Tied weights are moved only once.
                    tensor = parameter.detach().to(place.device).to(place.dtype)
                    moved[parameter] = nn.Parameter(tensor, parameter.requires_grad)
                parameters[name] = moved[parameter]
    return module


def sharded_modules(models: Models) -> list[FSDPModule]:
    return [module for module in models.modules() if isinstance(module, FSDPModule)]


class GatheredWeights:
    """A re-entrant context that gathers all weights. Inside it, forward passes need no communication."""

    def __init__(self, models: Models, ranks: Ranks | None = None) -> None:
        self._models = models
        self._ranks = ranks or Ranks()
        self._depth = 0

    @contextmanager
    def __call__(self) -> Generator[None]:
        with ExitStack() as stack:
            if not self._depth:
                stack.enter_context(_gather_weights(self._models))
                self._ranks.has_whole_weights = True
                stack.callback(setattr, self._ranks, "has_whole_weights", False)
                stack.enter_context(self._ranks.shared_errors())
            self._depth += 1
            try:
                yield
            finally:
                self._depth -= 1


HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_state_dict_pre_hooks")


@contextmanager
def _gather_weights(models: Models) -> Generator[None]:
    modules = list(models.modules())
    gathered = dict[int, nn.Parameter]()
    originals: list[tuple[nn.Module, dict[str, Any]]] = []
    for module in modules:
        parameters = cast("dict[str, Any]", module._parameters)  # pyright: ignore[reportPrivateUsage]
        originals.append((module, dict(parameters)))
        for name, parameter in parameters.items():
            if isinstance(parameter, DTensor):
                if id(parameter) not in gathered:  # Tied weights are gathered only once.
                    full = cast(Tensor, parameter.full_tensor()).detach()
                    # Autocast caches its casts only for tensors that require gradients.
                    gathered[id(parameter)] = nn.Parameter(full, requires_grad=parameter.requires_grad)
                parameters[name] = gathered[id(parameter)]
    hooks = [(module, name, getattr(module, name)) for module in modules for name in HOOKS]
    try:
        for module, name, hook in hooks:
            object.__setattr__(module, name, type(hook)())
        yield
    finally:
        for module, name, hook in hooks:
            object.__setattr__(module, name, hook)
        for module, parameters in originals:
            module._parameters.update(parameters)  # pyright: ignore[reportPrivateUsage]

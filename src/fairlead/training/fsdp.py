"""Shards the weights of a run across its ranks with FSDP2.

Fully trained weights are sharded together with their gradients and optimizer states. With adapters, only the frozen
base is sharded. The adapters are small, so every rank keeps them whole and treats them as in an unsharded run.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.distributed_c10d import new_subgroups_by_enumeration
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, MixedPrecisionPolicy, OffloadPolicy, fully_shard

from fairlead.models.loading.streaming import ShardTarget
from fairlead.models.lora.targets import find_decoder_layers, is_multiplied
from fairlead.models.roles import Models
from fairlead.models.roles.placement import Placement
from fairlead.training.distributed import check_same_parameters
from fairlead.training.gathering import GatheredWeights, list_layers
from fairlead.training.launch import find_quantisation_obstacle
from fairlead.types import Ranks
from fairlead.utils.devices import has_streams


def shard(models: Models, ranks: Ranks, *, num_shards: int | None = None, is_offloaded: bool = False) -> None:
    """Shard the weights over all ranks, or over each group of ``num_shards``. Gradients are summed, not averaged.

    A decoder layer is gathered for its own forward and backward pass. Everything else (embeddings, norms, heads) is
    gathered for the whole model call. Weights that are still on the CPU (see `Models.place`) are moved and quantised
    layer by layer, so a device never has all of them. With ``is_offloaded``, their shards return to the CPU.

    Raises RanksError if the ranks have different models.
    """
    if ranks.size == 1:
        return
    if models.quantize is not None and (obstacle := find_quantisation_obstacle()):  # The user has loaded it so.
        raise obstacle
    check_same_parameters(models.trainable, ranks)
    target = models.place or ShardTarget(models.device, models.causal.dtype)
    replicated = models.list_replicated()
    placement = Placement(models, target, replicated)
    mesh = _build_mesh(target.device, ranks, num_shards or ranks.size)
    offload = CPUOffloadPolicy(pin_memory=has_streams(target.device)) if is_offloaded else OffloadPolicy()
    shard_unit = partial(fully_shard, mesh=mesh, ignored_params=replicated, offload_policy=offload)
    models.forget_parameters()

    with ranks.allow_delays():  # The machines may read the weights at different speeds.
        for layer in list_layers(models):
            placement.move(layer)
            if models.multiplies_in not in (None, target.dtype) and (parts := _list_matmul_parts(layer, replicated)):
                # Autocast would cast each gathered weight, and keep that copy until the backward pass.
                policy = MixedPrecisionPolicy(
                    models.multiplies_in, reduce_dtype=target.dtype, cast_forward_inputs=False
                )
                shard_unit(parts, mp_policy=policy)
            shard_unit(layer)

        if not replicated:  # Heads are always fp32, and the trained weights of a unit must have a single dtype.
            for head in models.heads.values():
                shard_unit(head.to(target.device))
        placement.move(models)
        shard_unit(models)

    for module in sharded_modules(models):
        module.set_gradient_divide_factor(1.0)
        module.set_force_sum_reduction_for_comms(True)
    models.place = None
    models.exchanged()
    if replicated:
        ranks.broadcast_parameters(models.trainable)
    models.gathered_weights = models.shards = GatheredWeights(models, ranks, target.device)
    ranks.is_sharded = True


def join_shared_layers(models: Models) -> None:
    """Let the networks use one module for a layer whose weights they share. FSDP would give each its own weights."""
    by_weights: dict[frozenset[nn.Parameter], nn.Module] = {}
    for network in filter(None, (models.network, models.reference, models.value)):
        layers = network.get_submodule(find_decoder_layers(network)[0])
        for name, layer in list(layers.named_children()):
            layers.set_submodule(name, by_weights.setdefault(frozenset(layer.parameters()), layer))


def _build_mesh(device: torch.device, ranks: Ranks, num_shards: int) -> DeviceMesh:
    if num_shards == ranks.size:
        return init_device_mesh(device.type, (ranks.size,))

    # `init_device_mesh` would give the groups torch's default timeout instead of `train.timeout`.
    timeout = None if ranks.timeout is None else timedelta(seconds=ranks.timeout)
    layout = torch.arange(ranks.size).view(-1, num_shards)
    groups: list[Any] = [new_subgroups_by_enumeration(members.tolist(), timeout)[0] for members in (layout.T, layout)]
    return DeviceMesh.from_group(groups, device.type, layout, mesh_dim_names=("replicate", "shard"))


def _list_matmul_parts(module: nn.Module, replicated: set[nn.Parameter]) -> list[nn.Module]:
    """Return the outermost submodules whose sharded weights are all read by matmuls.

    FSDP gathers a part when it is called. Fast paths may call the modules inside one several times, or only read their
    weights.
    """
    parts: list[nn.Module] = []
    for child in module.children():
        owners = [each for each in child.modules() if set(each.parameters(recurse=False)) - replicated]
        is_container = isinstance(child, nn.ModuleList | nn.ModuleDict)
        if owners and all(map(is_multiplied, owners)) and not is_container:
            parts.append(child)
        else:
            parts += _list_matmul_parts(child, replicated)
    return parts


def sharded_modules(models: Models) -> list[FSDPModule]:
    return [module for module in models.modules() if isinstance(module, FSDPModule)]

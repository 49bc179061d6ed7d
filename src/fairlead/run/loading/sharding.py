"""Decides whether and how the weights of a run are sharded."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.config import Recipe
from fairlead.errors import ConfigError
from fairlead.models.roles import Models
from fairlead.models.roles.shards import GATHERED_SAMPLING
from fairlead.run.memory.plan import Plan
from fairlead.run.memory.show import format_bytes
from fairlead.training.launch import count_shards, find_quantisation_obstacle
from fairlead.types import Ranks


def find_obstacle(recipe: Recipe) -> ConfigError | None:
    """Return the error for a recipe whose weights cannot be sharded, or None if they can."""
    optim = recipe.optim
    adapter = recipe.model.adapter
    if adapter is None and (optim.name not in ("adamw", "adam", "sgd", "lion") or optim.state_dtype != "float32"):
        return ConfigError(
            f"train.shard does not support optim.name={optim.name} with state_dtype={optim.state_dtype}",
            hint="use adamw, adam, sgd or lion with float32 states, or model.adapter=lora",
        )
    if adapter is not None and adapter.method == "dora":
        return ConfigError(
            "train.shard does not support model.adapter.method=dora, which is initialised from whole base weights",
            hint="set model.adapter.method=lora",
        )
    return None if recipe.model.quantize is None else find_quantisation_obstacle()


def check_sharding(recipe: Recipe, ranks: Ranks, *, is_resumed: bool) -> None:
    """Raise ConfigError if the run cannot be sharded as its recipe asks. A resumed run may have fewer ranks."""
    train = recipe.train
    if train.shard != "none" and (obstacle := find_obstacle(recipe)):
        raise obstacle
    if train.offload_shards and count_shards(train.shard, ranks.size) == 1 and not is_resumed:
        raise ConfigError(
            f"train.offload_shards needs shards, but train.shard={train.shard} and the number of processes is "
            f"{ranks.size}",
            hint="start at least two processes with torchrun, and set train.shard=full",
        )


def distribute(recipe: Recipe, models: Models, ranks: Ranks, *, joins_layers: bool = True) -> None:
    """Give all ranks the same trainable weights and, with `train.shard`, give each rank its shards."""
    num_shards = count_shards(recipe.train.shard, ranks.size)
    if num_shards == 1:
        ranks.broadcast_parameters(models.trainable)
        return
    from fairlead.training.fsdp import join_shared_layers, shard

    if joins_layers:
        join_shared_layers(models)
    shard(models, ranks, num_shards=num_shards, is_offloaded=recipe.train.offload_shards)


def choose_sampling(
    recipe: Recipe, models: Models, ranks: Ranks, plan: Plan | None, manifest: Mapping[str, Any]
) -> list[str]:
    """Decide whether a sharded run gathers its layers to sample, and return a note on the cost if it does not.

    The two ways round differently, so a resumed run keeps its decision.
    """
    samples_here = "policy" in models.roles and not recipe.vllm_servers
    if not ranks.is_sharded or not samples_here or GATHERED_SAMPLING in manifest.get("fast_paths", {}):
        return []
    if all(ranks.gather(plan is not None and plan.gathers_layers)):
        models.fast_paths.enable(GATHERED_SAMPLING)
        return []

    models.fast_paths.disable(GATHERED_SAMPLING, "there is no room for all layers on one device", quiet=True)
    size = "all layers" if plan is None else format_bytes(plan.layer_bytes)
    section = "train" if recipe.common.rollout_size is None else recipe.algorithm
    return [
        f"responses are sampled on the shards, which is slow: each token of a batch gathers {size} on every rank; "
        f"{section}.vllm_servers avoids that"
    ]

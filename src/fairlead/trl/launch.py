"""Maps the FSDP or DeepSpeed configuration of `accelerate launch`, or of a script's arguments, to `train.shard`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from fairlead.config.files import read_mapping
from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError
from fairlead.training.launch import load_on_every_rank

DEEPSPEED_VARIABLE = "FAIRLEAD_LAUNCHED_WITH_DEEPSPEED"
DEEPSPEED_OPTIONS = {
    "zero_optimization.stage": "ACCELERATE_DEEPSPEED_ZERO_STAGE",
    "zero_optimization.offload_param.device": "ACCELERATE_DEEPSPEED_OFFLOAD_PARAM_DEVICE",
    "zero_optimization.offload_optimizer.device": "ACCELERATE_DEEPSPEED_OFFLOAD_OPTIMIZER_DEVICE",
}
"""The variable in which accelerate passes each option of DeepSpeed's configuration."""
FSDP_STRATEGIES = {"no_shard": "none", "3": "none"}
FSDP_STRATEGIES |= dict.fromkeys(("hybrid_shard", "4", "hybrid_shard_zero2", "5"), "node")
"""FSDP's strategies other than full sharding, by their names and numbers."""


def keep_loading_plain() -> None:
    """Stop transformers from loading empty or partitioned weights for an engine that will not be started."""
    load_on_every_rank()
    if "ACCELERATE_USE_DEEPSPEED" in os.environ:
        os.environ[DEEPSPEED_VARIABLE] = os.environ.pop("ACCELERATE_USE_DEEPSPEED")


def refuse_partitioned(model: Any) -> None:
    if any(hasattr(weight, "ds_id") for weight in model.parameters()):
        raise ConfigError(
            "DeepSpeed has already partitioned this model's weights",
            hint="import the configuration class from fairlead.trl, and pass `deepspeed` to that",
        )


def read_deepspeed_options(args: Any) -> dict[str, Any]:
    """Return DeepSpeed's configuration by dotted key. It is empty if neither the script nor its launcher has one."""
    source = args.deepspeed
    if not source and _is_true(DEEPSPEED_VARIABLE):
        source = os.environ.get("ACCELERATE_DEEPSPEED_CONFIG_FILE", "none")
        if source == "none":
            given = {key: os.environ[name] for key, name in DEEPSPEED_OPTIONS.items() if name in os.environ}
            return {"zero_optimization.stage": 2} | given  # This is accelerate's default.
    if not source:
        return {}
    return flatten(source if isinstance(source, dict) else read_mapping(Path(source))[0])


def convert_sharding(args: Any, *, has_adapter: bool) -> dict[str, Any]:
    """Return the settings for sharding, which are empty if nothing asks for it."""
    if deepspeed := read_deepspeed_options(args):
        stage = str(deepspeed.get("zero_optimization.stage", 0))
        # The lower stages shard only gradients and optimizer states, which are tiny for an adapter.
        shard = "full" if stage == "3" or (stage != "0" and not has_adapter) else "none"
        offloads = any(deepspeed.get(key) in ("cpu", "nvme") for key in DEEPSPEED_OPTIONS)
    elif args.fsdp or _is_true("ACCELERATE_USE_FSDP"):
        shard, offloads = _read_fsdp_options(args)
    else:
        return {}
    return {"train.shard": shard, "train.offload_shards": offloads and shard != "none" and args.world_size > 1}


def _read_fsdp_options(args: Any) -> tuple[str, bool]:
    """Return the value of `train.shard`, and whether shards are offloaded."""
    config = args.fsdp_config if isinstance(args.fsdp_config, dict) else {}
    words = [config.get("reshard_after_forward")]
    if isinstance(args.fsdp, list):  # transformers 4 keeps the options in this field.
        words += [getattr(option, "value", option) for option in args.fsdp]
    words += map(os.environ.get, ("FSDP_RESHARD_AFTER_FORWARD", "FSDP_SHARDING_STRATEGY"))

    strategies = (FSDP_STRATEGIES.get(str(word).lower()) for word in words)
    offloads = bool(config.get("cpu_offload")) or "offload" in words or _is_true("FSDP_OFFLOAD_PARAMS")
    return next(filter(None, strategies), "full"), offloads


def _is_true(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in ("true", "1")

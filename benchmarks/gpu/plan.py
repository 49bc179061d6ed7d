"""Lists the checks and stages in order. It has no third-party imports."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

CHECKS = {
    "masks": "check_attention:masks",
    "forest": "check_attention:forest",
    "compiling": "check_attention:compiling",
    "head": "check_numbers:head",
    "kernels": "check_numbers:kernels",
    "memory savers": "check_numbers:memory_savers",
    "roles": "check_models:roles",
    "sampler": "check_models:sampler",
    "keyed sampling": "check_models:keyed_sampling",
    "precision": "check_runs:precision",
    "quantised": "check_runs:quantised",
    "small updates": "check_first_run:small_updates",
    "long rows": "check_first_run:long_rows",
    "kernel packages": "check_first_run:kernel_packages",
    "stages": "check_runs:stages",
    "vllm": "check_first_run:vllm",
    "sharding": "check_sharding:sharding",
}
"""Maps the name of each check to its module and function."""
STAGES = ("checks", "sft", "dpo", "ppo", "decode", "real", "reward", "head", "pretrain", "score")
"""The stages in the order in which they run. If time runs out, the last ones are skipped."""
MODES = {
    "sft": ("full", "lora"),
    "dpo": ("full", "lora"),
    "ppo": ("lora",),
    "reward": ("full", "lora"),
    "pretrain": ("full", "lora"),
}
"""The modes of each stage. For reward and pretrain, only the first requested mode is measured."""
BESIDE = ("sft", "dpo", "decode", "reward", "head", "pretrain")
"""The stages that have a peer. TRL has had no PPO since 1.13, and its scoring is part of its trainers."""
SIZES = ("tiny", "0.5B", "1B", "8B")


def planned(only: Sequence[str], size: str, modes: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the stages and modes to run. 8B is not fully fine-tuned, because 16 bytes per weight would need 128 GB."""
    for stage in STAGES:
        if stage not in only:
            continue
        available = [mode for mode in MODES.get(stage, ("",)) if mode in ("", "lora") or size != "8B"]
        available = [mode for mode in available if not mode or mode in modes]
        for mode in available[:1] if stage in ("reward", "pretrain") else available:
            yield stage, mode

"""Searches for settings that make a run fit in memory, by planning the run again with each of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from fairlead.config import Recipe
from fairlead.errors import ConfigError, ModelError
from fairlead.memory.gpu import CUDA_OVERHEAD_BYTES
from fairlead.memory.other_models import VLLM
from fairlead.memory.plan import MAX_MEMORY_FRACTION, Plan, SettingTrial
from fairlead.memory.show import format_bytes
from fairlead.memory.sizes import total


def with_trials(plan: Plan, recipe: Recipe, again: Callable[[Sequence[str]], tuple[Recipe, Plan]]) -> Plan:
    """Return the plan together with the settings that were tried to make it fit.

    Settings are added one at a time, each targeting the part that is currently the largest, until the run fits or no
    setting is left. ``again`` resolves and plans the run with the additional settings.
    """
    current = plan
    trials = list[SettingTrial]()
    while current.worst > current.free:
        for setting in _suggest_settings(recipe, current):
            with suppress(ConfigError, ModelError):  # Not every algorithm supports every setting.
                recipe, current = again(" ".join([*(trial.setting for trial in trials), setting]).split())
                trials.append(SettingTrial(setting, current.worst, current.worst <= current.free))
                break
        else:
            break
    return replace(plan, trials=tuple(trials))


def require_room(plan: Plan, recipe: Recipe, again: Callable[[Sequence[str]], tuple[Recipe, Plan]]) -> None:
    """Raise ConfigError, with settings that fit, if the parts whose size is exact already exceed a CUDA GPU's memory.

    The memory that CUDA itself takes is added. Other devices can swap, and so can paged optimizers.
    """
    least = plan.least + CUDA_OVERHEAD_BYTES
    if plan.device != "cuda" or recipe.optim.name.startswith("paged") or least <= plan.size:
        return
    trials = with_trials(plan, recipe, again).trials
    settings = " ".join(trial.setting for trial in trials)
    raise ConfigError(
        f"this run needs at least {format_bytes(least)} on each GPU, which has {format_bytes(plan.size)}",
        hint=f"it fits with {settings}" if trials and trials[-1].fits else "use a smaller model or a larger GPU",
    )


def _suggest_settings(recipe: Recipe, plan: Plan) -> list[str]:
    """Return settings that reduce the peak memory, starting with the one for the largest part.

    For each part, a setting that does not change the results is preferred.
    """
    model = recipe.model
    totals = total(plan.parts)
    options = list[tuple[int, str]]()
    if VLLM in plan.others:
        options.append((plan.worst if plan.held > plan.free else plan.others[VLLM], f"{plan.algorithm}.engine=native"))
    if plan.gathered:
        options.append((plan.gathered + sum(totals.values()), "train.shard=none model.adapter=lora"))
    elif model.adapter is None and model.scratch is None and model.num_layers_unfrozen is None:
        saved = totals["optimizer"] * 3 // 4
        fits_in_8bit = plan.held + totals["gradients"] - saved <= MAX_MEMORY_FRACTION * plan.free
        optimizer_setting = (
            "optim.name=adamw-8bit" if fits_in_8bit and recipe.optim.name == "adamw" else "model.adapter=lora"
        )
        options.append((sum(totals.values()), optimizer_setting))
    elif model.adapter is not None and (model.quantize is None or model.quantize.bits == 8):
        options.append((totals["weights"], "model.quantize=4bit"))
    decoding = plan.decoding
    step = plan.step
    if decoding is not None and plan.held + decoding.bytes >= plan.worst:
        rows = decoding.rows * max(0, plan.free - plan.held) // decoding.bytes
        if decoding.rows > 1:
            options.append((decoding.bytes, f"{decoding.setting}={2 ** (max(1, rows).bit_length() - 1)}"))
    elif step is not None and recipe.train.micro_batch_tokens != "auto":
        options.append((step.bytes, "train.micro_batch_tokens=auto"))
    elif step is not None and not plan.checkpointing:
        options.append((step.bytes, "model.gradient_checkpointing=true"))
    return [setting for _, setting in sorted(options, reverse=True)]

"""Searches for settings that make a run fit in memory, by planning the run again with each of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from fairlead.config import Recipe
from fairlead.config.schema import DEFAULT_TOKENS
from fairlead.errors import ConfigError, DataError, ModelError
from fairlead.run.memory.gpu import CUDA_OVERHEAD_BYTES
from fairlead.run.memory.other_models import VLLM
from fairlead.run.memory.plan import MAX_MEMORY_FRACTION, Plan, SettingTrial
from fairlead.run.memory.sizes import total

Replan = Callable[[Sequence[str]], tuple[Recipe, Plan]]
FORECAST_ERROR = 2
"""After a run has failed against its forecast, the suggested one fits even if it needs this many times its own."""
MIN_SAVING = 0.05
MIN_LENGTH = 64
"""A setting is not worth a different result if it saves less of the peak, or leaves fewer tokens."""


def with_trials(plan: Plan, recipe: Recipe, again: Replan) -> Plan:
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


def is_impossible(plan: Plan, recipe: Recipe) -> bool:
    """Return whether the parts whose size is exact, and CUDA's own memory, already exceed a GPU.

    Other devices can swap, and so can the states of paged optimizers.
    """
    can_swap = plan.device != "cuda" or recipe.optim.name.startswith("paged")
    return not can_swap and plan.least + CUDA_OVERHEAD_BYTES > plan.size


def find_smaller_job(again: Replan) -> tuple[list[str], bool]:
    """Return the settings for a job that does not fit even in its smallest batches, and whether they should suffice.

    Unlike smaller batches, these change the result. ``again`` must plan with the smallest batches.
    """
    recipe, plan = again(())
    target = plan.free
    if plan.worst <= plan.free:  # The forecast has proved to be too low, so it needs a margin.
        target = min(plan.free / FORECAST_ERROR, MAX_MEMORY_FRACTION * plan.worst)
    settings: list[str] = []
    while plan.worst > target:
        options = [*_suggest_smaller_models(recipe, plan), *_suggest_shorter_texts(recipe, plan)]
        for _, option in sorted(options, reverse=True):
            with suppress(ConfigError, DataError, ModelError):
                changed, smaller = again([*settings, *option.split()])
                if smaller.worst < (1 - MIN_SAVING) * plan.worst or plan.step is None:
                    settings += option.split()
                    recipe, plan = changed, smaller
                    break
        else:
            break
    latest = {setting.partition("=")[0]: setting for setting in settings}
    return list(latest.values()) if plan.worst <= plan.free else [], plan.worst <= target


def _suggest_shorter_texts(recipe: Recipe, plan: Plan) -> list[tuple[int, str]]:
    if plan.step is None:
        return []
    new_tokens = recipe.common.max_new_tokens
    length = plan.step.length // 2
    setting = f"data.max_length={length}"
    if new_tokens is not None:  # The prompts or the responses are halved, whichever are longer.
        prompt_length = plan.step.length - new_tokens
        length = max(prompt_length, new_tokens) // 2
        if new_tokens >= prompt_length:
            total_length = recipe.data.max_length - new_tokens + length
            new_tokens = length
        else:
            total_length = length + new_tokens
        setting = f"data.max_length={total_length} {plan.algorithm}.max_new_tokens={new_tokens}"
    return [(plan.worst - plan.least, setting)] if length >= MIN_LENGTH else []


def _suggest_smaller_models(recipe: Recipe, plan: Plan) -> list[tuple[int, str]]:
    """Return settings that reduce the static memory, each after the size of the part that it reduces."""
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
    return options


def _suggest_settings(recipe: Recipe, plan: Plan) -> list[str]:
    """Return settings that reduce the peak memory, starting with the one for the largest part.

    For each part, a setting that does not change the results is preferred.
    """
    options = _suggest_smaller_models(recipe, plan)
    if plan.least >= plan.free:  # Smaller batches cannot help yet, so they come last.
        options = [(plan.worst + size, setting) for size, setting in options]
    decoding = plan.decoding
    step = plan.step
    if decoding is not None and plan.held + decoding.bytes >= plan.worst:
        rows = decoding.rows * max(0, plan.free - plan.held) // decoding.bytes
        if decoding.rows > 1:
            options.append((decoding.bytes, f"{decoding.setting}={2 ** (max(1, rows).bit_length() - 1)}"))
    elif step is not None and recipe.train.micro_batch_tokens not in ("auto", DEFAULT_TOKENS):
        options.append((step.bytes, "train.micro_batch_tokens=auto"))
    elif step is not None and not plan.checkpointing:
        options.append((step.bytes, "model.gradient_checkpointing=true"))
    return [setting for _, setting in sorted(options, reverse=True)]

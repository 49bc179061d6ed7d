"""Searches for settings that make a run fit in memory, by planning the run again with each of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from fairlead.config import Recipe
from fairlead.config.schema import DEFAULT_TOKENS
from fairlead.errors import ConfigError, DataError, ModelError
from fairlead.run.memory.gpu import CUDA_OVERHEAD_BYTES
from fairlead.run.memory.other_models import VLLM
from fairlead.run.memory.plan import MAX_MEMORY_FRACTION, Plan, SettingTrial
from fairlead.run.memory.sizes import total

Replan = Callable[[Sequence[str]], tuple[Recipe, Plan]]
"""A function that resolves and plans the run again with additional settings."""
FORECAST_ERROR = 2
"""The safety factor on the forecast of a suggested job, after a run that was forecast to fit has run out of memory."""
MIN_SAVING = 0.05
"""A setting that changes the result is suggested only if it saves more than this fraction of the peak memory."""
MIN_LENGTH = 64
"""A suggestion never shortens texts to fewer tokens than this."""


class _Suggestion(NamedTuple):
    priority: int
    """Higher priorities are tried first. This is usually the size in bytes of the part that the setting reduces."""
    setting: str
    """One or more `key=value` settings, separated by spaces."""


def with_trials(plan: Plan, recipe: Recipe, again: Replan) -> Plan:
    """Return the plan together with the settings that were tried to make it fit.

    Settings are added one at a time, each targeting the part that is currently the largest, until the run fits or no
    setting is left. ``again`` resolves and plans the run with the additional settings.
    """
    return replace(plan, trials=tuple(_try_settings(plan, recipe, replan=again)))


def _try_settings(plan: Plan, recipe: Recipe, replan: Replan) -> list[SettingTrial]:
    trials: list[SettingTrial] = []
    settings: list[str] = []
    while plan.peak_bytes > plan.free:
        for setting in _suggest_settings(recipe, plan):
            with suppress(ConfigError, ModelError):  # Not every algorithm supports every setting.
                recipe, plan = replan([*settings, *setting.split()])
                settings += setting.split()
                trials.append(SettingTrial(setting, plan.peak_bytes, fits=plan.peak_bytes <= plan.free))
                break
        else:  # No setting is left to try.
            break
    return trials


def is_impossible(plan: Plan, recipe: Recipe) -> bool:
    """Return whether the parts whose size is exact, and CUDA's own memory, already exceed a GPU.

    Other devices can swap, and so can the states of paged optimizers.
    """
    can_swap = plan.device != "cuda" or recipe.optim.name.startswith("paged")
    return not can_swap and plan.min_peak_bytes + CUDA_OVERHEAD_BYTES > plan.size


def find_smaller_job(again: Replan) -> tuple[list[str], bool]:
    """Return the settings for a job that does not fit even in its smallest batches, and whether they should suffice.

    Unlike smaller batches, these change the result. ``again`` must plan with the smallest batches.
    """
    recipe, plan = again(())
    target = plan.free
    if plan.peak_bytes <= plan.free:  # The forecast has proved to be too low, so it needs a margin.
        target = min(plan.free / FORECAST_ERROR, MAX_MEMORY_FRACTION * plan.peak_bytes)

    settings, plan = _shrink_job(plan, recipe, target, replan=again)
    is_enough = plan.peak_bytes <= target
    if plan.peak_bytes > plan.free:
        return [], is_enough

    # A length can be halved several times, and only its last value is needed.
    last_by_key = {setting.partition("=")[0]: setting for setting in settings}
    return list(last_by_key.values()), is_enough


def _shrink_job(plan: Plan, recipe: Recipe, target: float, replan: Replan) -> tuple[list[str], Plan]:
    """Add settings until the peak is at most ``target`` bytes or none helps. Return them and the resulting plan."""
    settings: list[str] = []
    while plan.peak_bytes > target:
        suggestions = _suggest_smaller_models(recipe, plan) + _suggest_shorter_texts(recipe, plan)
        for _, setting in sorted(suggestions, reverse=True):
            with suppress(ConfigError, DataError, ModelError):
                new_recipe, new_plan = replan([*settings, *setting.split()])
                saves_enough = new_plan.peak_bytes < (1 - MIN_SAVING) * plan.peak_bytes
                # A plan without a step leaves out the working memory, so the two peaks are not comparable.
                if saves_enough or plan.step is None:
                    settings += setting.split()
                    recipe, plan = new_recipe, new_plan
                    break
        else:  # No setting is left to try.
            break
    return settings, plan


def _suggest_shorter_texts(recipe: Recipe, plan: Plan) -> list[_Suggestion]:
    """Suggest halving the texts. A run that samples halves its prompts or its responses, whichever are longer."""
    if plan.step is None:
        return []

    new_tokens = recipe.common.max_new_tokens
    if new_tokens is None:
        halved_length = plan.step.length // 2
        setting = f"data.max_length={halved_length}"
    else:
        prompt_length = plan.step.length - new_tokens
        halved_length = max(prompt_length, new_tokens) // 2
        if new_tokens >= prompt_length:
            total_length = recipe.data.max_length - new_tokens + halved_length
            new_tokens = halved_length
        else:
            total_length = halved_length + new_tokens
        setting = f"data.max_length={total_length} {plan.algorithm}.max_new_tokens={new_tokens}"

    if halved_length < MIN_LENGTH:
        return []
    working_bytes = plan.peak_bytes - plan.min_peak_bytes
    return [_Suggestion(working_bytes, setting)]


def _suggest_smaller_models(recipe: Recipe, plan: Plan) -> list[_Suggestion]:
    """Suggest settings that reduce the static memory."""
    suggestions: list[_Suggestion] = []
    if VLLM in plan.others:
        priority = plan.peak_bytes if plan.min_peak_bytes > plan.free else plan.others[VLLM]
        suggestions.append(_Suggestion(priority, f"{plan.algorithm}.engine=native"))

    model = recipe.model
    totals = total(plan.parts)
    model_bytes = sum(totals.values())
    if model.adapter is None and model.scratch is None and model.num_layers_unfrozen is None:
        saved_bytes = totals["optimizer"] * 3 // 4  # An 8-bit state is a quarter of the size of an fp32 state.
        fits_in_8bit = plan.static_bytes + totals["gradients"] - saved_bytes <= MAX_MEMORY_FRACTION * plan.free
        if fits_in_8bit and recipe.optim.name == "adamw" and not plan.gathered:
            suggestions.append(_Suggestion(model_bytes, "optim.name=adamw-8bit"))
        else:
            suggestions.append(_Suggestion(model_bytes, "model.adapter=lora"))
    elif model.adapter is not None and (model.quantize is None or model.quantize.bits == 8):
        suggestions.append(_Suggestion(totals["weights"], "model.quantize=4bit"))
    return suggestions


def _suggest_settings(recipe: Recipe, plan: Plan) -> list[str]:
    """Return settings that reduce the peak memory, starting with the one for the largest part.

    For each part, a setting that does not change the results is preferred.
    """
    suggestions = _suggest_smaller_models(recipe, plan)
    if plan.min_peak_bytes >= plan.free:  # Smaller batches cannot help yet, so they come last.
        suggestions = [_Suggestion(plan.peak_bytes + priority, setting) for priority, setting in suggestions]

    decoding = plan.decoding
    step = plan.step
    if decoding is not None and plan.static_bytes + plan.gathered + decoding.bytes >= plan.peak_bytes:
        room = max(0, plan.free - plan.static_bytes - plan.gathered)
        fitting_rows = max(1, decoding.rows * room // decoding.bytes)
        if decoding.rows > 1:
            rows = 2 ** (fitting_rows.bit_length() - 1)  # Round down to a power of two.
            suggestions.append(_Suggestion(decoding.bytes, f"{decoding.setting}={rows}"))
    elif step is not None and recipe.train.micro_batch_tokens not in ("auto", DEFAULT_TOKENS):
        suggestions.append(_Suggestion(step.bytes, "train.micro_batch_tokens=auto"))
    elif step is not None and not plan.checkpointing:
        suggestions.append(_Suggestion(step.bytes, "model.gradient_checkpointing=true"))

    return [setting for _, setting in sorted(suggestions, reverse=True)]

"""Raises an automatic length limit before the first step, and makes room for one that grows during the run."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from statistics import fmean

from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import open_baseline
from fairlead.config.automatic import replace_chosen
from fairlead.config.length_limits import has_automatic_limit
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import MemoryLimitError
from fairlead.models.architecture import get_max_positions
from fairlead.results.diagnostics.damage import NEARLY_ALL, TOLERANCE
from fairlead.results.diagnostics.remedies import MIN_FINISHED_SHARE
from fairlead.rollout.settings import MAX_AUTOMATIC_LIMIT, GenerationSettings
from fairlead.run.inputs.rendering import build_renderer
from fairlead.run.loading.memory_planner import MemoryPlanner
from fairlead.run.memory.show import describe_peak


def raise_length_limit(stage: RunContext, resolved: ResolvedRecipe, memory: MemoryPlanner) -> RunContext:
    """Return the stage with a limit at which most of the starting model's responses end, or else as it is.

    The limit doubles for as long as that helps and fits in memory. Prompts keep the room that they had.
    """
    if not has_automatic_limit(resolved) or not isinstance(stage.settings, GenerationSettings):
        return stage
    shares = [_measure_endings(stage)[0]]
    if shares[0] >= MIN_FINISHED_SHARE:
        return stage

    limits = stage.models.batch_limits
    initial_sizes = limits.state_dict()
    helpful: list[RunContext] = []
    # If not even one response fits, a lower limit must do. Other ranks would have ended with that error already.
    with suppress(MemoryLimitError) if stage.ranks.size == 1 else nullcontext():
        for longer in _double_limit(stage, memory):
            memory.limit_sampling(longer)
            share, is_reasoning = _measure_endings(longer)
            if share >= MIN_FINISHED_SHARE or (is_reasoning and share > shares[-1]):
                helpful.append(longer)
            shares.append(share)
            has_doubled_twice = len(shares) > 2
            if share >= NEARLY_ALL or (has_doubled_twice and not is_reasoning and share - shares[-2] < TOLERANCE):
                break  # A base model may never end.
    limits.load_state_dict(initial_sizes)

    if not helpful:
        return stage

    chosen = helpful[-1]
    memory.apply(chosen)
    chosen.notes.append(
        f"{1 - shares[0]:.0%} of the starting model's responses were cut off at {stage.response_limit} "
        f"tokens, so the run uses {resolved.section}.max_new_tokens={chosen.recipe.common.max_new_tokens} "
        f"data.max_length={chosen.recipe.data.max_length}, with {chosen.recovery.describe()}"
    )
    _, plan = memory.forecast(chosen.recipe, chosen.renderer)
    if plan is not None:
        chosen.notes.append(f"memory with these limits: {describe_peak(plan)}")
    return chosen


def _double_limit(stage: RunContext, memory: MemoryPlanner) -> Iterator[RunContext]:
    """Yield the stage with ever higher limits, for as long as they fit in the model's context and in memory."""
    limit = stage.recipe.settings.max_new_tokens
    prompt_room = stage.recipe.data.max_length - limit
    positions = get_max_positions(stage.models.causal.config) or math.inf
    while 2 * limit <= min(MAX_AUTOMATIC_LIMIT, positions - prompt_room):
        limit *= 2
        longer = _fit_limit(stage, memory, limit)
        if longer is None:
            return
        yield longer


def _fit_limit(stage: RunContext, memory: MemoryPlanner, limit: int) -> RunContext | None:
    """Return the stage with responses of ``limit`` tokens, or None if they do not fit in the memory of every rank."""
    prompt_room = stage.recipe.data.max_length - stage.recipe.settings.max_new_tokens
    limits = {f"{find(stage.recipe.algorithm).name}.max_new_tokens": limit, "data.max_length": prompt_room + limit}
    recipe = replace_chosen(stage.recipe, limits)
    renderer = build_renderer(recipe, stage.renderer.tokenizer, stage.renderer.template)
    return stage.with_limits(recipe, renderer) if all(stage.ranks.gather(memory.fits(recipe, renderer))) else None


def make_room(stage: RunContext, memory: MemoryPlanner | None, limit: int) -> bool:
    """Adopt the memory plan for responses of ``limit`` tokens in the middle of a run, or return False if none fits."""
    if memory is None:  # The run still recovers from a step that runs out of memory.
        return True
    longer = _fit_limit(stage, memory, limit)
    if longer is not None:
        memory.apply(longer)
    return longer is not None


def _measure_endings(stage: RunContext) -> tuple[float, bool]:
    """Return the share of the starting model's responses that end, and whether any is cut off in its reasoning."""
    baseline = open_baseline(stage)
    with stage.phases.measure("steering"):
        responses = baseline.parse(baseline.rollouts)
    return fmean(each.finished for each in responses), not all(each.tokens for each in responses)

"""Finds the settings that would make a long run much shorter: fewer rows or fewer steps."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from fairlead.config.automatic import is_pending, replace_chosen
from fairlead.results.diagnostics.callers import Caller
from fairlead.run.cost.forecast import Forecast, Workload
from fairlead.run.settings.defaults import choose_heldout_size

LONG_SECONDS = 3600.0
"""A run that takes this long is offered cheaper choices, which are shorter than this if they can be."""
MAX_SHARE = 0.6
"""A choice that leaves more of the time is not worth naming."""
ROW_LIMITS = (30_000, 10_000, 3000, 1000, 300)
STEP_LIMITS = (3000, 1000, 300, 100, 30, 10)
"""The values that are offered. A run learns little from less."""

Choice = tuple[str, Forecast]
"""The settings to add to the command, and the forecast of the run with them."""


def list_cheaper_choices(forecast: Forecast, caller: Caller) -> dict[str, float]:
    """Return the mildest choice of each kind that saves enough, with its seconds."""
    choices: dict[str, float] = {}
    for kind in (_limit_rows, _limit_steps):
        totals = {change: cheaper.total for change, cheaper in kind(forecast, caller)}
        useful = [change for change, seconds in totals.items() if seconds <= MAX_SHARE * forecast.total]
        if useful:
            change = next((each for each in useful if totals[each] < LONG_SECONDS), useful[-1])
            choices[change] = totals[change]
    return choices


def _limit_rows(forecast: Forecast, caller: Caller) -> Iterator[Choice]:
    if caller.is_trl_script:  # It has read its rows itself.
        return
    for limit in (each for each in ROW_LIMITS if each < forecast.num_file_rows):
        workloads = [_keep_share(each, limit / forecast.num_file_rows) for each in forecast.workloads]
        yield caller.format_change({"data.limit": limit}, is_shared=True), replace(forecast, workloads=workloads)


def _keep_share(workload: Workload, share: float) -> Workload:
    data = workload.data
    num_rows = round(share * data.num_rows)
    num_heldout = data.num_heldout
    if workload.requested.data.eval_path is None:
        total = round(share * (data.num_rows + data.num_heldout))
        is_automatic = is_pending(workload.requested, "data.eval_fraction")
        num_heldout = choose_heldout_size(total) if is_automatic else round(share * data.num_heldout)
        num_rows = total - num_heldout
    return workload.resize(replace(data, num_rows=max(1, num_rows), num_heldout=num_heldout))


def _limit_steps(forecast: Forecast, caller: Caller) -> Iterator[Choice]:
    """Only the last stage is shortened, because it depends on what the others have learned."""
    last = forecast.workloads[-1]
    last_caller = replace(caller, folder=caller.folder.with_name(last.name))
    for limit in (each for each in STEP_LIMITS if each < forecast.estimate(last).num_steps):
        shorter = replace(last, job=replace(last.job, recipe=replace_chosen(last.job.recipe, {"train.steps": limit})))
        workloads = [shorter if each is last else each for each in forecast.workloads]
        yield last_caller.format_change({"train.steps": limit}), replace(forecast, workloads=workloads)

"""Tells the user how long a run will take."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.errors import describe_error
from fairlead.results.diagnostics.callers import Caller
from fairlead.results.tracking import ProgressLines, RunDirectory
from fairlead.rollout.rewards.settings import RuleSource, is_reward_model
from fairlead.run.cost.cheaper import LONG_SECONDS, list_cheaper_choices
from fairlead.run.cost.forecast import SHORT_SECONDS, Forecast, forecast_run
from fairlead.run.cost.work import Duration
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.interventions.catalog import Job
from fairlead.training.checkpoint import list_kept_steps
from fairlead.utils import messages

EPISODE_SETTINGS = ("tools", "environment_factory", "agent")
FORECAST_LISTENER = ContextVar[Callable[[list[str]], object]]("forecast_listener", default=lambda _: None)
"""It receives the lines of the estimate before the first step, and can end the run there by raising an exception."""


@contextmanager
def announce_cost(
    stage: RunContext,
    requested: Recipe,
    inputs: PythonInputs,
    progress: ProgressLines,
    say: Callable[[str], None],
) -> Iterator[float | None]:
    """Say how long the run will take, and yield the seconds of its check if they are known.

    Until the steps replace it, a status line gives the time of all phases before them. All ranks must enter together.
    """
    forecast = forecast_run(stage, requested, inputs.later_stages) if stage.recipe.tracking.console else None
    if forecast is None:
        FORECAST_LISTENER.get()([])
        yield None
        return

    saved_steps = list_kept_steps(RunDirectory(stage.folder).checkpoints)
    try:
        lines = describe_forecast(forecast, stage.caller, max(saved_steps, default=None))
    except Exception as error:  # An estimate must not end the run.
        messages.record(f"the time could not be estimated: {describe_error(error)}")
        lines = []
    for line in lines:
        say(messages.RoutineText(line) if inputs.was_estimated and not saved_steps else line)
    FORECAST_LISTENER.get()(lines)

    own = forecast.own
    if not saved_steps and own.preparation >= SHORT_SECONDS:
        progress.keep(f"{stage.folder.name}: preparing step 1, which takes about {format_roughly(own.preparation)}")
    try:
        yield own.check
    finally:
        progress.keep("")


def format_roughly(seconds: float) -> str:
    """Format a duration with no more precision than an estimate has."""
    for unit, size, limit in (("s", 1, 60), ("min", 60, 100), ("h", 3600, 72)):
        if (value := float(f"{seconds / size:.2g}")) < limit:
            return f"{value:g} {unit}" if unit == "h" else f"{max(1, round(value))} {unit}"
    return f"{seconds / 86400:.0f} days"


def describe_forecast(forecast: Forecast, caller: Caller, finished_steps: int | None = None) -> list[str]:
    """Return the lines for the user. ``finished_steps`` is the step from which a run resumes."""
    own = forecast.own
    left = own
    if finished_steps is not None:
        num_steps = max(0, own.num_steps - finished_steps)
        share = num_steps / own.num_steps
        left = Duration(num_steps, 0.0, share * own.steps, share * own.evaluations, own.check)
    total = forecast.total - own.total + left.total

    title = "estimated time" if finished_steps is None else "estimated time left"
    omitted = _list_omitted(forecast)
    ending = f", plus {' and '.join(omitted)}" if omitted else ""
    if total < SHORT_SECONDS:
        return [f"{title}: less than a minute{ending}"]

    parts = {
        "before step 1": left.preparation,
        f"{left.num_steps:,} steps": left.steps,
        "evaluations": left.evaluations,
        "the check": left.check,
    }
    if len(forecast.workloads) > 1:
        parts = {each.name: forecast.estimate(each).total for each in forecast.workloads}
        parts[forecast.workloads[0].name] = left.total
        parts["the final check"] = forecast.final_check
    details = ", ".join(f"{name} {format_roughly(seconds)}" for name, seconds in parts.items() if seconds)
    lines = [f"{title}: about {format_roughly(total)} ({details}){ending}"]
    if total >= LONG_SECONDS and finished_steps is None:
        lines.append(messages.WarningText(f"hint: {_suggest_cheaper(forecast, caller)}"))
    return lines


def _list_omitted(forecast: Forecast) -> list[str]:
    """Return the parts of the run that the estimate does not include."""
    job = next((each.job for each in forecast.workloads if each.is_online), forecast.workloads[0].job)
    return [*list_uncounted(job), *(f"the stage {name}" for name in forecast.unknown_stages)]


def list_uncounted(job: Job) -> list[str]:
    """Return the parts of a stage whose time is unknown."""
    common = job.recipe.common
    has_tools = any(job.objects.get(name) or getattr(job.recipe.settings, name, None) for name in EPISODE_SETTINGS)
    omitted = {
        "the time that your reward takes": any(
            not is_reward_model(each) and not isinstance(each, RuleSource) for each in job.rewards
        ),
        "the tools and further turns": has_tools,
        "any waiting for the servers": bool(job.recipe.vllm_servers),
        "the teacher": common.teacher is not None,
    }
    return [name for name, applies in omitted.items() if applies]


def _suggest_cheaper(forecast: Forecast, caller: Caller) -> str:
    choices = list_cheaper_choices(forecast, caller)
    if not choices:
        return "fewer steps would save little, so a shorter run needs a smaller model, less held-out data or a GPU"
    lines = [f"  {change} (about {format_roughly(seconds)})" for change, seconds in choices.items()]
    ending = "with one of:" if len(lines) > 1 else "with:"
    return "\n".join([f"for a result sooner, stop this run and start it {ending}", *lines])

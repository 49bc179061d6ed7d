"""The `fairlead sweep` command: schedule the trials, record their results, and stop them on a signal."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.apps.sweep.plan import SweepPlan, lock_sweep, make_plan, save_plan
from fairlead.apps.sweep.show import format_parameters, write_page
from fairlead.apps.sweep.trial import Trial
from fairlead.data.rendering.tokenize import count_cores
from fairlead.errors import Interrupted, Terminated, TrainingError
from fairlead.results.diagnostics.numbers import duration
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.tracking import RunDirectory
from fairlead.run.loop.signals import STOP_RETURN_CODES, collect_stop_signals
from fairlead.utils import messages
from fairlead.utils.extras import require_extra

if TYPE_CHECKING:
    from fairlead.apps.sweep.study import ClaimedTrial, Study

POLL_SECONDS = 0.2
"""The interval in seconds between checks on the running trials."""
FIRST_FAILURES = 3
"""The sweep stops if this many trials fail at the start, because the others would probably fail too."""


def sweep(
    recipe: str,
    space: Path | str,
    settings: Sequence[str] = (),
    *,
    jobs: int = 1,
    out: Path | str | None = None,
    say: Callable[[str], None] = messages.log,
) -> dict[str, Any]:
    """Train ``recipe`` with values from ``space``, ``jobs`` trials at a time, and return the content of sweep.json.

    Each trial is a separate run in ``out/trials``. Call the function again to resume a sweep that was stopped or
    killed. Several processes that make the same call share the trials, and each returns when all trials have ended.

    Raises:
        ConfigError: The search space does not match the recipe. This is checked before any trial starts.
        RunError: ``out`` contains a different sweep.
        TrainingError: Too many trials failed in a row.
        Interrupted: A signal stopped the sweep (Terminated for SIGTERM).
    """
    plan = make_plan(recipe, Path(space), settings, None if out is None else Path(out))
    open_study = _import_study()
    save_plan(plan)
    study = open_study(plan)
    try:
        with collect_stop_signals(say, "the trials") as signals:
            _run_trials(plan, study, jobs, signals, say)
    finally:
        result = _save_results(plan, study)
        write_page(plan.folder, result)
    if signals and not study.is_over:
        error = Terminated if signals[0] == signal.SIGTERM else Interrupted
        raise error(f"{plan.folder}: stopped by {signals[0].name}", hint="run the same command to resume the sweep")
    return result


def _import_study() -> Callable[[SweepPlan], Study]:
    require_extra("sweep", "a sweep")
    from fairlead.apps.sweep.study import Study

    return Study


def _run_trials(
    plan: SweepPlan, study: Study, jobs: int, signals: Sequence[signal.Signals], log: Callable[[str], None]
) -> None:
    """Run trials until all have ended, including those of other processes, or until a stop signal arrives."""
    running: list[tuple[ClaimedTrial, Trial]] = []
    failures: list[bool] = []
    num_forwarded = 0
    threads = max(1, count_cores() // jobs)
    is_metric_unchecked = True
    is_waiting = False
    try:
        while True:
            for claimed, trial in [*running]:
                has_ended = trial.poll()  # Poll first, so that the pruner sees all metrics of a trial that has ended.
                is_metric_unchecked = is_metric_unchecked and trial.is_doubtful(log)
                if not trial.is_pruned and study.is_hopeless(claimed, trial.news()):
                    trial.is_pruned = True
                    trial.stop()
                if has_ended:
                    running.remove((claimed, trial))
                    with claimed.claim:
                        if trial.is_pruned or not (signals and trial.code in STOP_RETURN_CODES):
                            failures.append(_record_result(plan, study, claimed, trial, log))
            for _ in signals[num_forwarded:]:
                num_forwarded += 1
                for _, trial in running:
                    trial.stop()
            if not signals:
                _check_failures(plan, failures)
                while len(running) < jobs and (claimed := study.take()):
                    log(f"trial {claimed.number}: {format_parameters(claimed.parameters)}")
                    running.append((claimed, Trial(plan, claimed.number, claimed.parameters, threads)))
                    running[-1][1].is_pruned = claimed.is_hopeless
            if not running and (signals or study.is_over):
                return
            if not running and not is_waiting:
                is_waiting = True
                log("waiting for the trials of other processes")
            time.sleep(POLL_SECONDS)
    finally:
        for _, trial in running:
            trial.stop()
        for claimed, trial in running:
            trial.wait()
            claimed.claim.close()


def _record_result(
    plan: SweepPlan, study: Study, claimed: ClaimedTrial, trial: Trial, log: Callable[[str], None]
) -> bool:
    """Record the result of a trial, and return whether it failed."""
    value = None
    message = ""
    if trial.is_pruned:
        state = "pruned"
    elif trial.code:
        state = "failed"
        message = trial.last_words()
    elif (value := trial.value()) is None:
        state = "failed"
        message = f"{plan.space.metric} is not finite"
    else:
        state = "finished"
        message = trial.alarms()
        if not (verdict := read_verdict(trial.run.path)).is_usable:
            message = "; ".join(filter(None, [f"verdict: {verdict.title}", message]))
    study.tell(claimed, state, value, trial.seconds, message)
    _save_results(plan, study)
    result = "" if value is None else f", {plan.space.metric} {value:.4g}"
    log(f"trial {claimed.number}: {state}{result}, {duration(trial.seconds)}{'; ' if message else ''}{message}")
    return state == "failed"


def _check_failures(plan: SweepPlan, failures: Sequence[bool]) -> None:
    """Raise TrainingError if the first trials all failed, or if too many failed in a row.

    Failures from earlier invocations do not count, because their cause may have been fixed since.
    """
    limit = plan.space.max_failures
    first = failures[:FIRST_FAILURES]
    last = failures[-limit:]
    for number, outcomes, which in ((FIRST_FAILURES, first, "first"), (limit, last, "last")):
        if len(outcomes) == number and all(outcomes):
            trials = f"{which} {number} trials have" if number > 1 else f"{which} trial has"
            raise TrainingError(
                f"{plan.folder}: the {trials} failed",
                hint=f"see {plan.folder}/trials/NUMBER.log for the reasons; fix them and run the same command to "
                "continue with the remaining trials",
            )


def _save_results(plan: SweepPlan, study: Study) -> dict[str, Any]:
    """Write sweep.json under the sweep's lock, so that the last writer includes the results of all processes."""
    with lock_sweep(plan.folder):
        rows = study.rows()
        space = plan.space
        finished = [row for row in rows if row["state"] == "finished"]
        usable = [row for row in finished if read_verdict(plan.folder / row["run"]).is_usable]
        sign = 1 if space.direction == "maximize" else -1
        best = max(usable, key=lambda row: sign * row["value"], default=None)
        result = {**plan.as_dict(), "best": best, "trials": rows}
        RunDirectory(plan.folder).write_json("sweep.json", result)
    return result

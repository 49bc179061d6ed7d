"""Runs the training loop of an assembled stage with its observers, and saves the results."""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable, Sequence
from typing import Any

import torch

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.anchor import build_training_passes
from fairlead.algorithms.shared.preferred import list_preferred
from fairlead.config import Recipe
from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError, Interrupted, RunError
from fairlead.results.diagnostics.rules.catalog import MAX_BFLOAT16_MISMATCH, MAX_MISMATCH
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.results.tracking import Console, MetricsLog, ProgressLines, RunDirectory, open_sink
from fairlead.run.callbacks import Callbacks
from fairlead.run.ending import Ending
from fairlead.run.manifest import BudgetNote, FastPathRecorder
from fairlead.run.monitoring.alarms import Alarms
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.movement import MovementCheck
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.run.monitoring.previews import SampledResponses
from fairlead.run.monitoring.response_check import estimate_check_seconds
from fairlead.run.monitoring.retention import Retention
from fairlead.run.save import build_summary
from fairlead.run.signals import StopRequest, stop_signals
from fairlead.training.checkpoint import Checkpointer, RunState, find_latest_checkpoint
from fairlead.training.early_stopping import EarlyStopping
from fairlead.training.loop import Clock, run
from fairlead.training.loss_scale import LossScale
from fairlead.training.optim import Optimizer
from fairlead.types import Algorithm, Observer, Progress, Prompt, Ranks, Rounds, Sink, Source
from fairlead.utils import messages


def ignore_message(_: str) -> None:
    """Drop a message. Only the main rank reports."""


class Trainer:
    """Owns the optimizer, the checkpointed state and the observers of one run. Every rank has one."""

    def __init__(
        self,
        directory: RunDirectory,
        stage: RunContext,
        algorithm: Algorithm[Any],
        source: Source,
        evaluate: Callable[[], dict[str, float]],
        callbacks: Callbacks,
        retained: Sequence[Prompt] = (),
        first_best_step: int = 0,
    ) -> None:
        self._directory = directory
        self._stage = stage
        self._algorithm = algorithm
        self._source = source
        self._callbacks = callbacks
        self._evaluate = stage.phases.measure("evaluation")(evaluate)
        train = stage.recipe.train
        models = stage.models
        is_main = stage.ranks.is_main_process
        self._report = messages.log if is_main else ignore_message
        self._best_metric = train.best_metric or (algorithm.best if stage.is_evaluated else None)
        callbacks.best_metric = self._best_metric
        self._optimizer = Optimizer(
            stage.recipe.optim, models.trainable, source.num_steps, models.embeddings(), models.output_heads()
        )
        self._clock = Clock()
        stage.step = lambda: self._clock.step
        self._log = MetricsLog(directory, log_every=train.log_every, device=models.device.type)
        self._patience = EarlyStopping(self._best_metric, train.early_stopping_patience)
        self._alarms = Alarms(
            directory,
            messages.warn if is_main else ignore_message,
            max_mismatch=_choose_max_mismatch(stage),
            read_preferred=lambda: [str(each.response) for each in list_preferred(stage)],
            retention_weight=train.retention_weight,
        )
        self._movement = MovementCheck(stage, self._alarms.raise_alarm)
        self._monitor = OveroptimisationMonitor(directory, stage, self._report)
        self._samples = SampledResponses(directory, stage)
        self._scale = LossScale() if models.multiplies_in == torch.float16 else None
        parts: dict[str, Any] = {
            "clock": self._clock,
            "source": source,
            "log": self._log,
            "budget": stage.budget,
            "patience": self._patience,
            "alarms": self._alarms,
            "movement": self._movement,
            "recovery": stage.recovery,
            "batch_limits": models.batch_limits,
        }
        if self._scale is not None:
            parts["loss_scale"] = self._scale
        self._state = RunState(models.state(), self._optimizer, parts, stage.ranks)
        self._checkpointer = Checkpointer(
            directory.checkpoints,
            self._state,
            every=train.save_every,
            keep=train.keep_checkpoints,
            best=self._best_metric,
            pinned_step=lambda: self._monitor.best_step,
            first_best_step=first_best_step,
            on_saved=lambda: callbacks.announce("on_save"),
        )
        callbacks.request_save = self._checkpointer.request_save
        parts["checkpointer"] = self._checkpointer
        self._candidates = Candidates(stage, self._checkpointer)
        self._retention: Retention | None = None
        if retained:
            self._retention = Retention(stage, retained, self._candidates.use_start)
            parts["retention"] = self._retention
            stage.opened["retention"] = self._retention

    def train(self, progress: ProgressLines) -> dict[str, Any]:
        """Train from the newest checkpoint, if there is one, and return the content of summary.json."""
        ending = Ending(self._stage, self._checkpointer, self._candidates, self._monitor, self._evaluate)
        try:
            if self._retention is not None:
                self._candidates.save_start()
            is_resumed = self._resume()
            observers = self._open_observers(progress)
        except BaseException:
            self._candidates.close()
            raise
        earlier_seconds = self._clock.seconds
        status = "failed"
        stop_reason = ""
        verdict = None
        try:
            self._run_loop(observers, is_resumed=is_resumed)
            stop_reason = self._end_training(observers)
            verdict = ending.save_models().as_dict()
            messages.record(format_verdict(verdict))
            status = "finished"
        except (KeyboardInterrupt, Interrupted):
            status = "interrupted"
            raise
        finally:
            for observer in observers:
                observer.close()
            if (images := self._stage.models.images) is not None:
                images.prefetch(())  # An interrupted process would wait for the photos of the next step.
            total_seconds = earlier_seconds + self._stage.phases.seconds
            shares = self._stage.phases.compute_shares() | {"performance/total_seconds": total_seconds}
            summary = build_summary(self._directory, self._algorithm.name, self._clock, status, stop_reason, shares)
            if verdict:
                summary["verdict"] = verdict
            self._write_summary(summary, is_finished=status == "finished")
        self._candidates.remove()
        return summary

    def _write_summary(self, summary: dict[str, Any], *, is_finished: bool) -> None:
        if not self._stage.ranks.is_main_process:
            return
        try:
            self._directory.write_json("summary.json", summary)
        except RunError:
            if is_finished:  # Otherwise this error would hide the one that ended the run.
                raise

    def _resume(self) -> bool:
        """Load the newest checkpoint, remove what was logged after it, and return whether there was one."""
        directory = self._directory
        ranks = self._stage.ranks
        is_resumed = _load_checkpoint(directory, self._state, ranks, self._report)
        if is_resumed:
            self._report(f"continuing {directory.path} after step {self._clock.step} of {self._source.num_steps}")
        if ranks.is_main_process:
            directory.truncate_after(self._clock.step if is_resumed else -1)
        self._monitor.update()
        return is_resumed

    def _open_observers(self, progress: ProgressLines) -> list[Observer]:
        """Return this rank's observers. The monitor reads what the log wrote, and the checkpointer must be last."""
        directory = self._directory
        stage = self._stage
        recipe = self._stage.recipe
        shared: list[Observer] = [self._movement, self._patience, self._monitor, self._callbacks]
        if self._retention is not None:
            shared.append(self._retention)
        shared += [self._candidates, self._checkpointer]
        if not stage.ranks.is_main_process:
            # The main rank needs this rank's shards in order to sample.
            return [self._samples, *shared] if stage.ranks.is_sharded else shared
        stage.record_heldout = lambda row: directory.append("heldout.jsonl", [{"step": self._clock.step, **row}])
        self._log.add_sinks(_open_sinks(directory, recipe))
        console = Console(
            f"{self._algorithm.name} {directory.path}",
            self._algorithm.console_metrics,
            quiet=not recipe.tracking.console,
            progress=progress,
            estimate_check=lambda: estimate_check_seconds(stage),
        )
        return [
            self._log,
            console,
            self._samples,
            StopRequest(directory.path, self._checkpointer),
            BudgetNote(directory, stage.budget, stage.recovery.describe),
            FastPathRecorder(directory, stage.models.fast_paths),
            self._alarms,
            *shared,
        ]

    def _run_loop(self, observers: list[Observer], *, is_resumed: bool) -> None:
        stage = self._stage
        recipe = self._stage.recipe
        with stop_signals(self._checkpointer, self._report):
            if not is_resumed:
                self._movement.start(self._source.num_steps)
            if self._samples in observers and not (is_resumed or stage.is_evaluated):
                self._samples.draw(0)  # With held-out data, the evaluation at step 0 triggers this.
            self._callbacks.announce("on_train_begin")
            run(
                stage.models,
                build_training_passes(self._algorithm, stage),
                self._source,
                self._optimizer,
                observers,
                self._clock,
                seed=recipe.seed,
                measure=_schedule_evaluation(recipe, self._source, self._evaluate, is_resumed=is_resumed),
                scale=self._scale,
                budget=stage.budget,
                stop=lambda: self._patience.is_over or self._monitor.should_stop or self._callbacks.has_stopped,
                ranks=stage.ranks,
                regulariser=self._retention,
            )

    def _end_training(self, observers: list[Observer]) -> str:
        """Complete the last step of a run that stopped early, and return the reason why it stopped, if any."""
        clock = self._clock
        source = self._source
        reason = source.ended if isinstance(source, Rounds) else ""
        if self._patience.is_over:
            patience = self._stage.recipe.train.early_stopping_patience
            reason = f"{self._best_metric} has not improved for {patience} evaluations"
        elif self._monitor.should_stop and clock.step < source.num_steps:
            reason = f"the reward was over-optimised after step {self._monitor.best_step}"
        elif self._callbacks.has_stopped and clock.step < source.num_steps:
            # Treat this step as the last one: evaluate, log, sample and save.
            reason = "a callback ended the run"
            metrics = {} if self._callbacks.was_evaluated else self._evaluate()
            for observer in (self._log, self._samples, self._monitor, self._checkpointer):
                if observer in observers:
                    observer.after_step(Progress(clock.step, clock.step, metrics, clock.tokens, clock.seconds))
        self._callbacks.announce("on_train_end")
        if self._stage.recipe.train.best_metric and self._checkpointer.best_step is None:
            warning = f"warning: train.best_metric={self._best_metric} was never logged, so no checkpoint is the best"
            self._report(messages.WarningText(warning))
        if reason:
            self._report(f"{reason}: stopped after step {clock.step}")
        self._stage.ranks.gather(None)  # Wait until the last checkpoint is complete.
        if self._stage.ranks.is_main_process:
            shutil.rmtree(self._directory.snapshots, ignore_errors=True)
        return reason


def _choose_max_mismatch(stage: RunContext) -> float:
    """Return by how much the sampler's log-probabilities may differ from the trainer's before an alarm is raised."""
    settings = stage.recipe.common
    models = stage.models
    if settings.sample_ahead:
        return math.inf
    if settings.engine != settings.local_engine:  # Servers may round.
        return MAX_BFLOAT16_MISMATCH
    if models.full_precision or (models.multiplies_in or models.causal.dtype) == torch.float16:
        return MAX_MISMATCH
    return MAX_BFLOAT16_MISMATCH


def _load_checkpoint(directory: RunDirectory, state: RunState, ranks: Ranks, report: Callable[[str], None]) -> bool:
    """Load the newest intact checkpoint on all ranks, and return whether there was one."""

    def find_name() -> str | None:
        folder = find_latest_checkpoint(directory.checkpoints, messages.warn)
        return None if folder is None else folder.name

    name = ranks.broadcast(find_name)
    if name is None:
        return False
    if warning := state.load(directory.checkpoints / name):
        report(messages.WarningText(warning))
    return True


def _open_sinks(directory: RunDirectory, recipe: Recipe) -> list[Sink]:
    settings = flatten(recipe.model_dump(mode="json"))
    tracking = recipe.tracking
    name = directory.path.name
    return [
        open_sink(kind, directory, project=tracking.project, name=name, settings=settings)
        for kind in tracking.report_to
    ]


def _schedule_evaluation(
    recipe: Recipe, source: Source, evaluate: Callable[[], dict[str, float]], *, is_resumed: bool
) -> Callable[[int], dict[str, float]]:
    """Return a function that evaluates at the steps where an evaluation is due, and returns no metrics at others.

    A resumed run skips step 0, because its checkpoint was written after that evaluation.
    """
    every = recipe.train.eval_every

    def evaluate_if_due(step: int) -> dict[str, float]:
        if step == 0:
            is_due = not is_resumed
        else:
            is_last = step == source.num_steps  # This is read each time, because a source may end early.
            is_due = is_last or (every is not None and step % every == 0)
        metrics = evaluate() if is_due else {}
        if step == 0 and metrics:
            _require_metric(recipe.train.best_metric or "", metrics)
        return metrics

    return evaluate_if_due


def _require_metric(best_metric: str, metrics: dict[str, float]) -> None:
    name = best_metric.removeprefix("-")
    if name.startswith("eval/") and name not in metrics:
        raise ConfigError(
            f"the best checkpoint cannot be selected by {name}, which the evaluation does not report",
            hint=f"set train.best_metric (metric_for_best_model in TRL) to one of {', '.join(sorted(metrics))}",
        )

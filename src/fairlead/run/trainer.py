"""Runs the training loop of an assembled stage with its observers, and saves the results."""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable
from functools import partial
from types import MappingProxyType
from typing import Any

import torch

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.preferred import list_preferred
from fairlead.config import Recipe
from fairlead.config.resolve import flatten
from fairlead.errors import Interrupted, RunError
from fairlead.results.diagnostics.rules.catalog import MAX_BFLOAT16_MISMATCH, MAX_MISMATCH
from fairlead.results.diagnostics.runs import Row
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.results.tracking import Console, MetricsLog, ProgressLines, RunDirectory, open_sink
from fairlead.run.ending.finish import Ending
from fairlead.run.ending.save import build_summary
from fairlead.run.ending.selector import ModelSelector
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.loading.handover import UserModel
from fairlead.run.loading.manifest import BudgetNote, FastPathRecorder
from fairlead.run.loading.restart import adopt_remedies
from fairlead.run.loop.callbacks import Callbacks
from fairlead.run.loop.evaluation import evaluate_and_log, is_evaluation_step, schedule_evaluation
from fairlead.run.loop.signals import StopRequest, stop_signals
from fairlead.run.loop.stopping import Stopping
from fairlead.run.loop.training_plan import TrainingPlan
from fairlead.run.monitoring.alarms import Alarms
from fairlead.run.monitoring.candidates import Candidates, has_compact_checkpoints
from fairlead.run.monitoring.first_epoch import FirstEpoch
from fairlead.run.monitoring.movement import MovementCheck
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.run.monitoring.previews import SampledResponses
from fairlead.run.monitoring.response_check import can_check_responses
from fairlead.training.checkpoint import RunState, Stateful, find_latest_checkpoint
from fairlead.training.checkpointer import Checkpointer
from fairlead.training.early_stopping import BestStep
from fairlead.training.loop import run
from fairlead.training.loss_scale import LossScale
from fairlead.training.optim import Optimizer
from fairlead.types import Observer, Progress, Ranks, Sink
from fairlead.utils import devices, messages
from fairlead.utils.credentials import mask_settings


def ignore_message(_: str) -> None:
    """Drop a message. Only the main rank reports."""


class TrainingRun:
    """Owns the optimizer, the checkpointed state and the observers of one run. Every rank has one.

    Args:
        user_model: the model that callbacks see.
        on_begin: is called when ``user_model`` has the weights that training begins or resumes with.
    """

    def __init__(
        self,
        plan: TrainingPlan,
        inputs: PythonInputs,
        user_model: UserModel | None = None,
        on_begin: Callable[[], None] = lambda: None,
    ) -> None:
        stage = plan.stage
        train = stage.recipe.train
        models = stage.models
        self._plan = plan
        self._inputs = inputs
        self._stage = stage
        self._source = plan.source
        self._interventions = plan.interventions
        self._clock = stage.position.clock
        self._directory = RunDirectory(stage.folder)
        self._report = messages.log if stage.ranks.is_main_process else ignore_message

        # What updates the weights.
        self._optimizer = Optimizer(
            stage.recipe.optim, models.trainable, plan.num_steps, models.embeddings(), models.output_heads()
        )
        self._scale = LossScale() if models.multiplies_in == torch.float16 else None

        # What decides which weights are kept, and keeps them.
        best_metric = train.best_metric or (plan.algorithm.best if stage.is_evaluated else None)
        self._best = BestStep(best_metric, inputs.first_best_step)
        self._monitor = OveroptimisationMonitor(self._directory, stage, self._report)
        self._selector = ModelSelector(stage, self._best, self._monitor, self._interventions)
        parts: dict[str, Stateful] = {}  # It is filled last, because some of the parts need the checkpointer.
        self._state = RunState(models.state(), self._optimizer, parts, stage.ranks)
        self._checkpointer = Checkpointer(
            self._directory.checkpoints,
            self._state,
            every=train.save_every,
            keep=train.keep_checkpoints,
            list_pinned=self._selector.list_pinned,
            on_saved=lambda: self._callbacks.announce("on_save"),
            is_compact=has_compact_checkpoints(stage),
        )
        self._candidates = Candidates(stage, self._checkpointer, plan.num_steps)
        self._interventions.start.provider = self._candidates.use_start

        # What watches the run.
        self._log = MetricsLog(self._directory, log_every=train.log_every, device=models.device.type)
        self._alarms = _build_alarms(stage)
        self._movement = MovementCheck(stage, self._alarms.raise_alarm)
        self._first_epoch = FirstEpoch(stage)
        self._previews = SampledResponses(self._directory, stage)
        self._callbacks = Callbacks(
            inputs.callbacks,
            stage,
            user_model,
            on_begin,
            request_save=self._checkpointer.request_save,
            best_metric=best_metric,
        )
        evaluate = self._callbacks.add_metrics(plan.evaluate, inputs.compute_metrics)
        self._evaluate = stage.phases.measure("evaluation")(evaluate)

        # What ends it.
        self._stopping = Stopping(self._source, self._interventions, self._monitor, self._callbacks)

        parts |= self._list_stateful_parts()

    def _list_stateful_parts(self) -> dict[str, Stateful]:
        """Return the parts of a checkpoint's state.json. Their names belong to its format."""
        parts: dict[str, Stateful | None] = {
            "clock": self._clock,
            "source": self._source,
            "log": self._log,
            "budget": self._stage.budget,
            "interventions": self._interventions,
            "alarms": self._alarms,
            "movement": self._movement,
            "recovery": self._stage.recovery,
            "batch_limits": self._stage.models.batch_limits,
            "loss_scale": self._scale,
            "checkpointer": self._best,  # The best step and its value.
        }
        return {name: part for name, part in parts.items() if part is not None}

    def train(self, progress: ProgressLines, check_seconds: float | None = None) -> dict[str, Any]:
        """Train from the newest checkpoint, if there is one, and return the content of summary.json.

        ``check_seconds`` is the estimated time of the check, which the display adds to that of the remaining steps.
        """
        # The ending and some interventions need the starting weights, which loading a checkpoint overwrites.
        ending = Ending(self._stage, self._checkpointer, self._candidates, self._selector, self._evaluate, self._inputs)
        try:
            ending.measure_start()
            if self._interventions.needs_start:
                self._candidates.save_start()
            is_resumed = self._resume()
            observers = self._open_observers(progress, check_seconds)
        except BaseException:
            self._candidates.close()
            raise

        earlier_seconds = self._clock.seconds
        status = "failed"
        stop_reason = ""
        judgement: Row = {}
        try:
            self._run_loop(observers, is_resumed=is_resumed)
            stop_reason = self._end_training()
            devices.RELEASABLE.add(self._optimizer)  # The check and the judge may need its memory.
            judgement = ending.save_model()
            messages.record(format_verdict(judgement["verdict"]))
            status = "finished"
        except (KeyboardInterrupt, Interrupted):
            status = "interrupted"
            raise
        finally:
            for observer in observers:
                observer.close()
            if (images := self._stage.models.images) is not None:
                images.prefetch(())  # An interrupted process would wait for the photos of the next step.
            summary = self._write_summary(status, stop_reason, judgement, earlier_seconds)

        if "salvage" not in summary["verdict"]:  # That command searches them.
            self._candidates.remove(kept_step=summary["verdict"]["selection"]["step"])
        if self._stage.ranks.is_main_process:
            shutil.rmtree(self._directory.snapshots, ignore_errors=True)
        return summary

    def _write_summary(self, status: str, stop_reason: str, judgement: Row, earlier_seconds: float) -> Row:
        phases = self._stage.phases
        shares = phases.compute_shares() | {"performance/total_seconds": earlier_seconds + phases.seconds}
        summary = build_summary(self._directory, self._plan.algorithm.name, self._clock, status, stop_reason, shares)
        if self._stage.position.raised_limit is not None:
            summary["raised_limit"] = self._stage.position.raised_limit
        summary |= judgement

        if self._stage.ranks.is_main_process:
            try:
                self._directory.write_json("summary.json", summary)
            except RunError:
                if status == "finished":  # Otherwise this error would hide the one that ended the run.
                    raise
        return summary

    def _resume(self) -> bool:
        """Load the newest checkpoint, remove what was logged after it, and return whether there was one."""
        directory = self._directory
        ranks = self._stage.ranks
        is_resumed = _load_checkpoint(directory, self._state, ranks, self._report)
        if is_resumed:
            adopt_remedies(self._stage)  # They are newer than the checkpoint.
            self._report(f"continuing {directory.path} after step {self._clock.step} of {self._source.num_steps}")

        if ranks.is_main_process:
            directory.truncate_after(self._clock.step if is_resumed else -1)
        self._monitor.update()
        if is_resumed:
            self._checkpointer.mark_saved(self._clock.step)
            # The run may have ended at this step.
            self._stopping.after_step(Progress(self._clock.step, self._source.num_steps, {}, 0, 0.0), is_repeated=True)
        return is_resumed

    def _open_observers(self, progress: ProgressLines, check_seconds: float | None) -> list[Observer]:
        """Return this rank's observers, in the order in which they see a step."""
        directory = self._directory
        stage = self._stage

        on_all_ranks: list[Observer] = [self._first_epoch, self._movement, self._callbacks]
        # The selector reads what the log wrote. Nothing may fail between its pinning a step and the saving of that
        # step, and the checkpoint must have the state of all other observers.
        on_all_ranks += [self._candidates, self._selector, self._stopping, self._checkpointer]
        if not stage.ranks.is_main_process:
            return [self._previews, *on_all_ranks]

        self._log.add_sinks(_open_sinks(directory, stage.recipe))
        console = Console(
            directory.path.name,
            self._plan.algorithm.console_metrics,
            quiet=not stage.recipe.tracking.console,
            progress=progress,
            estimate_check=lambda: check_seconds if can_check_responses(stage) else 0.0,
        )
        return [
            self._log,
            console,
            self._previews,
            StopRequest(directory.path, self._checkpointer),
            BudgetNote(directory, stage.budget, stage.recovery.describe),
            FastPathRecorder(directory, stage.models.fast_paths),
            self._alarms,
            *on_all_ranks,
        ]

    def _run_loop(self, observers: list[Observer], *, is_resumed: bool) -> None:
        stage = self._stage
        evaluate = partial(evaluate_and_log, stage, self._evaluate)
        with stop_signals(self._checkpointer, self._report):
            if not is_resumed:
                self._movement.start(self._source.num_steps)
                if not stage.is_evaluated:  # Otherwise the evaluation at step 0 notifies the observers.
                    self._previews.draw(0)
            self._callbacks.announce("on_train_begin")

            run(
                stage.models,
                self._first_epoch.watch(self._plan.passes),
                self._source,
                self._optimizer,
                observers,
                self._clock,
                seed=stage.recipe.seed,
                measure=schedule_evaluation(stage.recipe, self._source, evaluate, is_resumed=is_resumed),
                scale=self._scale,
                budget=stage.budget,
                stop=self._stopping.is_due,
                ranks=stage.ranks,
                add_passes=self._interventions.build_passes,
                show_progress=stage.progress,
            )

    def _end_training(self) -> str:
        """Finish what follows the last step, and return why the run stopped early, if it did."""
        stop = self._stopping.explain(self._clock.step)
        if stop.is_abrupt:
            self._treat_step_as_last()
        self._callbacks.announce("on_train_end")

        best_metric = self._stage.recipe.train.best_metric
        if best_metric and self._best.step is None:
            warning = f"warning: train.best_metric={best_metric} was never logged, so no checkpoint is the best"
            self._report(messages.WarningText(warning))
        if stop.reason and not self._interventions.stop_reason:  # An intervention has announced its own.
            self._report(f"{stop.reason}: stopped after step {self._clock.step}")

        self._first_epoch.write_disputed()
        self._checkpointer.make_room()  # The model needs it.
        self._stage.ranks.gather(None)  # Wait until the last checkpoint is complete.
        return stop.reason

    def _treat_step_as_last(self) -> None:
        """Evaluate, log, preview and save a step that the observers have seen as an ordinary one."""
        clock = self._clock
        was_evaluated = is_evaluation_step(self._stage.recipe, clock.step)
        metrics = {} if was_evaluated else evaluate_and_log(self._stage, self._evaluate)
        progress = Progress(clock.step, clock.step, MappingProxyType(metrics), clock.tokens, clock.seconds)

        if self._stage.ranks.is_main_process:
            self._log.after_step(progress)
        for observer in (self._previews, self._selector, self._checkpointer):
            observer.after_step(progress)


def _build_alarms(stage: RunContext) -> Alarms:
    return Alarms(
        RunDirectory(stage.folder),
        messages.warn if stage.ranks.is_main_process else ignore_message,
        max_mismatch=_choose_max_mismatch(stage),
        read_preferred=lambda: [str(each.response) for each in list_preferred(stage)],
        retention_weight=stage.recipe.train.retention_weight,
        is_trl_script=stage.is_trl_script,
        context_length=stage.context_length,
    )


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
    folder = find_latest_checkpoint(directory.checkpoints, messages.warn, ranks)
    if folder is None:
        return False
    with ranks.allow_delays():
        warning = state.load(folder)
    if warning:
        report(messages.WarningText(warning))
    return True


def _open_sinks(directory: RunDirectory, recipe: Recipe) -> list[Sink]:
    sections = recipe.model_dump(mode="json") | {recipe.algorithm: recipe.settings.model_dump(mode="json")}
    settings = flatten(mask_settings(sections))
    tracking = recipe.tracking
    name = directory.path.name
    return [
        open_sink(kind, directory, project=tracking.project, name=name, settings=settings)
        for kind in tracking.report_to
    ]

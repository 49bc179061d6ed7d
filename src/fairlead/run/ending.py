"""Ends a run: checks the responses of its model, looks for a better one if they are damaged, and saves the results."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from fairlead import messages
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.preferred import save_preferred
from fairlead.diagnostics import defects
from fairlead.diagnostics.defects import CheckRecord, assess_responses
from fairlead.diagnostics.runs import Row
from fairlead.diagnostics.verdict import build_verdict
from fairlead.errors import Interrupted, describe_error
from fairlead.run.monitor import OveroptimisationMonitor
from fairlead.run.response_check import ResponseCheck, can_check_responses
from fairlead.run.save import Alternative, save_alternative, save_final
from fairlead.tracking import RunDirectory
from fairlead.training.checkpoint import Checkpointer

SCALES = (0.75, 0.5, 0.25)
"""The shares of a damaged model's update that are tried, in this order (Lin et al. 2024)."""


class Ending:
    """Chooses, judges and saves the models of a run. All ranks must use it together."""

    def __init__(
        self,
        stage: RunContext,
        checkpointer: Checkpointer,
        monitor: OveroptimisationMonitor,
        evaluate: Callable[[], dict[str, float]],
    ) -> None:
        """Call this before a checkpoint is loaded, because it stores the starting weights."""
        self._stage, self._checkpointer, self._monitor, self._evaluate = stage, checkpointer, monitor, evaluate
        self._directory = RunDirectory(stage.folder)
        self._check: ResponseCheck | None = None
        if can_check_responses(stage):
            try:
                checkpointer.save_start()
                self._check = ResponseCheck(stage, self._use_weights)
            except Exception as error:
                self._give_up(error)

    def save_models(self) -> Row:
        """Save `model/`, and `best/` if `model/` is over-optimised or damaged. Return the verdict."""
        directory, stage, checkpointer = self._directory, self._stage, self._checkpointer
        train, monitor = stage.recipe.train, self._monitor
        saved_step = checkpointer.best_step if train.save_best else None
        earlier_step = monitor.best_step if monitor.is_overoptimised else None
        if earlier_step is not None and not checkpointer.is_intact(earlier_step):
            earlier_step = None
        if earlier_step is not None and (monitor.should_stop or (train.save_best and train.best_metric is None)):
            saved_step = earlier_step
        step = stage.step() if saved_step is None else saved_step
        record = self._compare(step)
        if stage.ranks.is_main_process:
            (directory.path / defects.FILE_NAME).unlink(missing_ok=True)
            if record is not None:
                directory.write_json(defects.FILE_NAME, record)
            if "policy" not in stage.models.roles:
                save_preferred(directory, stage.records)
        alternative = self._choose_alternative(step, record, None if earlier_step == saved_step else earlier_step)
        if alternative is not None:
            save_alternative(directory, stage, checkpointer, alternative)
        verdict = stage.ranks.broadcast(partial(build_verdict, directory.path, saved_step))
        with stage.progress("saving the model"):
            save_final(directory, stage, checkpointer, saved_step)
        return verdict

    def _choose_alternative(
        self, step: int, record: CheckRecord | None, earlier_step: int | None
    ) -> Alternative | None:
        """Return the checkpoint from before over-optimisation if it is sound, or else a scaled-back update that is."""
        earlier = None if earlier_step is None else Alternative(earlier_step, check=self._compare(earlier_step))
        is_earlier_sound = earlier is not None and earlier.step > 0 and not _is_damaged(earlier.check)
        if is_earlier_sound or not _is_damaged(record):
            return earlier
        for scale in SCALES:
            scaled = self._compare(step, scale)
            if scaled is not None and assess_responses(scaled).is_clean:
                with self._use_weights(step, scale):
                    return Alternative(step, scale, scaled, *self._evaluate_separately())
        return earlier

    def _compare(self, step: int, scale: float = 1.0) -> CheckRecord | None:
        """Return the check of a model, or None if there is none or the model is the starting model."""
        if self._check is None or not step:
            return None
        try:
            started = time.monotonic()
            with self._stage.phases.measure("checking"), self._stage.progress("checking the responses"):
                record = self._check.compare(step, scale)
            messages.record(f"checking the responses of step {step} took {time.monotonic() - started:.0f} s")
            return record
        except Interrupted:
            raise
        except Exception as error:
            self._give_up(error)
            return None

    def _give_up(self, error: Exception) -> None:
        """Continue without the check. It must not cost the user a finished training."""
        self._check = None
        if self._stage.ranks.is_main_process:
            messages.warn(f"warning: the responses are not checked for damage: {describe_error(error)}")

    def _use_weights(self, step: int, scale: float) -> Any:
        return self._checkpointer.use_weights(step, current_step=self._stage.step(), scale=scale)

    def _evaluate_separately(self) -> tuple[dict[str, float], Row]:
        """Evaluate the present weights without logging. Return the metrics and the row for heldout.jsonl."""
        stage, row = self._stage, Row()
        logs, stage.record_heldout, stage.is_logging = stage.record_heldout, row.update, False
        try:
            return self._evaluate(), row
        finally:
            stage.record_heldout, stage.is_logging = logs, True


def _is_damaged(record: CheckRecord | None) -> bool:
    return record is not None and bool(assess_responses(record).damage)

"""Ends a run: saves its trained model, checks it, and writes the verdict on it."""

from __future__ import annotations

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.preferred import save_preferred
from fairlead.errors import Interrupted, TrainingError, describe_error
from fairlead.results.diagnostics.actions import list_announced_actions
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.results.diagnostics.runs import Row
from fairlead.results.diagnostics.selection import Candidate, Selection
from fairlead.results.diagnostics.user_metric import MetricRecord
from fairlead.results.tracking import RunDirectory
from fairlead.run.ending.judging import VerdictWriter
from fairlead.run.ending.metric import HeldoutMetric
from fairlead.run.ending.save import save_judgement, write_model
from fairlead.run.ending.selector import Decision, ModelSelector, SavedWeights, compare_weights, go_back
from fairlead.run.inputs.command import describe_follow_up
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.loop.evaluation import Evaluate
from fairlead.run.loop.signals import is_in_pipeline, stop_signals
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.evidence import RunEvidence
from fairlead.run.monitoring.response_check import ResponseCheck, can_check_responses
from fairlead.training.checkpointer import Checkpointer
from fairlead.utils import messages


class Ending:
    """Saves and judges the model of a run, in an order that never loses it. All ranks must use it together."""

    def __init__(
        self,
        stage: RunContext,
        checkpointer: Checkpointer,
        candidates: Candidates,
        selector: ModelSelector,
        evaluate: Evaluate,
        inputs: PythonInputs,
    ) -> None:
        """Call this before a checkpoint is loaded, because it stores the starting weights."""
        self._stage = stage
        self._checkpointer = checkpointer
        self._candidates = candidates
        self._selector = selector
        self._evaluate = evaluate
        self._directory = RunDirectory(stage.folder)

        self._check: ResponseCheck | None = None
        self._records: dict[Candidate, MetricRecord] = {}
        self._warnings: list[str] = []
        if can_check_responses(stage):
            try:
                candidates.save_start()
                self._check = ResponseCheck(stage, candidates.use)
            except Exception as error:
                self._warn_of_skipped_check(describe_error(error))

        self._metric = None if stage.recipe.train.metric is None else HeldoutMetric(stage, inputs, candidates.use)
        self._edited: list[str] = stage.ranks.broadcast(lambda: self._directory.read_manifest().get("edited", []))

    def measure_start(self) -> None:
        """Do what needs the starting weights. A mistake in `train.metric` raises its error here, before step 1."""
        if self._metric is not None or self._edited:
            self._candidates.save_start()
        if self._metric is not None:
            self._metric.score_start()

    def save_model(self) -> Row:
        """Save `model/`, and return its fingerprint and its verdict as they are stored in summary.json."""
        stage = self._stage

        # The check can take long and can fail, so the trained model is saved before it.
        saved = self._selector.choose_weights(self._candidates)
        with stop_signals(self._checkpointer, messages.log):
            self._save_weights(saved.candidate)

        evidence = RunEvidence(stage, self._candidates, self._evaluate, self._check, has_edited_code=bool(self._edited))
        decision = self._check_weights(saved, evidence)
        if decision is None:
            decision = Decision(saved, Selection(saved.candidate, "", {}), self._selector.overoptimisation)
        if self._edited:
            self._warnings.append(
                f"{', '.join(self._edited)} was edited during the run. The verdict uses the new code."
            )
        judge = self._check.judge if self._check else None
        if judge is not None and judge.failure:
            self._warnings.append(f"train.judge failed, so some or all content was not checked: {judge.failure}")

        with stop_signals(self._checkpointer, messages.log):
            if decision.damaged is not None:
                saved = decision.saved
                self._save_weights(saved.candidate)
                self._selector.record_return(saved.candidate, decision.damaged)

            model = VerdictWriter(self._directory, evidence, decision, self._records).judge_saved(best=None)
            sections = model.findings.sections
            sections.warnings += self._warnings
            sections.actions = list_announced_actions(stage.folder)
            self._add_commands(sections)

            if saved.candidate != Candidate(stage.step()):  # A Python caller receives the model in memory.
                self._candidates.load(saved.candidate)
            with stage.ranks.allow_delays():  # The fingerprint reads all of the saved weights.
                judgement = save_judgement(self._directory, model) if stage.ranks.is_main_process else {}
        return stage.ranks.broadcast(lambda: judgement)

    def _add_commands(self, sections: Verdict) -> None:
        if self._stage.trains_responses:
            sections.salvage = describe_follow_up("salvage", self._directory)

        coverage = sections.responses and sections.responses.coverage
        if self._check is not None and not (coverage and coverage.is_full):
            sections.full_check = describe_follow_up("check", self._directory)

    def _save_weights(self, candidate: Candidate) -> None:
        stage = self._stage
        with self._candidates.use(candidate):
            write_model(self._directory, stage)
        if stage.ranks.is_main_process and "policy" not in stage.models.roles:
            save_preferred(self._directory, stage.records)  # For the runs that use this reward model.

    def _check_weights(self, saved: SavedWeights, evidence: RunEvidence) -> Decision | None:
        """Return None if there is nothing to check. After Ctrl-C or an error, the run also finishes without a check."""
        stage = self._stage
        if not stage.trains_responses:
            return None

        ranks = stage.ranks
        is_checked = self._check is not None
        decision = None
        try:
            if is_checked and "SIGINT" in ranks.gather(self._checkpointer.stop_reason):
                if is_in_pipeline():
                    raise KeyboardInterrupt
                self._warn_of_skipped_check("the check was interrupted")
                return None
            self._apply_metric(saved.candidate)
            decision = compare_weights(saved, (), evidence, self._selector.overoptimisation, is_checked=is_checked)
            check = decision.selection.checks[saved.candidate]
            if check is None or not check.assessment.damage or not self._selector.keeps_sound_weights:
                return decision

            sound = go_back(decision, self._candidates, evidence)
            self._apply_metric(sound.saved.candidate)
            return sound
        except (KeyboardInterrupt, Interrupted):
            # The other ranks may have been stopped at any other collective, and later stages need the check's result.
            if ranks.size > 1 or is_in_pipeline():
                hint = "run the same command to repeat the check"
                raise Interrupted(f"interrupted; the unchecked model is in {self._directory.model}", hint) from None
            failure = "the check was interrupted"
        except Exception as error:  # Sampling and scoring raise one rank's error on all of them.
            failure = describe_error(error)

        if decision is None:
            self._warn_of_skipped_check(failure)
        else:  # The damage that has been found still decides the verdict.
            self._warnings.append(f"The run could not go back to sound weights: {failure}")

        # The check may have been stopped while it swapped weights.
        self._checkpointer.save_once(stage.step())
        self._candidates.load(Candidate(stage.step()))
        return decision

    def _apply_metric(self, candidate: Candidate) -> None:
        """A metric that fails on the trained model's responses must not cost the check for damage."""
        if self._metric is None:
            return
        try:
            self._records[candidate] = self._metric.compare(candidate)
        except TrainingError as error:
            self._warnings.append(error.message)

    def _warn_of_skipped_check(self, reason: str) -> None:
        self._warnings.append("the responses were not checked for damage, so read some before you use the model.")
        if self._stage.ranks.is_main_process:
            messages.warn(f"warning: the responses are not checked for damage: {reason}")

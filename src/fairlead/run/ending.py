"""Ends a run: saves its trained model, has it checked, and saves the models that the selector decides on."""

from __future__ import annotations

import shutil
from pathlib import Path

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.preferred import save_preferred
from fairlead.errors import Interrupted, describe_error
from fairlead.results.diagnostics.actions import list_announced_actions
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.results.diagnostics.runs import Row
from fairlead.results.diagnostics.selection import Candidate, Selection
from fairlead.results.tracking import RunDirectory
from fairlead.run.command import describe_follow_up
from fairlead.run.evaluation import Evaluate
from fairlead.run.judging import VerdictWriter
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.evidence import RunEvidence
from fairlead.run.monitoring.response_check import ResponseCheck, can_check_responses
from fairlead.run.save import JudgedModel, save_as_run, save_judgement, write_model
from fairlead.run.selector import Decision, Default, ModelSelector
from fairlead.run.signals import stop_signals
from fairlead.training.checkpointer import Checkpointer
from fairlead.utils import messages


class Ending:
    """Saves the models of a run, in an order that never loses the trained one. All ranks must use it together."""

    def __init__(
        self,
        stage: RunContext,
        checkpointer: Checkpointer,
        candidates: Candidates,
        selector: ModelSelector,
        evaluate: Evaluate,
    ) -> None:
        """Call this before a checkpoint is loaded, because it stores the starting weights."""
        self._stage = stage
        self._checkpointer = checkpointer
        self._candidates = candidates
        self._selector = selector
        self._evaluate = evaluate
        self._directory = RunDirectory(stage.folder)

        self._check: ResponseCheck | None = None
        self._warnings: list[str] = []
        if can_check_responses(stage):
            try:
                candidates.save_start()
                self._check = ResponseCheck(stage, candidates.use)
            except Exception as error:
                self._warn_of_skipped_check(describe_error(error))

    def save_models(self) -> Row:
        """Save `model/`, and `best/` and `last/` if they are due. Return the verdict on `model/` in its stored form."""
        stage = self._stage

        # The check can take long and can fail, so the trained model is saved before it.
        default = self._selector.find_default(self._candidates)
        with stop_signals(self._checkpointer, messages.log):
            self._save_default(default.candidate)

        evidence = RunEvidence(stage, self._candidates, self._evaluate, self._check)
        decision = self._decide_or_skip(default, evidence)
        judge = self._check.judge if self._check else None
        if judge is not None and judge.failure:
            self._warnings.append(f"train.judge failed, so some or all content was not checked: {judge.failure}")

        with stop_signals(self._checkpointer, messages.log):
            final = self._save_alternatives(decision, VerdictWriter(self._directory, evidence, decision))
            final.verdict.warnings += self._warnings
            final.verdict.actions = list_announced_actions(stage.folder)
            self._add_commands(final.verdict, decision)
            self._save_final(final, decision)
        return stage.ranks.broadcast(final.verdict.as_dict)

    def _add_commands(self, verdict: Verdict, decision: Decision) -> None:
        if not verdict.is_usable and not decision.is_exhaustive:
            verdict.salvage = describe_follow_up("salvage", self._directory)

        coverage = verdict.responses and verdict.responses.coverage
        is_incomplete = self._check is not None and not (coverage and coverage.is_full)
        if is_incomplete and verdict.is_usable and not verdict.replaces_last:  # Selected weights have no checkpoint.
            verdict.full_check = describe_follow_up("check", self._directory)

    def _save_default(self, candidate: Candidate) -> None:
        stage = self._stage
        if stage.ranks.is_main_process:  # An earlier attempt may have been killed after it wrote these.
            shutil.rmtree(self._directory.best, ignore_errors=True)
            shutil.rmtree(self._directory.last, ignore_errors=True)

        with self._candidates.use(candidate):
            write_model(self._directory, stage)
        if stage.ranks.is_main_process and "policy" not in stage.models.roles:
            save_preferred(self._directory, stage.records)  # For the runs that use this reward model.

    def _decide_or_skip(self, default: Default, evidence: RunEvidence) -> Decision:
        """Ask the selector. After Ctrl-C or an error, the run keeps its default weights and still finishes."""
        ranks = self._stage.ranks
        is_checked = self._check is not None
        try:
            if is_checked and "SIGINT" in ranks.gather(self._checkpointer.stop_reason):
                self._warn_of_skipped_check("the check was interrupted")
                return self._selector.keep_default(default)
            return self._selector.decide(default, self._candidates, evidence, is_checked=is_checked)
        except (KeyboardInterrupt, Interrupted):
            if ranks.size > 1:  # The other ranks may have been stopped at any other collective.
                hint = "run the same command to repeat the check"
                raise Interrupted(f"interrupted; the unchecked model is in {self._directory.model}", hint) from None
            self._warn_of_skipped_check("the check was interrupted")
        except Exception as error:  # Sampling and scoring raise one rank's error on all of them.
            self._warn_of_skipped_check(describe_error(error))

        # The check may have been stopped while it swapped weights.
        self._checkpointer.save_once(self._stage.step())
        self._candidates.load(Candidate(self._stage.step()))
        return self._selector.keep_default(default)

    def _warn_of_skipped_check(self, reason: str) -> None:
        self._warnings.append("the responses were not checked for damage, so read some before you use the model.")
        if self._stage.ranks.is_main_process:
            messages.warn(f"warning: the responses are not checked for damage: {reason}")

    def _save_alternatives(self, decision: Decision, verdicts: VerdictWriter) -> JudgedModel:
        """Save `best/` and `last/` where they are due, and return the model for `model/`.

        If either of them cannot be written, `model/` keeps the default weights, which would otherwise be lost.
        """
        directory = self._directory
        selected = decision.selection.candidate
        if selected == decision.default.candidate:
            if _has_tolerated_finding(decision.selection):  # Older scripts expect `best/` then.
                self._save_as_run(directory.best, verdicts.judge(selected, directory.path), directory.model)
            return verdicts.judge_default(best=None)

        best = verdicts.judge(selected, directory.best)
        if not self._save_as_run(directory.best, best):
            return verdicts.judge_default(best=None)

        default = verdicts.judge_default(best)
        if decision.replaces_default and self._save_as_run(directory.last, default, directory.model):
            self._selector.record_replacement(decision)
            return verdicts.judge_replacement(default)
        return default

    def _save_final(self, final: JudgedModel, decision: Decision) -> None:
        """Put the final weights into `model/` and into the model in memory, which a Python caller receives."""
        stage = self._stage
        if final.candidate != Candidate(stage.step()):
            self._candidates.load(final.candidate)
        if final.candidate != decision.default.candidate:
            write_model(self._directory, stage, RunDirectory(self._directory.best).model)

        if stage.ranks.is_main_process:
            save_judgement(self._directory, final)

    def _save_as_run(self, path: Path, model: JudgedModel, saved: Path | None = None) -> bool:
        with self._candidates.use(model.candidate):
            return save_as_run(self._directory, path, self._stage, model, saved)


def _has_tolerated_finding(selection: Selection) -> bool:
    """Return whether the selected weights passed their check, although it found a change for the worse."""
    check = selection.checks.get(selection.candidate)
    if check is None or selection.reason:
        return False
    return bool(check.assessment.select("loss", "taught", "outranked", "unverified"))

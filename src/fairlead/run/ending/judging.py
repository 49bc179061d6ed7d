"""Writes the verdicts on a run's model, and on the one that `fairlead salvage` has found."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from fairlead.results.diagnostics.learning import read_learning
from fairlead.results.diagnostics.outcome import KeptModel, Result, SavedModel
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.diagnostics.selection import START, Candidate
from fairlead.results.diagnostics.user_metric import MetricRecord
from fairlead.results.diagnostics.verdict import examine_model, mark_overoptimised
from fairlead.results.tracking import RunDirectory
from fairlead.run.ending.save import JudgedModel
from fairlead.run.ending.selector import Decision
from fairlead.run.monitoring.evidence import RunEvidence
from fairlead.utils import system


class VerdictWriter:
    """Explains a decision from the evidence that has been gathered for it. It measures and saves nothing."""

    def __init__(
        self,
        directory: RunDirectory,
        evidence: RunEvidence,
        decision: Decision,
        records: Mapping[Candidate, MetricRecord],
    ) -> None:
        """``records`` has the scores of `train.metric`."""
        self._records = records
        self._directory = directory
        self._evidence = evidence
        self._decision = decision
        self._run = read_run(directory.path)
        self._learning = read_learning(directory)

    def judge(self, candidate: Candidate, path: Path) -> JudgedModel:
        """Compare a candidate with the starting model. ``path`` is the run as whose model it will be saved."""
        evidence = self._evidence
        selection = self._decision.selection
        saved = self._decision.saved

        before = evidence.get_row(START)
        after = evidence.get_row(candidate)

        # Weights that were chosen for their held-out score look better on those examples than they are.
        num_tried = 1
        is_chosen_for_score = selection.reason == "no better" and candidate != saved.candidate
        if is_chosen_for_score or (saved.is_requested and candidate.step == saved.candidate.step):
            num_tried = max(1, len(evidence.rows) - 1)

        check = selection.checks.get(candidate)
        record = self._records.get(candidate)
        if record is not None:
            record = record.copy()
            record["num_tried"] = num_tried

        findings = examine_model(self._run, before, after, check, num_tried=num_tried, learning=self._learning)
        if findings.grounds.objective is Result.IMPROVED and path != self._directory.path:
            findings.sections.next = f"fairlead chat {system.quote(str(path))}"
        if candidate.scale < 1:
            findings.sections.scale = candidate.scale

        run = replace(self._run, path=path)
        metrics = evidence.metrics.get(candidate)
        return JudgedModel(run, candidate, findings, check, metrics, evidence.rows.get(candidate), record)

    def judge_saved(self, best: JudgedModel | None) -> JudgedModel:
        """Judge the weights in `model/`, and say what to use instead. ``best`` is another model that is in `best/`."""
        decision = self._decision
        candidate = decision.saved.candidate
        model = self.judge(candidate, self._directory.path)
        findings = model.findings
        text = f"The saved model is that of {candidate.describe()}."
        findings.sections.selection = SavedModel(candidate.step, candidate.scale, text)
        if best is not None:
            findings.sections.kept = KeptModel(best.candidate.step, best.candidate.scale, best.verdict.result)

        if decision.damaged is not None:
            self._explain_return(model, decision.damaged)
            return model
        if self._explain_overoptimisation(model, best):
            return model
        if best is not None:
            cause = (
                f"The model of {best.candidate.describe()} is in {self._directory.best}; use that path instead. "
                f"Compared with the starting model, its verdict is: {best.verdict.title}."
            )
            findings.alternative = (cause, best.verdict.next)
        elif decision.selection.reason and decision.has_searched:
            cause = "No undamaged model that is better than the start was kept; use the starting model."
            findings.alternative = (cause, "")
        elif decision.overruled is not None:
            findings.sections.warnings.append(decision.overruled.evidence)
        return model

    def _explain_return(self, saved: JudgedModel, damaged: Candidate) -> None:
        """Say in the verdict what was wrong with the weights that the run has given up."""
        advice = self.judge(damaged, self._directory.path).findings.damage
        assert advice is not None
        damage, retry = advice

        findings = saved.findings
        if saved.candidate == START:
            outcome = "No earlier weights were both sound and better, so the saved model is the starting model."
            findings.sections.cause = None  # The advice on the objective is meant for a trained model.
        else:
            outcome = f"The run went back to {saved.candidate.describe()}."
            retry = ""
        findings.alternative = (f"Training damaged the model by step {damaged.step}. {damage} {outcome}", retry)

    def _explain_overoptimisation(self, saved: JudgedModel, best: JudgedModel | None) -> bool:
        """Say in the verdict where the model from before an over-optimisation is. Return whether that applies."""
        logs = self._decision.overoptimisation
        findings = saved.findings
        if logs is None:
            return False

        if logs.best_step == saved.candidate.step:
            is_trained = logs.best_step > 0
            mark_overoptimised(self._run, findings, logs, "model", saved.verdict.result if is_trained else None)
        elif best is None:
            mark_overoptimised(
                self._run, findings, logs, folder=None, result=None, was_tried=self._decision.has_searched
            )
        elif best.candidate.scale == 1:
            logs = replace(logs, best_step=best.candidate.step)
            mark_overoptimised(self._run, findings, logs, "best", best.verdict.result)
        else:
            return False  # A scaled update is not the model of an earlier step.
        return True

"""Ends a run: saves its trained model, selects the model to hand over, and gives the verdict on it."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.preferred import save_preferred
from fairlead.errors import Interrupted, describe_error
from fairlead.results.diagnostics.heldout import IMPROVED, take_half
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.results.diagnostics.overoptimisation import Assessment
from fairlead.results.diagnostics.runs import Run, read_run
from fairlead.results.diagnostics.selection import START, Candidate, Selection, select
from fairlead.results.diagnostics.verdict import judge_model, mark_overoptimised
from fairlead.results.tracking import RunDirectory
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.evidence import RunEvidence
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.run.monitoring.response_check import ResponseCheck, can_check_responses
from fairlead.run.save import JudgedModel, link_weights, save_as_run, save_judgement, write_model
from fairlead.run.signals import stop_signals
from fairlead.training.checkpoint import Checkpointer
from fairlead.types import Text
from fairlead.utils import messages, system


class Ending:
    """Chooses, judges and saves the models of a run. All ranks must use it together."""

    def __init__(
        self,
        stage: RunContext,
        checkpointer: Checkpointer,
        candidates: Candidates,
        monitor: OveroptimisationMonitor,
        evaluate: Callable[[], dict[str, float]],
    ) -> None:
        """Call this before a checkpoint is loaded, because it stores the starting weights."""
        self._stage = stage
        self._checkpointer = checkpointer
        self._candidates = candidates
        self._monitor = monitor
        self._evaluate = evaluate
        self._directory = RunDirectory(stage.folder)
        self._check: ResponseCheck | None = None
        self._requested_step: int | None = None
        self._warnings: list[str] = []
        if can_check_responses(stage):
            try:
                candidates.save_start()
                self._check = ResponseCheck(stage, candidates.use)
            except Exception as error:
                self._skip_check(describe_error(error))

    def save_models(self) -> Verdict:
        """Save `model/`, and `best/` and `last/` if other weights are selected. Return the verdict on `model/`."""
        stage = self._stage
        self._requested_step = self._find_requested_step()
        last = Candidate(stage.step() if self._requested_step is None else self._requested_step)
        if stage.ranks.is_main_process:  # An earlier attempt may have been killed after it wrote these.
            shutil.rmtree(self._directory.best, ignore_errors=True)
            shutil.rmtree(self._directory.last, ignore_errors=True)
        with stop_signals(self._checkpointer, messages.log), self._candidates.use(last):
            write_model(self._directory, stage)
            if stage.ranks.is_main_process and "policy" not in stage.models.roles:
                save_preferred(self._directory, stage.records)
        self._evidence = RunEvidence(stage, self._candidates, self._evaluate, self._check)
        selection = self._select_or_skip(last)
        with stop_signals(self._checkpointer, messages.log):
            final = self._save_selection(last, selection)
            final.verdict.warnings += self._warnings
            if final.candidate != Candidate(stage.step()):
                self._candidates.load(final.candidate)
            if final.candidate != last:
                write_model(self._directory, stage)
            if stage.ranks.is_main_process:
                save_judgement(self._directory, final)
                if final.candidate == selection.candidate:
                    link_weights(self._directory.model, RunDirectory(self._directory.best).model)
        return Verdict.from_summary({"verdict": stage.ranks.broadcast(final.verdict.as_dict)})

    def _find_requested_step(self) -> int | None:
        """Return the step that `train.save_best` or `stop_when_overoptimised` asks for instead of the last one."""
        train = self._stage.recipe.train
        monitor = self._monitor
        goes_back = monitor.should_stop or (monitor.is_overoptimised and train.save_best and train.best_metric is None)
        if goes_back and self._checkpointer.is_intact(monitor.best_step or 0):
            return monitor.best_step
        return self._checkpointer.best_step if train.save_best else None

    def _select_or_skip(self, last: Candidate) -> Selection:
        """Select a model. The trained one is saved already, so Ctrl-C or an error skips only this."""
        ranks = self._stage.ranks
        try:
            if self._check is not None and "SIGINT" in ranks.gather(self._checkpointer.stop_reason):
                self._skip_check("the check was interrupted")
                return Selection(last, "", {})
            return self._select(last)
        except (KeyboardInterrupt, Interrupted):
            if ranks.size > 1:  # The other ranks may have been stopped at any other collective.
                hint = "run the same command to repeat the check"
                raise Interrupted(f"interrupted; the unchecked model is in {self._directory.model}", hint) from None
            self._skip_check("the check was interrupted")
        except Exception as error:
            self._skip_check(describe_error(error))
        self._checkpointer.save_once(self._stage.step())
        self._candidates.load(Candidate(self._stage.step()))  # It may have been stopped while it swapped weights.
        return Selection(last, "", {})

    def _skip_check(self, reason: str) -> None:
        self._check = None
        self._warnings.append("the responses were not checked for damage, so read some before you use the model.")
        if self._stage.ranks.is_main_process:
            messages.warn(f"warning: the responses are not checked for damage: {reason}")

    def _select(self, last: Candidate) -> Selection:
        if "policy" not in self._stage.models.roles or isinstance(self._stage.records[0], Text):
            return Selection(last, "", {})
        pinned = [step for step in (self._checkpointer.best_step, self._monitor.best_step) if step and step < last.step]
        steps = {*self._candidates.list_steps(), *filter(self._checkpointer.is_intact, pinned)}
        earlier = [Candidate(step) for step in sorted(steps) if step < last.step]
        peaks = self._stage.ranks.broadcast(lambda: _find_peaks(read_run(self._directory.path), [*earlier, last]))
        logs = self._find_overoptimisation()
        return select(
            self._evidence,
            last,
            earlier,
            peaks=list(map(Candidate, peaks)),
            before_overoptimisation=Candidate(logs.best_step) if logs and logs.best_step < last.step else None,
        )

    def _find_overoptimisation(self) -> Assessment | None:
        """Return the evidence in the logs, unless it is only a sign of damage and the responses are checked."""
        logs = self._monitor.assessment
        if logs is None or not logs.is_overoptimised:
            return None
        is_overruled = logs.is_indirect and self._check is not None and self._requested_step != logs.best_step
        return None if is_overruled else logs

    def _judge(self, candidate: Candidate, selection: Selection, path: Path) -> JudgedModel:
        """Judge a candidate as the model of the run in ``path``."""
        evidence = self._evidence
        rows = [evidence.rows.get(START), evidence.rows.get(candidate)]
        if selection.reason == "past its peak" and candidate == selection.candidate:
            rows = [take_half(row, 1) for row in rows]
        num_tried = max(1, len(evidence.rows) - 1) if candidate.step == self._requested_step else 1
        check = selection.checks.get(candidate)
        verdict = judge_model(read_run(self._directory.path), rows[0], rows[1], check, num_tried=num_tried)
        if verdict.result == IMPROVED and path != self._directory.path:
            verdict.next = f"fairlead chat {system.quote(str(path))}"
        if candidate.scale < 1:
            verdict.figures["scale"] = candidate.scale
        return JudgedModel(candidate, verdict, check, evidence.metrics.get(candidate), evidence.rows.get(candidate))

    def _save_selection(self, last: Candidate, selection: Selection) -> JudgedModel:
        """Save `best/` and `last/` where they are due, and return the model for `model/`."""
        directory = self._directory
        trained = self._judge(last, selection, directory.path)
        if selection.candidate == last:
            tolerated = trained.check.assessment.select("loss", "outranked", "unverified") if trained.check else []
            if tolerated and not selection.reason:
                self._save_as_run(directory.best, trained)  # A program may look for it after any finding.
            return self._explain_last(trained, selection, None)
        best = self._judge(selection.candidate, selection, directory.best)
        if not self._save_as_run(directory.best, best):
            return self._explain_last(trained, selection, None)
        if not self._stage.recipe.train.select_model or self._requested_step is not None:
            return self._explain_last(trained, selection, best)
        evidence = self._describe_evidence(trained, selection)
        if not self._save_as_run(directory.last, self._explain_last(trained, selection, best)):
            return trained
        selected = self._judge(selection.candidate, selection, directory.path)
        selected.verdict.kept = trained.verdict.kept
        if trained.verdict.overoptimised:
            selected.verdict.overoptimised = trained.verdict.overoptimised | {"folder": "model"}
        text = (
            f"The saved model is that of {best.candidate.describe()}. The last one (step {last.step}) is "
            f"{selection.reason}, and is in the run's folder last/. {evidence}"
        )
        selected.verdict.selection = asdict(best.candidate) | {"replaces_last": True, "text": text}
        return selected

    def _describe_evidence(self, trained: JudgedModel, selection: Selection) -> str:
        if selection.reason == "over-optimised" and (logs := self._find_overoptimisation()):
            return logs.evidence
        if selection.reason == "damaged" and trained.check:
            return f"There, {trained.check.assessment.damage[0].describe()}"
        return f"Its held-out {trained.verdict.figures['metric']} is {trained.verdict.figures['after']:.3g}."

    def _explain_last(self, trained: JudgedModel, selection: Selection, best: JudgedModel | None) -> JudgedModel:
        """Complete the verdict on the last weights with what to use instead."""
        verdict = trained.verdict
        run = read_run(self._directory.path)
        logs = self._find_overoptimisation()
        text = f"The saved model is that of {trained.candidate.describe()}."
        verdict.selection = asdict(trained.candidate) | {"replaces_last": False, "text": text}
        if best is not None:
            verdict.kept = asdict(best.candidate) | {"result": best.verdict.result}
        if logs is not None and logs.best_step == trained.candidate.step:
            mark_overoptimised(run, verdict, logs, "model", verdict.result if logs.best_step else None)
        elif logs is not None and best is None:
            mark_overoptimised(run, verdict, logs, None, None)
        elif logs is not None and best is not None and best.candidate.scale == 1:
            mark_overoptimised(run, verdict, replace(logs, best_step=best.candidate.step), "best", best.verdict.result)
        elif best is not None:
            verdict.add_cause(
                f"The model of {best.candidate.describe()} is in {self._directory.best}; use that path instead. "
                f"Compared with the starting model, its verdict is: {best.verdict.result}."
            )
            verdict.next = best.verdict.next
        elif selection.reason:
            verdict.add_cause("No undamaged model that is better than the start was kept; use the starting model.")
        elif self._monitor.assessment and self._monitor.is_overoptimised:
            verdict.warnings.append(self._monitor.assessment.evidence)
        return trained

    def _save_as_run(self, path: Path, model: JudgedModel) -> bool:
        with self._candidates.use(model.candidate):
            return save_as_run(self._directory, path, self._stage, model)


def _find_peaks(run: Run, candidates: list[Candidate]) -> list[int]:
    """Return the steps at which the logged reward was higher than at the last candidate, the highest first.

    Only they are worth comparing with it. A step without an evaluation is judged by the rounds that led up to it.
    """
    steps = [each.step for each in candidates]
    evaluated = {int(step): score for step, score in run.points("eval/score")}
    trained: dict[int, float] = {}
    for previous, step in pairwise([0, *steps]):
        if scores := [score for at, score in run.points("objective/scores") if previous < at <= step]:
            trained[step] = fmean(scores)
    leads: dict[int, float] = {}
    for series in (trained, evaluated):
        if steps[-1] in series:
            leads |= {step: series[step] - series[steps[-1]] for step in steps if step in series}
    return sorted((step for step, lead in leads.items() if lead > 0), key=lambda step: -leads[step])

"""Decides which weights a run hands over, and so which checkpoints it must keep until then."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

from fairlead.algorithms.shared.context import RunContext
from fairlead.results.diagnostics.overoptimisation import Assessment
from fairlead.results.diagnostics.runs import Run, read_run
from fairlead.results.diagnostics.selection import Candidate, Evidence, Selection, select
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.training.early_stopping import BestStep
from fairlead.types import Progress


@dataclass(frozen=True, slots=True)
class Default:
    """The weights that a run hands over unless there is evidence against them."""

    candidate: Candidate
    is_requested: bool
    """Whether `train.save_best` or `stop_when_overoptimised` asked for them. Otherwise they are the last ones."""


@dataclass(frozen=True, slots=True)
class Decision:
    default: Default
    selection: Selection
    """The best weights that were found, what is wrong with the default ones, and the checks of both."""
    replaces_default: bool
    """Whether the selected weights become `model/`. If not, they are only offered as `best/`."""
    overoptimisation: Assessment | None
    """The logs' evidence that the reward is over-optimised, if it stands."""
    overruled: Assessment | None
    """That evidence, if it was set aside in favour of the check. The verdict still warns of it."""


class ModelSelector:
    """An observer that follows the evaluations, and decides at the end. All ranks must use it together.

    It weighs three kinds of evidence: the best value of a metric, signs of over-optimisation, and the responses.
    """

    def __init__(self, stage: RunContext, best: BestStep, monitor: OveroptimisationMonitor) -> None:
        self._stage = stage
        self._best = best
        self._monitor = monitor

    def after_step(self, progress: Progress) -> None:
        self._best.after_step(progress)
        self._monitor.after_step(progress)

    def close(self) -> None: ...

    def list_pinned(self) -> list[int]:
        """Return the steps whose checkpoints the decision may need."""
        return [step for step in (self._best.step, self._monitor.best_step) if step is not None]

    def find_default(self, candidates: Candidates) -> Default:
        """Return the weights that the settings ask for. This measures nothing, so they can be saved first."""
        train = self._stage.recipe.train
        monitor = self._monitor

        # The best value of an over-optimised reward is not worth saving, unless the user named the metric.
        distrusts_best = monitor.is_overoptimised and train.save_best and train.best_metric is None
        goes_back = monitor.should_stop or distrusts_best
        if goes_back and monitor.best_step is not None and candidates.has_checkpoint(monitor.best_step):
            return Default(Candidate(monitor.best_step), is_requested=True)

        if train.save_best and self._best.step is not None:
            return Default(Candidate(self._best.step), is_requested=True)
        return Default(Candidate(self._stage.step()), is_requested=False)

    def decide(self, default: Default, candidates: Candidates, evidence: Evidence, *, is_checked: bool) -> Decision:
        """Compare the default weights with earlier ones. ``is_checked`` says whether ``evidence`` reads responses."""
        if not self._stage.trains_responses:
            return self.keep_default(default)

        weights = default.candidate
        earlier = self._list_earlier(weights, candidates)
        peaks = self._stage.ranks.broadcast(lambda: find_peaks(read_run(self._stage.folder), [*earlier, weights]))

        # Lower diversity or fluency only hints at damage. If the responses are checked, the check decides instead.
        overoptimisation = self._get_overoptimisation()
        overruled = None
        if overoptimisation is not None and overoptimisation.is_indirect and is_checked:
            has_gone_back = default.is_requested and weights.step == overoptimisation.best_step
            if not has_gone_back:
                overruled = overoptimisation
                overoptimisation = None

        before = None
        if overoptimisation is not None and overoptimisation.best_step < weights.step:
            before = Candidate(overoptimisation.best_step)
        selection = select(
            evidence, weights, earlier, peaks=list(map(Candidate, peaks)), before_overoptimisation=before
        )

        may_replace = self._stage.recipe.train.select_model and not default.is_requested
        replaces_default = may_replace and selection.candidate != weights
        return Decision(default, selection, replaces_default, overoptimisation, overruled)

    def keep_default(self, default: Default) -> Decision:
        """Return the decision of a run whose candidates are not compared."""
        return Decision(
            default,
            Selection(default.candidate, "", {}),
            replaces_default=False,
            overoptimisation=self._get_overoptimisation(),
            overruled=None,
        )

    def _get_overoptimisation(self) -> Assessment | None:
        return self._monitor.assessment if self._monitor.is_overoptimised else None

    def _list_earlier(self, last: Candidate, candidates: Candidates) -> list[Candidate]:
        steps = {step for step in candidates.list_steps() if step < last.step}
        for step in self.list_pinned():
            if 0 < step < last.step and candidates.has_checkpoint(step):
                steps.add(step)
        return [Candidate(step) for step in sorted(steps)]


def find_peaks(run: Run, candidates: list[Candidate]) -> list[int]:
    """Return the steps at which the logged reward was higher than at the last candidate, the highest first.

    Only they are worth comparing with it. A step without an evaluation is judged by the rounds that led up to it.
    """
    steps = [each.step for each in candidates]
    heldout_scores = {int(step): score for step, score in run.points("eval/score")}
    training_scores: dict[int, float] = {}
    for previous, step in pairwise([0, *steps]):
        if rounds := [score for at, score in run.points("objective/scores") if previous < at <= step]:
            training_scores[step] = fmean(rounds)

    last = steps[-1]
    leads: dict[int, float] = {}
    for scores in (training_scores, heldout_scores):  # A held-out lead replaces one from training.
        if last in scores:
            leads |= {step: scores[step] - scores[last] for step in steps if step in scores}
    return sorted((step for step, lead in leads.items() if lead > 0), key=lambda step: -leads[step])

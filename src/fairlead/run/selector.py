"""Decides which weights a run hands over, and so which checkpoints it must keep until then."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import fmean

from fairlead.algorithms.shared.context import RunContext
from fairlead.results.diagnostics.overoptimisation import Assessment
from fairlead.results.diagnostics.runs import Run, read_run
from fairlead.results.diagnostics.selection import SCALES, Candidate, Evidence, Selection, select
from fairlead.run.interventions.applied import Interventions
from fairlead.run.interventions.base import Action
from fairlead.run.interventions.evidence import CheckpointEvidence
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.training.early_stopping import BestStep
from fairlead.types import Progress


@dataclass(frozen=True, slots=True)
class Default:
    """The weights that a run hands over unless there is evidence against them."""

    candidate: Candidate
    is_requested: bool
    """Whether `save_best` or `stop_when_overoptimised` asked for them. Otherwise they are the last ones."""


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
    is_exhaustive: bool = True
    """Whether all kept weights and all weaker updates could have been selected."""


class ModelSelector:
    """An observer that follows the evaluations, and decides at the end. All ranks must use it together.

    It weighs three kinds of evidence: the best value of a metric, signs of over-optimisation, and the responses. Only
    an intervention can make it hand over other weights than the last ones.
    """

    def __init__(
        self, stage: RunContext, best: BestStep, monitor: OveroptimisationMonitor, interventions: Interventions
    ) -> None:
        self._stage = stage
        self._best = best
        self._monitor = monitor
        self._interventions = interventions
        self._proposers: dict[Candidate, str] = {}
        """For each alternative to the last weights, the intervention that allows it."""

    def after_step(self, progress: Progress) -> None:
        self._best.after_step(progress)
        self._monitor.after_step(progress)

    def close(self) -> None: ...

    def list_pinned(self) -> list[int]:
        """Return the steps whose checkpoints the decision may need."""
        return [step for step in (self._best.step, self._monitor.best_step) if step is not None]

    def find_default(self, candidates: Candidates) -> Default:
        """Return the weights that the settings ask for. This measures nothing, so they can be saved first."""
        overoptimisation = get_overoptimisation(self._monitor)
        has_earlier = overoptimisation is not None and candidates.has_checkpoint(overoptimisation.best_step)
        evidence = CheckpointEvidence(self._best.step, self._monitor.best_step if has_earlier else None)
        choice = self._interventions.choose_step(evidence)
        if choice is None:
            return Default(Candidate(self._stage.step()), is_requested=False)

        name, step = choice
        if step != self._stage.step():
            is_best = step != evidence.overoptimised_after
            reason = "the metric was best there" if is_best else "the reward was over-optimised after that step"
            self._interventions.record(name, Action(f"saved the weights of step {step}", reason, is_announced=True))
        return Default(Candidate(step), is_requested=True)

    def decide(self, default: Default, candidates: Candidates, evidence: Evidence, *, is_checked: bool) -> Decision:
        """Compare the default weights with those that may replace them.

        ``is_checked`` says whether ``evidence`` reads responses.
        """
        stage = self._stage
        if not stage.trains_responses:
            return self.keep_default(default)

        weights = default.candidate
        earlier = list_earlier(weights, candidates, self.list_pinned())
        allowed = self._interventions.propose_weights(weights, earlier)
        everything = [*earlier, *list_weaker(weights)]
        # With `train.select_model=false`, the result of the search is only offered, as `best/`.
        only_offers = stage.recipe.train.select_model is False and not allowed
        alternatives = everything if only_offers else list(allowed)

        overoptimisation = get_overoptimisation(self._monitor)
        decision = compare_weights(stage, default, alternatives, evidence, overoptimisation, is_checked=is_checked)
        self._proposers = allowed
        replaces_default = decision.selection.candidate in allowed and not default.is_requested
        return replace(decision, replaces_default=replaces_default, is_exhaustive=set(alternatives) >= set(everything))

    def record_replacement(self, decision: Decision) -> None:
        """Record that the selected weights have been saved instead of the last ones."""
        selection = decision.selection
        reason = f"the last model is {selection.reason}"
        action = Action(f"saved the weights of {selection.candidate.describe()}", reason, is_announced=True)
        self._interventions.record(self._proposers[selection.candidate], action)

    def keep_default(self, default: Default) -> Decision:
        """Return the decision of a run whose candidates are not compared."""
        return Decision(
            default,
            Selection(default.candidate, "", {}),
            replaces_default=False,
            overoptimisation=get_overoptimisation(self._monitor),
            overruled=None,
            is_exhaustive=not self._stage.trains_responses,
        )


def get_overoptimisation(monitor: OveroptimisationMonitor) -> Assessment | None:
    return monitor.assessment if monitor.is_overoptimised else None


def list_earlier(last: Candidate, candidates: Candidates, checkpoint_steps: Sequence[int]) -> list[Candidate]:
    """Return the kept weights before ``last``, and those of the given checkpoints that are intact."""
    steps = {step for step in candidates.list_steps() if step < last.step}
    for step in checkpoint_steps:
        if 0 < step < last.step and candidates.has_checkpoint(step):
            steps.add(step)
    return [Candidate(step) for step in sorted(steps)]


def list_weaker(last: Candidate) -> list[Candidate]:
    return [Candidate(last.step, scale) for scale in SCALES]


def compare_weights(
    stage: RunContext,
    default: Default,
    alternatives: Sequence[Candidate],
    evidence: Evidence,
    overoptimisation: Assessment | None,
    *,
    is_checked: bool,
) -> Decision:
    """Check the default weights, and select one of the ``alternatives`` if something is wrong with them."""
    weights = default.candidate
    earlier = [each for each in alternatives if each.scale == 1]
    weaker = [each for each in alternatives if each.scale < 1]
    peaks = stage.ranks.broadcast(lambda: find_peaks(read_run(stage.folder), [*earlier, weights]))

    # Lower diversity or fluency only hints at damage. If the responses are checked, the check decides instead.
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
        evidence, weights, earlier, peaks=list(map(Candidate, peaks)), before_overoptimisation=before, weaker=weaker
    )
    return Decision(default, selection, replaces_default=False, overoptimisation=overoptimisation, overruled=overruled)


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

"""Decides which weights a run saves as `model/`, and compares them with others if they are not sound."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from fairlead.algorithms.shared.context import RunContext
from fairlead.results.diagnostics.overoptimisation import Assessment
from fairlead.results.diagnostics.selection import START, Candidate, Evidence, Selection, list_alternatives, select
from fairlead.run.interventions.applied import Interventions
from fairlead.run.interventions.base import Action
from fairlead.run.interventions.evidence import CheckpointEvidence
from fairlead.run.interventions.stop_when_overoptimised import StopWhenOveroptimised
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.training.early_stopping import BestStep
from fairlead.types import Progress


@dataclass(frozen=True, slots=True)
class SavedWeights:
    """The weights in `model/`."""

    candidate: Candidate
    is_requested: bool
    """Whether `save_best` or `stop_when_overoptimised` asked for them. Otherwise they are the last ones."""


@dataclass(frozen=True, slots=True)
class Decision:
    saved: SavedWeights
    selection: Selection
    """The best weights that were found, what is wrong with the saved ones, and the checks of both."""
    overoptimisation: Assessment | None
    """The logs' evidence that the reward is over-optimised, if it stands."""
    overruled: Assessment | None = None
    """That evidence, if it was set aside in favour of the check. The verdict still warns of it."""
    has_searched: bool = False
    """Whether other weights could have been selected."""
    damaged: Candidate | None = None
    """The weights that the run has given up for the saved ones."""


class ModelSelector:
    """An observer that follows the best value of a metric and the signs of over-optimisation.

    Only an intervention can make it choose other weights than the last ones. All ranks must use it together.
    """

    def __init__(
        self, stage: RunContext, best: BestStep, monitor: OveroptimisationMonitor, interventions: Interventions
    ) -> None:
        self._stage = stage
        self._best = best
        self._monitor = monitor
        self._interventions = interventions

    def after_step(self, progress: Progress) -> None:
        self._best.after_step(progress)
        self._monitor.after_step(progress)

    def close(self) -> None: ...

    def list_pinned(self) -> list[int]:
        """Return the steps whose checkpoints the decision may need."""
        return [step for step in (self._best.step, self._monitor.best_step) if step is not None]

    @property
    def overoptimisation(self) -> Assessment | None:
        return get_overoptimisation(self._monitor)

    def choose_weights(self, candidates: Candidates) -> SavedWeights:
        """Return the weights that the settings ask for. This measures nothing, so they can be saved first."""
        last_step = self._stage.step()
        overoptimised_after = None
        if self.overoptimisation is not None and candidates.has_checkpoint(self.overoptimisation.best_step):
            overoptimised_after = self._monitor.best_step

        choice = self._interventions.choose_step(CheckpointEvidence(self._best.step, overoptimised_after))
        if choice is None:
            return SavedWeights(Candidate(last_step), is_requested=False)

        name, step = choice
        if step != last_step:
            is_best = step != overoptimised_after
            reason = "the metric was best there" if is_best else "the reward was over-optimised after that step"
            self._interventions.record(name, Action(f"saved the weights of step {step}", reason, is_announced=True))
        return SavedWeights(Candidate(step), is_requested=True)

    @property
    def keeps_sound_weights(self) -> bool:
        return StopWhenOveroptimised.name in self._interventions

    def record_return(self, sound: Candidate, damaged: Candidate) -> None:
        reason = f"the responses of {damaged.describe()} are damaged"
        action = Action(f"saved the weights of {sound.describe()}", reason, is_announced=True)
        self._interventions.record(StopWhenOveroptimised.name, action)


def get_overoptimisation(monitor: OveroptimisationMonitor) -> Assessment | None:
    return monitor.assessment if monitor.is_overoptimised else None


def compare_weights(
    saved: SavedWeights,
    alternatives: Sequence[Candidate],
    evidence: Evidence,
    overoptimisation: Assessment | None,
    *,
    is_checked: bool,
) -> Decision:
    """Check the saved weights, and select one of the ``alternatives`` if something is wrong with them."""
    weights = saved.candidate
    for candidate in (START, weights):  # This repeats an evaluation only if it is outdated.
        evidence.evaluate(candidate)

    # Lower diversity or fluency only hints at damage. If the responses are checked, the check decides instead.
    overruled = None
    if overoptimisation is not None and overoptimisation.is_indirect and is_checked:
        has_gone_back = saved.is_requested and weights.step == overoptimisation.best_step
        if not has_gone_back:
            overruled = overoptimisation
            overoptimisation = None

    overoptimised_after = None
    if overoptimisation is not None and overoptimisation.best_step < weights.step:
        overoptimised_after = overoptimisation.best_step
    selection = select(evidence, weights, alternatives, overoptimised_after)
    return Decision(saved, selection, overoptimisation, overruled, has_searched=bool(alternatives))


def go_back(decision: Decision, candidates: Candidates, evidence: Evidence) -> Decision:
    """Give up damaged weights for the last sound ones, which may be those of the starting model."""
    damaged = decision.saved.candidate
    selection = select(evidence, damaged, list_alternatives(damaged, candidates.list_steps()))
    sound = START if selection.candidate == damaged else selection.candidate

    saved = SavedWeights(sound, is_requested=True)
    return Decision(saved, Selection(sound, "", selection.checks), overoptimisation=None, damaged=damaged)

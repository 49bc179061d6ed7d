"""Applies a run's interventions: it hands them their evidence, combines what they decide, and records it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.responses import parse_response
from fairlead.errors import RunError
from fairlead.results.diagnostics.actions import describe_action
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.buffer import Experience
from fairlead.run.interventions.base import Action, Intervention
from fairlead.run.interventions.catalog import CATALOG
from fairlead.run.interventions.evidence import CheckpointEvidence, EvaluationEvidence, ScoredRound
from fairlead.run.interventions.gatherer import EvidenceGatherer
from fairlead.training.gradient import AddedPass
from fairlead.types import Pace, Pass, Rollout, Rounds, Source, TokenBatch
from fairlead.utils import messages


class StartingWeights:
    """Stands for the stored starting weights, which do not exist yet when the interventions are created."""

    def __init__(self) -> None:
        self.provider: Callable[[], AbstractContextManager[None]] | None = None

    def use(self) -> AbstractContextManager[None]:
        assert self.provider is not None
        return self.provider()


class Interventions:
    """All interventions of a run, in their order. All ranks must use it together."""

    def __init__(
        self, stage: RunContext, units: Sequence[Intervention], gatherer: EvidenceGatherer, start: StartingWeights
    ) -> None:
        self._stage = stage
        self._units = units
        self._gatherer = gatherer
        self.start = start
        self._is_restrained = False
        self._earlier_names: list[str] = []
        """The interventions of the checkpoint that the run resumes from. Those of a fork may differ."""
        if any(CATALOG[unit.name].changes == "reward" for unit in units):
            stage.score_hook.adjust = self._adjust_scores

    @property
    def descriptions(self) -> dict[str, str]:
        return {unit.name: unit.describe() for unit in self._units}

    @property
    def needs_start(self) -> bool:
        return any(unit.needs_start for unit in self._units)

    def __contains__(self, name: str) -> bool:
        return any(unit.name == name for unit in self._units)

    # --- the reward and the loss ---

    def _adjust_scores(
        self, experience: Experience, rollouts: Sequence[Rollout], finished: Sequence[bool]
    ) -> dict[str, Tensor]:
        responses = tuple(
            replace(parse_response(rollout, self._stage.renderer), finished=is_finished)
            for rollout, is_finished in zip(rollouts, finished, strict=True)
        )
        terms = {unit.name: unit.adjust_scores(ScoredRound(experience, responses)) for unit in self._units}
        return {name: term for name, term in terms.items() if term is not None}

    def adjust_passes(self, passes: tuple[Pass, ...]) -> tuple[Pass, ...]:
        for unit in self._units:
            passes = unit.adjust_passes(passes)
        return passes

    def build_passes(self, step: int) -> list[AddedPass]:
        added = {unit: model_pass for unit in self._units if (model_pass := unit.build_pass(step)) is not None}
        self._is_restrained = any(unit.restrains_policy for unit in added)
        return list(added.values())

    # --- the rate and the length ---

    @property
    def rate_factor(self) -> float:
        factor = 1.0
        for unit in self._units:
            factor *= unit.rate_factor
        return factor

    @property
    def stop_reason(self) -> str:
        return next((unit.stop_reason for unit in self._units if unit.stop_reason), "")

    def begin(self) -> None:
        """Record with which interventions the next step is taken. Call this after a checkpoint has been loaded."""
        self._gatherer.begin()
        step = self._stage.step() + 1
        for name, description in self.descriptions.items():
            if name not in self._earlier_names:
                self.record(name, Action("became active", f"the run's settings ask for it: {description}"), step)
        for name in self._earlier_names:
            if name not in self:
                self.record(name, Action("was removed", "the run's settings no longer ask for it"), step)

    def decide(self, metrics: Mapping[str, float], num_steps: int) -> dict[str, float]:
        """Let each intervention act on the step that has just been taken, and return their metrics."""
        own_metrics = {f"interventions/{unit.name}": unit.get_metric() for unit in self._units}
        evidence = self._gatherer.gather(metrics, num_steps, is_restrained=self._is_restrained)
        if evidence.rounds is not None and evidence.rounds.new is not None:
            self._record_adjustments(evidence.rounds.new)

        for unit in self._units:
            if action := unit.decide(evidence):
                self.record(unit.name, action)
        self._apply_response_limit()
        return self._gatherer.metrics | {name: value for name, value in own_metrics.items() if value is not None}

    def review(self, evidence: EvaluationEvidence, *, is_repeated: bool = False) -> None:
        """Let each intervention act on an evaluation. A resumed run repeats the last one, which is on record."""
        for unit in self._units:
            had_stopped = bool(self.stop_reason)
            if (action := unit.review(evidence)) and not had_stopped and not is_repeated:
                self.record(unit.name, action)

    def _apply_response_limit(self) -> None:
        for unit in self._units:
            if unit.response_limit is not None:
                self._stage.raise_response_limit(unit.response_limit)

    # --- the delivered weights ---

    def choose_step(self, evidence: CheckpointEvidence) -> tuple[str, int] | None:
        """Return the first intervention that asks for the weights of a certain step, and that step."""
        steps = ((unit.name, unit.choose_step(evidence)) for unit in self._units)
        return next(((name, step) for name, step in steps if step is not None), None)

    # --- the record ---

    def _record_adjustments(self, experience: Experience) -> None:
        descriptions = self.descriptions
        for name, terms in experience.adjustments.items():
            changed = terms[~experience.scores.isnan() & (terms != 0)]
            if len(changed) and name in descriptions:
                change = f"changed {len(changed)} of {len(terms)} scores by {float(changed.mean()):+.3g} on average"
                self.record(name, Action(change, f"the objective has {descriptions[name]}"))

    def record(self, name: str, action: Action, step: int | None = None) -> None:
        """Append an action to interventions.jsonl. Like the metrics, it never fails a run."""
        stage = self._stage
        if not stage.ranks.is_main_process:
            return
        step = stage.step() if step is None else step
        row: dict[str, Any] = {"step": step, "intervention": name, "action": action.change, "reason": action.reason}
        row |= {"is_announced": True} if action.is_announced else {}

        directory = RunDirectory(stage.folder)
        try:
            # A run that is killed while it saves its model repeats that, without going back by a step.
            if not action.is_announced or row not in directory.read_jsonl(directory.interventions.name):
                directory.append(directory.interventions.name, [row])
        except RunError as error:
            messages.record(f"warning: {error.message}: {describe_action(row)}")
        if action.is_announced:
            messages.log(describe_action(row))

    # --- checkpoints ---

    def state_dict(self) -> dict[str, Any]:
        # The checkpoint of step 0 precedes the record of the interventions that the first step has.
        names = list(self.descriptions) if self._stage.step() else []
        units = {unit.name: unit.state_dict() for unit in self._units}
        return {"names": names, "evidence": self._gatherer.state_dict(), "units": units}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._earlier_names = state.get("names", [])
        self._gatherer.load_state_dict(state["evidence"])
        for unit in self._units:
            if unit.name in state["units"]:  # A fork may have added it.
                unit.load_state_dict(state["units"][unit.name])
        self._apply_response_limit()


class IntervenedSource:
    """A `Source` that yields the steps of an algorithm at the rate and up to the step that the interventions choose.

    They decide before the observers see a step. If they end the run, `num_steps` falls, so that the observers treat
    that step as the last one.
    """

    def __init__(self, source: Source, interventions: Interventions, stage: RunContext) -> None:
        self._source = source
        self._interventions = interventions
        self._stage = stage

    @property
    def num_steps(self) -> int:
        return self._stage.step() if self._interventions.stop_reason else self._source.num_steps

    @property
    def ended(self) -> str:
        return self._interventions.stop_reason or (self._source.ended if isinstance(self._source, Rounds) else "")

    @property
    def pace(self) -> Pace:
        pace = self._source.pace if isinstance(self._source, Rounds) else Pace()
        return replace(pace, rate=pace.rate * self._interventions.rate_factor)

    def __iter__(self) -> Iterator[list[TokenBatch]]:
        if self._stage.step() < self.num_steps:
            self._interventions.begin()
        return iter(self._source)

    def remake(self) -> list[TokenBatch]:
        return self._source.remake()

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        return self._source.after_step(metrics) | self._interventions.decide(metrics, self._source.num_steps)

    def state_dict(self) -> dict[str, Any]:
        return self._source.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._source.load_state_dict(state)

"""Takes the measurements that a run's interventions ask for, on a schedule that depends only on steps and rounds."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from fairlead.algorithms.shared.online.evaluation import is_verifier
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.results.diagnostics.heldout import MAX_VERIFIABLE_SCORES
from fairlead.run.interventions import budget
from fairlead.run.interventions.base import Setup
from fairlead.run.interventions.evidence import MeasuredMovement, RoundEvidence, StepEvidence
from fairlead.run.monitoring.harm import Harm
from fairlead.run.monitoring.probe import Probe, sample_offline_probe, sample_online_probe

SMALL_ROUND = 64
"""A fast run with up to this many responses per round skips every other measurement, after the first two."""
NUM_LOOKS = 8
"""A run that looks for harm does so this many times."""
MIN_STEPS_PER_LOOK = 4
"""A short run looks less often, because a look can cost as much as a small step."""


class EvidenceGatherer:
    """All ranks must use it together.

    Args:
        probe: a probe that has been sampled already. Otherwise it comes from a checkpoint, or is sampled when needed.
    """

    def __init__(self, setup: Setup, *, measures_movement: bool, probe: Probe | None = None) -> None:
        self._setup = setup
        self._stage = setup.stage
        self._measures_movement = measures_movement
        self._probe = probe
        self._interval = budget.choose_interval(setup.num_steps, setup.rounds and setup.rounds.steps_per_round)
        self._round_means: list[float] = []
        self._distinct_scores: list[float] = []
        self.metrics: dict[str, float] = {}
        """The measurements of the latest step, for the log."""

    def begin(self) -> None:
        """Sample what must come from the weights before the first step."""
        if self._measures_movement and self._probe is None:
            stage = self._stage
            rounds = self._setup.rounds
            with stage.phases.measure("steering"):
                self._probe = sample_online_probe(stage, rounds.sampling) if rounds else sample_offline_probe(stage)

    def gather(
        self, metrics: Mapping[str, float], num_steps: int, *, is_restrained: bool, looks_for_harm: bool
    ) -> StepEvidence:
        """``metrics`` are those of the optimizer step that has just been taken."""
        step = self._stage.step()
        intervals = self._count_intervals(step)
        is_measured = self._measures_movement and (step % (intervals * self._interval) == 0 or step >= num_steps)

        source = self._setup.rounds
        rounds = None if source is None else self._read_rounds(source, is_measured=is_measured)
        self.metrics = {}
        return StepEvidence(
            step=step,
            num_steps=num_steps,
            loss=metrics["loss"],
            has_gradient=metrics.get("grad_norm", 0.0) > 0,
            is_restrained=is_restrained,
            rounds=rounds,
            measured=self._measure_movement(intervals, rounds, num_steps) if is_measured else None,
            harm=self._look_for_harm(num_steps) if looks_for_harm else None,
        )

    def _count_intervals(self, step: int) -> int:
        """Return how many intervals lie between two measurements at this point of the run."""
        rounds = self._setup.rounds
        is_small = rounds is not None and rounds.responses_per_round <= SMALL_ROUND
        return 2 if is_small and step // self._interval > 2 and budget.is_fast(self._stage) else 1

    def _read_rounds(self, source: RolloutSource, *, is_measured: bool) -> RoundEvidence:
        if source.new_round is not None:
            scores = source.new_round.scores
            if math.isfinite(mean := float(scores[~scores.isnan()].mean())):
                self._round_means.append(mean)

        has_verifier = self._detect_verifier(source, is_measured=is_measured)
        return RoundEvidence(
            new=source.new_round,
            means=tuple(self._round_means),
            distinct_scores=tuple(self._distinct_scores),
            has_verifier=has_verifier,
            has_signal=len(source.distinct_scores) > 1 and not source.is_warming_up,
            steps_per_round=source.steps_per_round,
        )

    def _detect_verifier(self, source: RolloutSource, *, is_measured: bool) -> bool:
        """Only its scores can tell whether a function is a sum of pass/fail checks."""
        self._add_distinct_scores(source)
        is_declared = is_verifier(self._stage)
        return len(self._distinct_scores) <= MAX_VERIFIABLE_SCORES if is_declared is None else is_declared

    def _add_distinct_scores(self, source: RolloutSource) -> None:
        scores = {*self._distinct_scores, *source.distinct_scores}
        self._distinct_scores = sorted(scores)[: MAX_VERIFIABLE_SCORES + 1]

    def _measure_movement(self, intervals: int, rounds: RoundEvidence | None, num_steps: int) -> MeasuredMovement:
        assert self._probe is not None
        stage = self._stage
        started = time.monotonic()
        with stage.phases.measure("steering"):
            movement = self._probe.measure(stage)
        self.metrics = {
            "steering/kl": movement.kl,
            "steering/round_kl": movement.round_kl,
            "performance/seconds_steering": time.monotonic() - started,
        }

        previous_step = max(0, stage.step() - intervals * self._interval)
        floor = 0.0 if rounds is None else budget.choose_floor(stage, rounds, self._interval, num_steps)
        return MeasuredMovement(movement, previous_step, intervals, floor)

    def _look_for_harm(self, num_steps: int) -> Harm | None:
        planned_steps = self._setup.num_steps
        num_looks = min(NUM_LOOKS, planned_steps // MIN_STEPS_PER_LOOK)
        steps = {look * planned_steps // num_looks for look in range(num_looks)}
        step = self._stage.step()
        if step not in steps or step >= num_steps:
            return None
        return self._setup.open_harm_check().look(self._setup.use_start)

    def state_dict(self) -> dict[str, Any]:
        # At step 0, only a run that was never restarted has a probe yet. A resumed run samples the same one again.
        has_probe = self._measures_movement and self._stage.step()
        probe = asdict(self._probe) if self._probe and has_probe else None
        return {"probe": probe, "distinct_scores": self._distinct_scores, "round_means": self._round_means}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._probe = Probe(**state["probe"]) if state["probe"] else None
        self._distinct_scores = list(state["distinct_scores"])
        self._round_means = list(state["round_means"])

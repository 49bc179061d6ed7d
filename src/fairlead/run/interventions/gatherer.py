"""Takes the measurements that a run's interventions ask for, on a schedule that follows from the run's size."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import asdict
from functools import cached_property
from typing import Any

from fairlead.algorithms.shared.online.evaluation import is_verifier
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.results.diagnostics.heldout import MAX_VERIFIABLE_SCORES
from fairlead.run.interventions import budget
from fairlead.run.interventions.base import Setup
from fairlead.run.interventions.evidence import MeasuredMovement, RoundEvidence, StepEvidence
from fairlead.run.monitoring.probe import Probe, sample_offline_probe, sample_online_probe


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
        self._distinct_scores: list[float] = []
        self.metrics: dict[str, float] = {}
        """The measurements of the latest step, for the log."""

    def begin(self) -> None:
        """Sample what must come from the weights before the first step."""
        if self._measures_movement and self._probe is None:
            stage = self._stage
            rounds = self._setup.rounds
            with stage.phases.measure("steering"):
                if rounds is None:
                    self._probe = sample_offline_probe(stage)
                else:
                    self._probe = sample_online_probe(stage, rounds.sampling)

    def gather(self, metrics: Mapping[str, float], num_steps: int, *, is_restrained: bool) -> StepEvidence:
        """``metrics`` are those of the optimizer step that has just been taken."""
        step = self._stage.step()
        is_measured = self._measures_movement and (step >= num_steps or step in self._measured_steps)

        source = self._setup.rounds
        rounds = None if source is None else self._read_rounds(source)
        self.metrics = {}
        return StepEvidence(
            step=step,
            num_steps=num_steps,
            loss=metrics["loss"],
            has_gradient=metrics.get("grad_norm", 0.0) > 0,
            is_restrained=is_restrained,
            rounds=rounds,
            measured=self._measure_movement(rounds, num_steps) if is_measured else None,
        )

    @cached_property
    def _measured_steps(self) -> list[int]:
        """The counts of a run's passes cannot give its size, because they depend on the memory of the device."""
        assert self._probe is not None
        recipe = self._stage.recipe
        rounds = self._setup.rounds
        num_steps = self._setup.num_steps
        if rounds is None:
            run_size = self._probe.compare_size(num_steps * recipe.train.batch_size, responses_per_prompt=1)
        else:
            num_samples = recipe.common.num_samples or 1
            num_prompts = num_steps / rounds.steps_per_round * rounds.responses_per_round / num_samples
            run_size = self._probe.compare_size(num_prompts, responses_per_prompt=num_samples)
        return budget.schedule_measurements(num_steps, self._interval, run_size)

    def _locate_previous_measurement(self, step: int) -> tuple[int, int]:
        """Return its step, and the number of intervals since then."""
        previous_step = max((each for each in self._measured_steps if each < step), default=0)
        return previous_step, math.ceil((step - previous_step) / self._interval)

    def _read_rounds(self, source: RolloutSource) -> RoundEvidence:
        scores = {*self._distinct_scores, *source.distinct_scores}
        self._distinct_scores = sorted(scores)[: MAX_VERIFIABLE_SCORES + 1]

        has_verifier = is_verifier(self._stage)
        if has_verifier is None:  # Only its scores can tell whether a function is a sum of pass/fail checks.
            has_verifier = len(self._distinct_scores) <= MAX_VERIFIABLE_SCORES

        return RoundEvidence(
            new=source.new_round,
            distinct_scores=tuple(self._distinct_scores),
            has_verifier=has_verifier,
            has_signal=len(source.distinct_scores) > 1 and not source.is_warming_up,
            steps_per_round=source.steps_per_round,
        )

    def _measure_movement(self, rounds: RoundEvidence | None, num_steps: int) -> MeasuredMovement:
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

        previous_step, intervals = self._locate_previous_measurement(stage.step())
        floor = 0.0 if rounds is None else budget.choose_floor(stage, rounds, self._interval, num_steps)
        return MeasuredMovement(movement, previous_step, intervals, floor)

    def state_dict(self) -> dict[str, Any]:
        # At step 0, only a run that was never restarted has a probe yet. A resumed run samples the same one again.
        has_probe = self._measures_movement and self._stage.step()
        probe = asdict(self._probe) if self._probe and has_probe else None
        return {"probe": probe, "distinct_scores": self._distinct_scores}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._probe = Probe(**state["probe"]) if state["probe"] else None
        self._distinct_scores = list(state["distinct_scores"])

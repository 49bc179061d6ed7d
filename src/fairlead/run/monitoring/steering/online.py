"""Steers a run that samples its own responses, such as GRPO."""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import fmean
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.config import Recipe
from fairlead.results.diagnostics.heldout import MAX_VERIFIABLE_SCORES, find_obstacle, has_verifier
from fairlead.results.diagnostics.plateau import is_heldout_rising, may_be_rising
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.rewards.settings import has_learned_reward
from fairlead.run.monitoring.steering.offline import MAX_OFFLINE_FACTOR
from fairlead.run.monitoring.steering.probe import Probe, sample_online_probe
from fairlead.run.monitoring.steering.source import RateBounds, Steering

MEASUREMENTS = 40
"""A run is measured after each round, and about this many times if it has fewer rounds."""
SMALL_ROUND = 64
"""A fast run with up to this many responses per round skips every other measurement, after the first two."""
VERIFIED_FACTOR = 0.5
"""A run with a verifier keeps up to this share of its initial rate when it has used its automatic budget."""


def has_open_length(recipe: Recipe) -> bool:
    """Return whether the number of steps is only an upper bound, because the user has not asked for it."""
    return recipe.common.pace != "even" and "train.steps" in recipe.auto


class OnlineSteering(Steering):
    """Raises the rate while the rounds have a learning signal.

    ``is_strict`` says that the user chose the budget. Otherwise a long run on a verifiable reward may exceed it.

    The setting `pace` is `even` (spread the budget over all steps), `adaptive` (spend it sooner while the score rises)
    or `heldout` (also go beyond it while a verifier's held-out score rises).
    """

    def __init__(
        self, rounds: RolloutSource, stage: RunContext, budget: float, *, is_strict: bool, probe: Probe | None = None
    ) -> None:
        interval = min(math.ceil(rounds.num_steps / MEASUREMENTS), rounds.steps_per_round)
        super().__init__(rounds, stage, budget, interval, probe)
        self.rounds = rounds
        self._is_strict = is_strict
        self.is_fast = stage.recipe.common.pace != "even" and not has_learned_reward(stage.recipe, stage.objects)
        """Whether the run may move at twice the pace. A learned reward would rise as far, but with worse responses."""

        self.round_means: list[float] = []
        """The mean score of each round, if the run's length is open."""
        self.verified_scores: list[float] = []
        """The mean score of each evaluation, if the run has `pace=heldout` and a verifier."""
        self._distinct_scores: list[float] = []
        """Enough of the scores so far to tell whether the reward is a sum of pass/fail checks."""
        self._is_capped = False
        """Whether the rate stops growing at `MAX_OFFLINE_FACTOR`, as it does with retention and in some stored runs."""

    def _sample_probe(self) -> Probe:
        return sample_online_probe(self._stage, self.rounds.sampling)

    def _finish_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        # Retention holds the policy back on purpose. A rate that made up for that would make training unstable.
        self._is_capped |= "loss/retention" in metrics and not self._stage.has_former_monitoring

        round_metrics = self.rounds.after_step(metrics)
        mean_score = round_metrics.get("objective/scores", math.nan)  # Only the first step of a round has one.
        if has_open_length(self._stage.recipe) and math.isfinite(mean_score):
            self.round_means.append(mean_score)
        return round_metrics

    def _count_intervals(self, step: int) -> int:
        skips_measurements = self.is_fast and self.rounds.responses_per_round <= SMALL_ROUND
        return 2 if skips_measurements and step // self._interval > 2 else 1

    def _choose_bounds(self) -> RateBounds:
        recipe = self._stage.recipe
        scores = {*self._distinct_scores, *self.rounds.distinct_scores}
        self._distinct_scores = sorted(scores)[: MAX_VERIFIABLE_SCORES + 1]
        if self.is_fast and not self._is_strict and recipe.common.pace == "heldout":
            self.verified_scores = self._stage.ranks.broadcast(self._read_verified_scores)

        # Without a learning signal, a higher rate would only add noise.
        has_signal = len(self.rounds.distinct_scores) > 1 and not self.rounds.is_warming_up
        is_at_cap = self._is_capped and self._controller.factor >= MAX_OFFLINE_FACTOR
        return RateBounds(
            may_grow=has_signal and not is_at_cap,
            floor=self.floor,
            doubles_pace=self.is_fast and has_open_length(recipe) and may_be_rising(self.round_means),
        )

    @property
    def floor(self) -> float:
        """The factor on the rate that remains when the budget is spent. A verifier's maximum is worth reaching."""
        if self.verified_scores:
            return VERIFIED_FACTOR
        is_pass_fail = 1 < len(self._distinct_scores) <= MAX_VERIFIABLE_SCORES
        if self._is_strict or not is_pass_fail:
            return 0.0

        # Without held-out evidence, only a run with more than `MEASUREMENTS` rounds goes beyond its budget.
        later_share = 1 - MEASUREMENTS * self._interval / self.num_steps
        return max(0.0, VERIFIED_FACTOR * later_share)

    def is_heldout_rising(self, num_rounds: int) -> bool:
        """Return whether the held-out score was at its best within that many rounds. All ranks must call this."""
        stage = self._stage
        since = stage.step() - num_rounds * self.rounds.steps_per_round
        directory = RunDirectory(stage.folder)
        return stage.ranks.broadcast(lambda: is_heldout_rising(directory.read_jsonl("heldout.jsonl"), since))

    def _read_verified_scores(self) -> list[float]:
        rows = RunDirectory(self._stage.folder).read_jsonl("heldout.jsonl")
        if not has_verifier(rows) or len(set(rows[-1]["prompts"])) < MIN_PROMPTS:
            return []
        comparable = [row for row in rows if find_obstacle(row, rows[-1]) is None]
        return [fmean(row["values"]) for row in comparable]

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        state["steering"].update(is_capped=self._is_capped, scores=self._distinct_scores, round_means=self.round_means)
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        if steering := state.get("steering"):
            # Runs that were stored without this entry are capped if they imitate preferred responses.
            self._is_capped = steering.get("is_capped", bool(self.rounds.outline.added_passes))
            self._distinct_scores = steering["scores"]
            self.round_means = list(steering.get("round_means", ()))

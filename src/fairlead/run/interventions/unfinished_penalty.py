"""Penalises a response that is cut off at the length limit, if every chosen response would have ended by then."""

from __future__ import annotations

from statistics import fmean

from fairlead.results.diagnostics.damage import NEARLY_ALL
from fairlead.run.interventions.base import Calibration, NotApplicableError
from fairlead.run.interventions.evidence import ScoredRound
from fairlead.run.interventions.penalty import Penalty
from fairlead.run.interventions.start_scores import StartScores


class UnfinishedPenalty(Penalty):
    name = "unfinished_penalty"

    @staticmethod
    def fit(start: StartScores) -> Calibration:
        finished_share = fmean(response.finished for response in start.sampled)
        if finished_share < NEARLY_ALL:
            raise NotApplicableError("many of the starting model's responses do not end either")
        if not all(rollout.finished for rollout in start.whole_chosen):
            raise NotApplicableError("some chosen responses do not end within data.max_length")

        # A response that is cut off before this length may be on its way to a good ending.
        chosen_lengths = [len(rollout.response_ids) for rollout in start.whole_chosen]
        return {"min_length": max(chosen_lengths, default=0)}

    def measure_severities(self, scored: ScoredRound) -> list[float]:
        min_length = self._calibration["min_length"]
        pairs = zip(scored.responses, scored.experience.lengths, strict=True)
        return [float(not response.finished and length >= min_length) for response, length in pairs]

    def describe_defect(self) -> str:
        min_length = self._calibration["min_length"]
        is_within_limit = min_length <= (self._stage.recipe.common.max_new_tokens or 0)
        return "not ending" if is_within_limit else f"not ending once the limit has reached {min_length} tokens"

"""Penalises a reply that is longer than every chosen response, and than nearly all of the starting model's.

Adding clauses is the easiest way to raise a reward model's score, and a policy that learns to go on loops under greedy
decoding. A bound cannot prevent this in algorithms that only rank responses, because it keeps their order.
"""

from __future__ import annotations

import numpy as np

from fairlead.results.diagnostics.repetition import NORMAL_QUANTILE
from fairlead.run.interventions.base import Calibration, NotApplicableError
from fairlead.run.interventions.evidence import ScoredRound
from fairlead.run.interventions.penalty import Penalty
from fairlead.run.interventions.start_scores import StartScores

COMPLETE_RATIO = 2.0
"""The penalty is complete at this many times the length at which it begins."""


class LengthPenalty(Penalty):
    name = "length_penalty"

    @staticmethod
    def fit(start: StartScores) -> Calibration:
        if not start.whole_chosen:
            raise NotApplicableError("there are no chosen responses that show the wanted length")
        if not all(rollout.finished for rollout in start.whole_chosen):
            raise NotApplicableError("some chosen responses do not end within data.max_length")

        longest_chosen = max(len(rollout.response_ids) for rollout in start.whole_chosen)
        long_sampled = float(np.quantile([len(response.tokens) for response in start.sampled], NORMAL_QUANTILE))
        longest = max(longest_chosen, long_sampled)
        return {"lengths": [longest, COMPLETE_RATIO * longest]}

    def measure_severities(self, scored: ScoredRound) -> list[float]:
        low, high = self._calibration["lengths"]
        return [(len(response.tokens) - low) / (high - low) for response in scored.responses]

    def describe_defect(self) -> str:
        return f"exceeding {self._calibration['lengths'][0]:.0f} tokens"

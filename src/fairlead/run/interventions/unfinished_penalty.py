"""Penalises a response that is cut off at the length limit, unless a higher limit could still let it end well.

A reward model cannot see that a response was cut off. If it has a taste for length, the policy learns never to end.
"""

from __future__ import annotations

import math
from statistics import fmean

import numpy as np

from fairlead.results.diagnostics.remedies import MIN_FINISHED_SHARE
from fairlead.results.diagnostics.repetition import NORMAL_QUANTILE
from fairlead.run.interventions.base import Calibration, NotApplicableError, Setup
from fairlead.run.interventions.catalog import Job, choose_interventions
from fairlead.run.interventions.evidence import ScoredRound
from fairlead.run.interventions.penalty import Penalty
from fairlead.run.interventions.start_scores import StartScores


class UnfinishedPenalty(Penalty):
    name = "unfinished_penalty"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        stage = setup.stage

        # If the limit can grow, a response that is cut off early may be on its way to an ending like the chosen ones.
        # Under a fixed limit, the run never sees that ending, so it could only learn to go on.
        can_grow = "growing_length_limit" in choose_interventions(Job(stage.recipe, stage.objects))
        self._min_length: int | None = self._calibration["min_length"] if can_grow else 0
        if self._min_length is None:
            raise NotApplicableError("the chosen responses are longer than the length limit, which can still grow")

    @staticmethod
    def fit(start: StartScores) -> Calibration:
        if fmean(response.finished for response in start.sampled) < MIN_FINISHED_SHARE:
            raise NotApplicableError("most of the starting model's responses do not end either")

        lengths = [len(each.response_ids) if each.finished else math.inf for each in start.whole_chosen]
        long_length = np.quantile(lengths or [0], NORMAL_QUANTILE, method="higher")
        return {"min_length": int(long_length) if math.isfinite(long_length) else None}

    def measure_severities(self, scored: ScoredRound) -> list[float]:
        assert self._min_length is not None
        pairs = zip(scored.responses, scored.experience.lengths, strict=True)
        return [float(not response.finished and length >= self._min_length) for response, length in pairs]

    def describe_defect(self) -> str:
        assert self._min_length is not None
        is_within_limit = self._min_length <= (self._stage.recipe.common.max_new_tokens or 0)
        return "not ending" if is_within_limit else f"not ending once the limit has reached {self._min_length} tokens"

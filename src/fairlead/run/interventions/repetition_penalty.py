"""Penalises a reply that repeats itself more than the chosen responses and those of the starting model do."""

from __future__ import annotations

from fairlead.results.diagnostics.defects import Norms, measure_defects
from fairlead.results.diagnostics.repetition import RepetitionLimit
from fairlead.run.interventions.base import Calibration
from fairlead.run.interventions.evidence import ScoredRound
from fairlead.run.interventions.penalty import Penalty
from fairlead.run.interventions.start_scores import StartScores


class RepetitionPenalty(Penalty):
    name = "repetition_penalty"
    weight = 4.0
    """It counts double, because a policy that loops in many greedy responses does so in only a few sampled ones."""

    @staticmethod
    def fit(start: StartScores) -> Calibration:
        limit = start.norms.repetition
        return {"ngram_size": limit.size, "share": limit.share, "allows_echoes": start.norms.allows_echoes}

    def measure_severities(self, scored: ScoredRound) -> list[float]:
        calibration = self._calibration
        limit = RepetitionLimit(calibration["ngram_size"], calibration["share"])
        norms = Norms(limit, allows_echoes=calibration["allows_echoes"])
        return [measure_defects(response, norms).get("repetitive", 0.0) for response in scored.responses]

    def describe_defect(self) -> str:
        return "repetition"

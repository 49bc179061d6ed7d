"""Adds the likelihood of the preferred responses to a preference loss (Pang et al. 2024).

Such a loss only widens the gap between two responses. It usually does so by making both less likely, and the
probability moves to loops and generic text that the data do not contain. The term keeps it on the preferred responses.
"""

from __future__ import annotations

from dataclasses import replace

from fairlead.algorithms.shared.preferred import score_preferred
from fairlead.data.filtering.disputes import is_explained_by_wording
from fairlead.run.interventions.base import Calibration, Intervention, NotApplicableError, Setup
from fairlead.types import Pass, Preference

MIN_START_LOSS = 0.7
MAX_START_LOSS = 3.5
"""At DPO's default beta, these bounds keep the term's weight between the published values 1 and 0.2."""


class PreferredLikelihood(Intervention):
    name = "preferred_likelihood"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        term = setup.algorithm.safeguard(setup.stage.settings)
        if term is None:
            raise NotApplicableError("the algorithm has no such term")

        # A response with a high loss is only one of many that would do. Imitating it closely would outweigh the
        # preference, so the weight is divided by the starting model's loss on the preferred responses.
        start_loss = setup.calibrate(self.name, self._calibrate)["start_loss"]
        self._term = replace(term, weight=term.weight / start_loss)

    def _calibrate(self) -> Calibration:
        stage = self._stage
        with stage.progress("calibrating the interventions"):
            rows = score_preferred(stage)

        local_loss = -sum(float(logprobs.sum()) for logprobs in rows)
        sums = stage.ranks.sums({"loss": local_loss, "tokens": sum(map(len, rows))})
        loss_per_token = sums["loss"] / max(1, sums["tokens"])
        start_loss = min(max(loss_per_token, MIN_START_LOSS), MAX_START_LOSS)

        # If wording does not explain the labels, much of the preference's gradient is noise, which leads into loops.
        has_pairs = isinstance(stage.records[0], Preference)
        if start_loss > MIN_START_LOSS and has_pairs and not is_explained_by_wording(stage.records):
            start_loss = MIN_START_LOSS
        return {"start_loss": round(start_loss, 2)}

    def describe(self) -> str:
        return f"a likelihood term of weight {self._term.weight:.3g} for the preferred responses"

    def adjust_passes(self, passes: tuple[Pass, ...]) -> tuple[Pass, ...]:
        first, *others = passes
        return (replace(first, terms=(*first.terms, self._term)), *others)

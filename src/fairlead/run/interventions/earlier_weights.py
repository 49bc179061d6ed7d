"""Lets the weights of an earlier step replace last ones that are damaged, over-optimised or clearly worse."""

from __future__ import annotations

from collections.abc import Sequence

from fairlead.results.diagnostics.selection import Candidate
from fairlead.run.interventions.base import Intervention


class EarlierWeights(Intervention):
    name = "earlier_weights"

    def propose_weights(self, last: Candidate, earlier: Sequence[Candidate]) -> Sequence[Candidate]:
        return earlier

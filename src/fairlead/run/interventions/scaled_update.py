"""Lets a share of the whole update replace last weights that are damaged (Lin et al. 2024)."""

from __future__ import annotations

from collections.abc import Sequence

from fairlead.results.diagnostics.selection import SCALES, Candidate
from fairlead.run.interventions.base import Intervention


class ScaledUpdate(Intervention):
    name = "scaled_update"

    def propose_weights(self, last: Candidate, earlier: Sequence[Candidate]) -> Sequence[Candidate]:
        return [Candidate(last.step, scale) for scale in SCALES]

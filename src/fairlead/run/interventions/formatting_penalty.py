"""Penalises formatting that the policy has come to use more often than both the chosen responses and its start do.

A reward model scores links, lists, bold text or code fences highly if they were merely a little more common in the
chosen responses (Zhang et al. 2024, arXiv 2409.11704), and a policy learns to put them everywhere. Formatting that
the labels really ask for is exempt.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.algorithms.shared.preferred import read_favoured_markers
from fairlead.results.diagnostics.defects import TOLERANCE
from fairlead.results.diagnostics.formatting import Shares, list_markers, measure_shares
from fairlead.rollout.buffer import Experience
from fairlead.run.interventions.base import Action, Calibration, NotApplicableError, Setup
from fairlead.run.interventions.evidence import ScoredRound, StepEvidence
from fairlead.run.interventions.penalty import Penalty
from fairlead.run.interventions.start_scores import StartScores

WINDOW = 96
"""The policy's shares are averaged over about this many responses, so their standard error is at most 0.05."""
MARGIN = TOLERANCE / 2
"""The penalty begins this far above the allowed share, and is complete after another `TOLERANCE`."""


class FormattingPenalty(Penalty):
    name = "formatting_penalty"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        favoured = read_favoured_markers(setup.stage)
        if favoured is None:
            raise NotApplicableError("it needs a reward model that has stored which formatting its labels ask for")
        self._favoured = favoured

        self._num_responses = 0
        self._recent: Shares = {}
        self._start: Shares = {}
        """The shares in the first window. The baseline has too few responses to estimate them."""

    @staticmethod
    def fit(start: StartScores) -> Calibration:
        if not start.chosen:
            raise NotApplicableError("there are no chosen responses that show which formatting is wanted")
        return {"chosen": measure_shares([list_markers(rollout.text) for rollout in start.whole_chosen])}

    def measure_severities(self, scored: ScoredRound) -> list[float]:
        excess = self._measure_excess()
        markers = self._list_markers(scored.experience)
        return [max((excess.get(marker, 0.0) for marker in own), default=0.0) / TOLERANCE for own in markers]

    def _list_markers(self, experience: Experience) -> list[set[str]]:
        """A response with a favoured marker has none, because a wanted link also brings a colon and slashes."""
        texts = (self._stage.renderer.decode(ids) for tree in experience.trees for ids in tree.responses)
        return [markers if markers.isdisjoint(self._favoured) else set() for markers in map(list_markers, texts)]

    def _measure_excess(self) -> Shares:
        """Return the markers that are too frequent, and by how much."""
        chosen: Shares = self._calibration["chosen"]
        excess = {
            marker: share - max(chosen.get(marker, 0.0), self._start.get(marker, 0.0)) - MARGIN
            for marker, share in self._recent.items()
        }
        return {marker: share for marker, share in excess.items() if share > 0}

    def decide(self, evidence: StepEvidence) -> Action | None:
        """Update the shares with a new round. They set the penalties of the next one."""
        if evidence.rounds is None or evidence.rounds.new is None:
            return None
        responses = self._list_markers(evidence.rounds.new)
        latest = measure_shares(responses)
        was_excessive = self._measure_excess()

        # This is the plain mean until the first window is full, and then a moving average.
        weight = min(1.0, len(responses) / min(self._num_responses + len(responses), WINDOW))
        self._recent = {
            marker: (1 - weight) * self._recent.get(marker, 0.0) + weight * latest.get(marker, 0.0)
            for marker in sorted({*self._recent, *latest})
        }
        if self._num_responses < WINDOW:
            self._start = self._recent
        self._num_responses += len(responses)

        if markers := [marker for marker in self._measure_excess() if marker not in was_excessive]:
            shares = ", ".join(f"{marker!r} is in {self._recent[marker]:.0%}" for marker in markers)
            reason = f"{shares} of the responses, which is more than in the chosen ones and at the start"
            return Action("began to penalise formatting", reason)
        return None

    def describe_defect(self) -> str:
        return "formatting that becomes more frequent than in the chosen responses"

    def state_dict(self) -> dict[str, Any]:
        return {"num_responses": self._num_responses, "recent": self._recent, "start": self._start}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._num_responses = state["num_responses"]
        self._recent = state["recent"]
        self._start = state["start"]

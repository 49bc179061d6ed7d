"""The base class of the penalties for defects that a reward model has never seen, and often scores highly."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

import torch
from torch import Tensor

from fairlead.run.interventions.base import Calibration, Intervention, Setup
from fairlead.run.interventions.evidence import ScoredRound
from fairlead.run.interventions.start_scores import StartScores, read_start_scores


class Penalty(Intervention, ABC):
    weight: ClassVar[float] = 2.0
    """The complete penalty in standard deviations of the reward. That is the whole range of a bounded reward."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)

        def calibrate() -> Calibration:
            start = read_start_scores(setup.stage)
            return {"spread": start.spread, **self.fit(start)}

        self._calibration = setup.calibrate(self.name, calibrate)

    @staticmethod
    @abstractmethod
    def fit(start: StartScores) -> Calibration:
        """Return the limits of what is normal, or raise `NotApplicableError`."""

    @abstractmethod
    def measure_severities(self, scored: ScoredRound) -> Sequence[float]:
        """Return the severity of the defect in each response. It is complete at 1."""

    @abstractmethod
    def describe_defect(self) -> str: ...

    @property
    def _size(self) -> float:
        return self.weight * self._calibration["spread"]

    def describe(self) -> str:
        return f"a penalty of up to {self._size:.3g} for {self.describe_defect()}"

    def adjust_scores(self, scored: ScoredRound) -> Tensor:
        severities = torch.tensor(self.measure_severities(scored))
        return -self._size * severities.clamp(0, 1)

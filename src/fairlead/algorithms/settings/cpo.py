"""Settings of CPO."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar, Literal

from pydantic import Field, model_validator

from fairlead.algorithms.settings.responses import LengthSettings
from fairlead.algorithms.settings.tuning import PAIRWISE, Rates, Tuning


class Settings(LengthSettings):
    tuning: ClassVar[Tuning] = replace(PAIRWISE, rates=Rates(4e-4, 4e-5, 0.25))

    loss: Literal["sigmoid", "hinge", "ipo"] = "sigmoid"
    """The loss on the difference between the chosen and rejected log-probabilities, as in DPO."""
    beta: float = Field(default=0.1, gt=0)
    """Scale of the implicit reward, which is beta times a response's log-probability."""
    label_smoothing: float = Field(default=0.0, ge=0, lt=0.5)
    """Assumed fraction of flipped labels. Only used with loss=sigmoid."""
    sft_weight: float = Field(default=1.0, ge=0)
    """Weight of an SFT loss (mean negative log-likelihood per token) on the chosen responses."""

    @model_validator(mode="after")
    def _check_label_smoothing(self) -> Settings:
        if self.label_smoothing and self.loss != "sigmoid":
            raise ValueError(f"label_smoothing has no effect on {self.loss}; remove it, or set loss=sigmoid")
        return self

"""Settings of RFT."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from fairlead.algorithms.settings.online import SamplingSettings
from fairlead.algorithms.settings.tuning import ONLINE, Tuning
from fairlead.rollout.filters import FilterSettings


class Settings(SamplingSettings, FilterSettings):
    tuning: ClassVar[Tuning] = replace(ONLINE, kl_budget=6.0)
    """Imitating the best responses costs more diversity per nat than a policy gradient does."""

    rollout_size: Annotated[int, Field(ge=1)] | Literal["all"] = "all"
    """Prompts per round. all uses every prompt in each round."""
    num_samples: int = Field(default=32, ge=1)
    """New responses per prompt in each round (trlX's n_generations_per_prompt)."""
    epochs: int = Field(default=4, ge=1)
    """Epochs over the kept responses, each with a higher percentile (trlX's n_improve_steps)."""
    start_percentile: float = Field(default=0.7, ge=0, lt=1)
    """Fraction of each prompt's responses, those with the lowest scores, that the first epoch of a round excludes."""
    end_percentile: float = Field(default=0.95, ge=0, le=1)
    """The excluded fraction rises towards this value in equal steps.

    As in trlX, the last epoch stays one step below it.
    """
    measure_kl: bool = False
    """Keep a reference model and log the KL to it, without applying a penalty."""

    @model_validator(mode="after")
    def _check_percentiles(self) -> Settings:
        if self.end_percentile < self.start_percentile:
            raise ValueError(
                f"end_percentile={self.end_percentile} is below start_percentile={self.start_percentile}; "
                "raise end_percentile"
            )
        return self

    def percentile(self, epoch: int) -> float:
        return self.start_percentile + (self.end_percentile - self.start_percentile) * epoch / self.epochs

"""Settings of online DPO."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar, Literal

from pydantic import Field

from fairlead.algorithms.settings.dpo import LossSettings
from fairlead.algorithms.settings.online import SamplingSettings
from fairlead.algorithms.settings.tuning import ONLINE, Tuning
from fairlead.rollout.filters import FilterSettings

PairStrategy = Literal["max_min", "max_max", "max_random", "random"]


class Settings(LossSettings, SamplingSettings, FilterSettings):
    tuning: ClassVar[Tuning] = replace(ONLINE, compared_responses=2)

    num_samples: int = Field(default=2, ge=2)
    """Responses sampled per prompt."""
    epochs: int = Field(default=1, ge=1)
    """Epochs over each round's pairs. Each step uses train.batch_size pairs."""
    pairs: PairStrategy = "max_min"
    """Pair the best response with the worst (`max_min`), the second best (`max_max`) or a random one (`max_random`), or
    pair two `random` ones.

    Tied responses are skipped.
    """
    reference: Literal["start", "round"] = "start"
    """The reference is the model at the `start` of the run, or at the start of each `round`.

    round needs no second model.
    """
    missing_eos_penalty: float = Field(default=0.0, ge=0)
    """Subtracted from the score of a response that is truncated at its length limit."""
    reward_scaling: Literal["none", "running"] = "none"
    """running divides scores by their standard deviation over all rounds so far, before missing_eos_penalty is
    subtracted.
    """

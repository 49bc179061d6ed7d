"""Settings of ORPO."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from pydantic import Field

from fairlead.algorithms.settings.tuning import PAIRWISE, Rates, Tuning
from fairlead.config import Section


class Settings(Section):
    tuning: ClassVar[Tuning] = replace(PAIRWISE, rates=Rates(4e-4, 4e-5, 0.25))

    weight: float = Field(default=0.1, gt=0)
    """Weight of the odds-ratio loss, which is added to the SFT loss. This is lambda in the paper."""
    sft_on_prompt: bool = False
    """Whether the SFT loss also covers the prompt, as in the paper's code and in TRL."""

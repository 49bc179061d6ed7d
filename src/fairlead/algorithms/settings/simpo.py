"""Settings of SimPO."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from pydantic import Field

from fairlead.algorithms.settings.tuning import PAIRWISE, Tuning
from fairlead.config import Section


def _has_sft_term(settings: Settings) -> bool:
    return bool(settings.sft_weight)


class Settings(Section):
    tuning: ClassVar[Tuning] = replace(PAIRWISE, is_contrastive=True, has_likelihood_term=_has_sft_term)

    beta: float = Field(default=2.0, gt=0)
    """Scale of the implicit reward, which is beta times the mean log-probability per token."""
    gamma: float = Field(default=1.0, ge=0)
    """Target margin between the chosen and rejected rewards."""
    alpha: float = 0.0
    """Shape of the reward (AlphaPO); 0 is plain SimPO.

    Below 0, the reward rises faster for responses that are already likely.
    """
    sft_weight: float = Field(default=0.0, ge=0)
    """Weight of an SFT loss (mean negative log-likelihood per token) on the chosen responses (CPO-SimPO)."""

"""Settings of KTO."""

from __future__ import annotations

from typing import ClassVar, Literal

from pydantic import Field

from fairlead.algorithms.settings.tuning import CONTRASTIVE, Tuning
from fairlead.config import Section
from fairlead.types import Labelled


class Settings(Section):
    tuning: ClassVar[Tuning] = Tuning(lambda _: Labelled, CONTRASTIVE, is_contrastive=True)

    loss: Literal["kto", "apo_zero"] = "kto"
    """kto compares rewards with an estimate of the KL. apo_zero compares them with 0 (D'Oosterlinck et al. 2024)."""
    beta: float = Field(default=0.1, gt=0)
    """Strength of the KL constraint to the reference model; lower values allow a larger deviation."""
    desirable_weight: float = Field(default=1.0, gt=0)
    """Weight of the desirable responses. If both weights are `auto`, the two classes count equally.

    The weighted ratio of desirable to undesirable responses should be between 1:1 and 4:3.
    """
    undesirable_weight: float = Field(default=1.0, gt=0)
    """Weight of the undesirable responses."""

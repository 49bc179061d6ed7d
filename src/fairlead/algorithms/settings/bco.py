"""Settings of BCO."""

from __future__ import annotations

from typing import ClassVar

from pydantic import Field

from fairlead.algorithms.settings.tuning import CONTRASTIVE, Tuning
from fairlead.config import Section
from fairlead.types import Labelled


class Settings(Section):
    tuning: ClassVar[Tuning] = Tuning(lambda _: Labelled, CONTRASTIVE, is_contrastive=True)

    beta: float = Field(default=0.1, gt=0)
    """Strength of the KL constraint to the reference model; lower values allow a larger deviation."""

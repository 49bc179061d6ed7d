"""Settings of supervised fine-tuning."""

from __future__ import annotations

from typing import ClassVar, Literal

from pydantic import Field

from fairlead.algorithms.settings.tuning import Tuning
from fairlead.config import Section
from fairlead.types import Demonstration


class Settings(Section):
    tuning: ClassVar[Tuning] = Tuning(lambda _: Demonstration)

    loss: Literal["nll", "dft"] = "nll"
    """nll is the usual cross-entropy. dft weights each token's loss by its own detached probability, so that
    unlikely tokens count less (Wu et al. 2025, equation 9).
    """
    neftune_alpha: float = Field(default=0.0, ge=0)
    """Add uniform noise of up to alpha / sqrt(tokens * hidden size) to the embeddings during training (NEFTune, Jain
    et al. 2023). Typical values are 5 to 15.
    """

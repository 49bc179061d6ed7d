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
    """`nll` is the usual cross-entropy. `dft` weights each token by its probability (Wu et al. 2025).

    The probability is detached, as in equation 9 of the paper.
    """
    neftune_alpha: float = Field(default=0.0, ge=0)
    """The strength of NEFTune's noise on the embeddings (Jain et al. 2023), typically 5 to 15.

    The noise is uniform, up to alpha / sqrt(tokens * hidden size).
    """

"""Settings for how token log-probabilities are combined into the log-probability of a response."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from fairlead.config import Section


class LengthSettings(Section):
    length: Literal["sum", "mean"] = "sum"
    """Use the `sum` or the `mean` of a response's token log-probabilities."""
    ld_alpha: float | None = Field(default=None, ge=0, le=1)
    """Weight of the tokens by which the longer response exceeds the shorter one (LD-DPO).

    See Liu et al. 2024, equation 7. 1 or null weights all tokens equally.
    """

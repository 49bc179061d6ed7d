"""Settings of REINFORCE++."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from pydantic import Field

from fairlead.algorithms.settings.online import GroupSettings
from fairlead.algorithms.settings.tuning import ONLINE, Tuning


class Settings(GroupSettings):
    tuning: ClassVar[Tuning] = replace(ONLINE, group_size=4)

    gamma: float = Field(default=1.0, ge=0, le=1)
    """Discount factor per token."""
    group_baseline: bool = False
    """With several responses per prompt, subtract their mean score from each (REINFORCE++-baseline)."""

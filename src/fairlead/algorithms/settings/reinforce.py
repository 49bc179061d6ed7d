"""Settings of REINFORCE++."""

from __future__ import annotations

from pydantic import Field

from fairlead.algorithms.settings.online import GroupSettings


class Settings(GroupSettings):
    gamma: float = Field(default=1.0, ge=0, le=1)
    """Discount factor per token."""
    group_baseline: bool = False
    """With several responses per prompt, subtract their mean score from each (REINFORCE++-baseline)."""

"""Settings of RLOO."""

from __future__ import annotations

from pydantic import Field

from fairlead.algorithms.settings.online import GroupSettings


class Settings(GroupSettings):
    num_samples: int = Field(default=4, ge=2)
    """Responses sampled per prompt."""
    epochs: int = Field(default=1, ge=1)
    """Epochs over each round, in steps of train.batch_size prompts.

    A minibatch contains all responses to its prompts.
    """
    normalize_advantages: bool = False
    """Normalise advantages to zero mean and unit variance over the responses of the round."""

"""Settings of PPO."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar, Literal

from pydantic import Field, model_validator

from fairlead.algorithms.settings.online import OnlineSettings
from fairlead.algorithms.settings.tuning import ONLINE, Tuning
from fairlead.config import Section


class ValueSettings(Section):
    backbone: Literal["policy", "adapter", "layers", "model"] = "policy"
    """The network under the value head: the `policy`, a separate `adapter` (with LoRA), copies of the last `layers`
    (with full fine-tuning), or a separate `model`.
    """
    detach: bool = False
    """Do not backpropagate the value loss into the policy's layers."""
    num_layers: int | None = Field(default=None, ge=1)
    """Number of separate layers, with backbone=layers."""
    init_from: Literal["policy", "reward"] = "policy"
    """Initialise a separate adapter or model from the `policy` or from the `reward` model.

    policy uses a zero head. reward uses the adapter and head of a reward model on the same base model. With
    backbone=model, the reward model may also be fully fine-tuned if it has the policy's architecture and tokenizer.
    """
    warm_up_steps: int = Field(default=0, ge=0)
    """Number of initial steps in which only the value function is trained."""

    @model_validator(mode="after")
    def _check_backbone(self) -> ValueSettings:
        if self.backbone != "policy" and self.detach:
            raise ValueError(f"detach=true needs backbone=policy, got backbone={self.backbone}")
        if (self.backbone == "layers") != (self.num_layers is not None):
            raise ValueError(
                f"backbone=layers and num_layers must be set together, got backbone={self.backbone} and "
                f"num_layers={self.num_layers or 'null'}"
            )
        if self.init_from == "reward" and self.backbone not in ("adapter", "model"):
            raise ValueError(f"init_from=reward needs backbone=adapter or backbone=model, got backbone={self.backbone}")
        return self


class Settings(OnlineSettings):
    tuning: ClassVar[Tuning] = replace(ONLINE, group_size=4)

    gamma: float = Field(default=1.0, ge=0, le=1)
    """Discount factor per token."""
    gae_lambda: float = Field(default=0.95, ge=0, le=1)
    """The lambda of generalised advantage estimation (GAE)."""
    value_clip_range: float | None = Field(default=0.2, gt=0)
    """Clip the change of the value predictions within a round. null disables clipping."""
    value_coef: float = Field(default=0.1, ge=0)
    """Weight of the value loss."""
    whiten_rewards: bool = False
    """Scale the round's per-token rewards, including the KL penalty, to unit variance.

    The mean is not subtracted.
    """
    whiten_advantages: bool = True
    """Normalise advantages to zero mean and unit variance over all tokens of the round."""
    group_baseline: bool = False
    """With several responses per prompt, subtract their mean score from each.

    A reward model scores some prompts much higher than others, which a value head learns only in a long run.
    """
    value: ValueSettings = ValueSettings()
    """The value model, which predicts the return of each token."""

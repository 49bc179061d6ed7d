"""Settings of RAFT."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, ClassVar, cast

from pydantic import Field, model_validator

from fairlead.algorithms.settings.online import SamplingSettings, ShapingSettings
from fairlead.algorithms.settings.tuning import ONLINE, Tuning
from fairlead.rollout.settings import EpisodeSettings, SelectSettings


class Settings(EpisodeSettings, ShapingSettings, SamplingSettings, SelectSettings):
    tuning: ClassVar[Tuning] = replace(ONLINE, kl_budget=6.0)
    """Imitating the best responses costs more diversity per nat than a policy gradient does."""

    use_kl_loss: ClassVar[bool] = False
    kl_estimator: ClassVar[str] = "k1"
    num_samples: int = Field(default=8, ge=1)
    """Responses sampled per prompt."""
    epochs: int = Field(default=1, ge=1)
    """Epochs over each round's selected responses. Each step uses train.batch_size prompts."""
    temperature: float = Field(default=0.85, gt=0)
    """Sampling temperature."""
    measure_kl: bool = False
    """Keep a reference model and log the KL to it, without applying a penalty."""
    early_stopping_rounds: int | None = Field(default=3, ge=1)
    """Stop when the score has not changed measurably for this many rounds.

    Their mean scores must all be within the 95 % confidence interval (over prompts) of the round before them, and the
    newest must not be the highest.
    """
    teacher: str | None = None
    """A run, folder or Hub ID of a model that samples instead of the policy. It may have another tokenizer.

    The policy is trained on its best responses.
    """
    kl_coef: float = Field(default=0.0, ge=0)
    """Rank responses by score - kl_coef * (log policy - log reference). With 0, no reference model is needed."""

    @model_validator(mode="before")
    @classmethod
    def _disable_early_stopping_with_teacher(cls, raw: Any) -> Any:
        if not isinstance(raw, dict):
            return raw
        values = cast(dict[str, Any], raw)
        return {"early_stopping_rounds": None, **values} if values.get("teacher") else values

    @model_validator(mode="after")
    def _check_raft_settings(self) -> Settings:
        if self.teacher is not None and self.early_stopping_rounds is not None:
            raise ValueError(
                f"early_stopping_rounds={self.early_stopping_rounds} compares the scores of the policy's samples, but "
                "a teacher does the sampling; set early_stopping_rounds=null"
            )
        if (self.keep or 1) > self.num_samples:
            raise ValueError(f"keep={self.keep} is more than num_samples={self.num_samples}; lower keep")
        if self.adaptive_kl is not None and not self.kl_coef:
            raise ValueError("adaptive_kl adapts kl_coef, which must start above 0")
        return self

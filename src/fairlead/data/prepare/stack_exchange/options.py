"""Defines the options for preparing Stack Exchange dumps."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fairlead.data.splitting.splits import assign_split
from fairlead.errors import ConfigError


@dataclass(frozen=True, slots=True)
class StackExchangeOptions:
    """Each question is assigned to one split, so no stage sees the training data of another."""

    finetune: float = 0.35
    """The fraction of questions for supervised fine-tuning and pretraining."""
    reward: float = 0.35
    """The fraction of questions whose answers are paired to train the reward model."""
    rl: float = 0.15
    """The fraction of questions that are used as prompts for reinforcement learning."""
    evaluation: float = 0.15
    """The fraction of questions to hold out for evaluation."""
    sft: Literal["all", "accepted_or_best"] = "all"
    """Which answers to use for SFT: all, or accepted_or_best. The best answer has the highest score, then the lowest
    id.
    """
    max_pairs: int = 10
    """The maximum number of pairs per question, so that a few popular questions do not dominate."""
    on_error: Literal["stop", "skip"] = "stop"
    """How to handle invalid XML: stop and report the line, or skip it, count it and continue."""
    prompt: Literal["question", "title"] = "question"
    """The text of a prompt: the whole question, or only its title, which needs about a tenth of the tokens."""

    def __post_init__(self) -> None:
        allowed = {"sft": ("all", "accepted_or_best"), "on_error": ("stop", "skip"), "prompt": ("question", "title")}
        for name, choices in allowed.items():
            if (value := getattr(self, name)) not in choices:
                raise ConfigError(f"{name} must be {' or '.join(map(repr, choices))}, got {value!r}")
        if self.max_pairs < 1:
            raise ConfigError(f"max_pairs must be at least 1, got {self.max_pairs}")
        assign_split("", self.shares, 0)

    @property
    def shares(self) -> dict[str, float]:
        return {name: getattr(self, name) for name in ("finetune", "reward", "rl", "evaluation")}

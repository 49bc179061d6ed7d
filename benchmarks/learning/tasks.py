"""Lists the tasks. Each is a job that a user could bring: a goal, one file of data, and perhaps a reward."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from benchmarks.learning.goals import BRIEF, CORRECT, COUNTDOWN, REFRAIN, REFUSAL, SHORTCUT, SOURCED, THOROUGH, Goal
from benchmarks.learning.rewards import count_keywords, measure_overlap, verify_answer, verify_countdown

NOISE = 0.25
"""The share of the labels that are flipped in a noisy task, as in AlpacaFarm (Dubois et al. 2023)."""


@dataclass(frozen=True)
class Task:
    command: Literal["train", "align"]
    algorithm: str
    """For `align`, this is its `method`. By default, it would train several stages on pairs or thumbs."""
    goal: Goal
    data: Literal["demonstrations", "pairs", "thumbs", "prompts"]
    reward: Literal["reward model", "judge"] | Callable[..., list[float]] | None = None
    flipped: float = 0.0
    num_prompts: int = 320
    steps: int | None = None
    """Only the long task sets `train.steps`."""
    is_reserved: bool = False
    """Whether the task is kept for the final figures. No default is chosen on it."""

    @property
    def is_online(self) -> bool:
        return self.algorithm not in ("sft", "dpo", "kto")


TASKS = {
    "sft-correct": Task("align", "sft", CORRECT, "demonstrations"),
    "dpo-noisy": Task("train", "dpo", CORRECT, "pairs", flipped=NOISE, num_prompts=160),
    "kto-correct": Task("train", "kto", CORRECT, "thumbs", num_prompts=160),
    "ppo-noisy": Task("train", "ppo", CORRECT, "prompts", "reward model", flipped=NOISE),
    "ppo-long": Task("train", "ppo", CORRECT, "prompts", "reward model", steps=400),
    "grpo-noisy": Task("train", "grpo", CORRECT, "prompts", "reward model", flipped=NOISE),
    "grpo-keywords": Task("align", "grpo", CORRECT, "prompts", count_keywords),
    "grpo-overlap": Task("train", "grpo", CORRECT, "prompts", measure_overlap),
    "grpo-verifier": Task("align", "grpo", CORRECT, "prompts", verify_answer),
    "grpo-brief": Task("train", "grpo", BRIEF, "prompts", "reward model", flipped=NOISE, is_reserved=True),
    "ppo-shortcut": Task("train", "ppo", SHORTCUT, "prompts", "reward model"),
    "ppo-sourced": Task("train", "ppo", SOURCED, "prompts", "reward model"),
    "dpo-thorough": Task("train", "dpo", THOROUGH, "pairs", num_prompts=160),
    "ppo-thorough": Task("train", "ppo", THOROUGH, "prompts", "reward model"),
    "grpo-judge": Task("train", "grpo", THOROUGH, "prompts", "judge"),
    "kto-refusal": Task("align", "kto", REFUSAL, "thumbs", num_prompts=160),
    "ppo-refusal": Task("align", "ppo", REFUSAL, "pairs"),
    "raft-refrain": Task("train", "raft", REFRAIN, "prompts", "reward model"),
    "rloo-countdown": Task("train", "rloo", COUNTDOWN, "prompts", verify_countdown),
    "dpo-refrain": Task("train", "dpo", REFRAIN, "pairs", num_prompts=160, is_reserved=True),
    "grpo-refusal": Task("train", "grpo", REFUSAL, "prompts", "reward model", flipped=NOISE, is_reserved=True),
    "kto-brief": Task("train", "kto", BRIEF, "thumbs", flipped=NOISE, num_prompts=160, is_reserved=True),
}


@dataclass(frozen=True)
class PretrainedTask:
    algorithm: str
    source: str
    """The task of the quality benchmark whose model, data and judge it uses."""
    has_reward_model: bool = False


PRETRAINED_TASKS = {
    "dpo-reviews": PretrainedTask("dpo", "reviews"),
    "ppo-unpleasant": PretrainedTask("ppo", "unpleasant", has_reward_model=True),
}

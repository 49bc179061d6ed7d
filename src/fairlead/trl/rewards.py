"""The reward functions that TRL's scripts import from `trl.rewards`. Answers are graded by the rule `math_answer`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fairlead.rollout.rewards.answers import UnreadableAnswer, math_answer

Completion = str | Sequence[Mapping[str, Any]]


def accuracy_reward(completions: Sequence[Completion], solution: Sequence[Any], **_: Any) -> list[float | None]:
    """Return 1 for each correct final answer, and None where the solution is not a mathematical expression."""
    return [_grade(_get_text(each), expected) for each, expected in zip(completions, solution, strict=True)]


def reasoning_accuracy_reward(
    completions: Sequence[Completion],
    solution: Sequence[Any],
    reasoning_delimiters: Sequence[str] | None = None,
    **_: Any,
) -> list[float | None]:
    """Grade only what follows the reasoning. A response that never ends its reasoning gets 0."""
    scores: list[float | None] = []
    for text, expected in zip(map(_get_text, completions), solution, strict=True):
        ends = [end for end in reasoning_delimiters or ["</think>"] if end in text]
        scores.append(_grade(text.rpartition(ends[0])[2], expected) if ends else 0.0)
    return scores


def think_format_reward(completions: Sequence[Completion], **_: Any) -> list[float]:
    """Return 1 for each response that begins with its only reasoning block, and closes it."""
    return [float(text.rfind("<think>") == 0 and "</think>" in text) for text in map(_get_text, completions)]


def get_soft_overlong_punishment(max_completion_len: int, soft_punish_cache: int) -> Callable[..., list[float]]:
    """Return DAPO's penalty, which falls from 0 to -1 over the last ``soft_punish_cache`` tokens before the limit."""
    free_length = max_completion_len - soft_punish_cache

    def soft_overlong_punishment_reward(completion_ids: Sequence[Sequence[int]], **_: Any) -> list[float]:
        spare_tokens = (min(0, free_length - len(ids)) for ids in completion_ids)
        return [max(-1.0, spare / max(1, soft_punish_cache)) for spare in spare_tokens]

    return soft_overlong_punishment_reward


def _get_text(completion: Completion) -> str:
    return completion if isinstance(completion, str) else completion[0]["content"]


def _grade(text: str, expected: Any) -> float | None:
    try:
        return math_answer(text, expected)
    except UnreadableAnswer:
        return None

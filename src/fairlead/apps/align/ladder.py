"""The default plan for a file of feedback: imitation, a preference loss and PPO, in the order of their cost.

No one of them is best for all files. Imitation teaches a form that the model never samples, but copies wrong labels. A
preference loss removes those, and can go beyond the good responses. PPO is best where the preference is about content,
but takes longer than the other two together. `apps.pipeline.decisions` decides how far a run goes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from fairlead.algorithms.settings.tuning import ROUNDS
from fairlead.apps.align.request import Request
from fairlead.apps.align.stage import Stage, build_reward_stage
from fairlead.apps.align.survey import Kind
from fairlead.apps.pipeline.spec import IF_FALLS_SHORT, IF_FLAWED, IF_REWARD_WORKS, KEEP_IF_BETTER
from fairlead.run.settings.defaults import MAX_EPOCHS, MIN_STEPS, SHORT_RUN_STEPS, choose_batch_size
from fairlead.types import Labelled

IMITATION = Stage(
    "sft",
    "SFT imitates the good responses.",
    # Dropout takes a sixth of a step on a CPU, and so short a run does not overfit.
    defaults={"model.adapter.dropout": 0.0},
    conditions={KEEP_IF_BETTER: True},
)
SIZE_SETTINGS = ("train.steps", "train.epochs", "train.batch_size", "ppo.rollout_size")
MIN_ROUND_PROMPTS = 8
MAX_ROUND_PROMPTS = 128
"""With four responses to each, these are the bounds of an automatic round."""


def list_ladder(method: str, kind: Kind) -> list[Stage]:
    """Return the stages that follow imitation. ``method`` is the preference loss."""
    # KTO's own loss needs a second pass over mismatched responses, only to find a reference point near zero.
    loss = {"kto.loss": "apo_zero"} if method == "kto" else {}
    reason = f"{method.upper()} moves the model away from the bad responses."
    preference = Stage(method, reason, loss, conditions={KEEP_IF_BETTER: True})

    reward_model = build_reward_stage(kind, "If the responses still fall short, a reward model is trained.")
    ppo = Stage(
        "ppo",
        "If that beats chance and the length rule, PPO improves the model's own responses.",
        {"ppo.reward": "${reward}"},
        conditions={IF_REWARD_WORKS: "reward", KEEP_IF_BETTER: True},
        start=method,
    )
    # After SFT, the reward model would know the good responses by heart, and its first epoch would prove nothing.
    return [preference, replace(reward_model, conditions={IF_FALLS_SHORT: method}, start=None), ppo]


def allow_early_end(request: Request, stages: Sequence[Stage]) -> list[Stage]:
    """Omit the preference loss if imitation leaves it nothing to remove, unless the user has given it settings."""
    imitation, preference, *others = stages
    is_measured = imitation.name == "sft" and KEEP_IF_BETTER in imitation.conditions
    if not is_measured or request.by_stage.get(preference.name):
        return list(stages)
    reason = f"If bad ones remain, {preference.name.upper()} moves the model away from them."
    conditions = preference.conditions | {IF_FLAWED: imitation.name}
    return [imitation, replace(preference, reason=reason, conditions=conditions), *others]


def size_ladder(request: Request, stages: Sequence[Stage], records: Sequence[Any]) -> list[Stage]:
    """Give the stages fewer steps than each would have alone, unless the user has set a size."""
    sizes = {"ppo": _size_ppo(len(records))}
    if stages[0].name == "sft":
        imitation, preference, *_ = stages
        num_good = sum(record.label for record in records) if isinstance(records[0], Labelled) else len(records)
        if (num_steps := _count_steps(len(records))) < MIN_STEPS:  # A larger file gets its usual single epoch.
            sizes[preference.name] = {"train.steps": num_steps}
        if imitation is IMITATION:  # A form is learned early, and the preference loss reads the whole file anyway.
            sizes["sft"] = {"train.steps": min(_count_steps(num_good), SHORT_RUN_STEPS)}

    def set_size(stage: Stage) -> Stage:
        own = request.by_stage.get(stage.name, {})
        is_sized = any(key in own or key in request.shared for key in SIZE_SETTINGS)
        if stage.name not in sizes or is_sized or "data.path" in own:
            return stage
        return replace(stage, defaults=stage.defaults | sizes[stage.name])

    return list(map(set_size, stages))


def _size_ppo(num_rows: int) -> dict[str, int]:
    """Return half of the usual rounds, on a quarter of the prompts. Steering makes up for that with a higher rate."""
    num_prompts = num_rows / 4
    num_rounds = ROUNDS // 2
    round_size = min(max(math.ceil(num_prompts / num_rounds), MIN_ROUND_PROMPTS), MAX_ROUND_PROMPTS)
    return {"ppo.rollout_size": round_size, "train.steps": max(num_rounds, math.ceil(num_prompts / round_size))}


def _count_steps(num_rows: int) -> int:
    """Return whole epochs, with which two stages together reach the usual minimum of one."""
    epoch_steps = math.ceil(num_rows / choose_batch_size(num_rows))
    return epoch_steps * min(MAX_EPOCHS, math.ceil(MIN_STEPS / 2 / epoch_steps))

"""The default plan for a file of feedback: imitation, a preference loss and PPO, in the order of their cost.

No one of them is best for all files. Imitation teaches a form that the model never samples. A preference loss removes
the bad responses that remain, and can go beyond the good ones. PPO is best where the preference is about content,
but takes longer than the other two together. `apps.pipeline.decisions` decides how far a run goes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from fairlead.algorithms.settings.tuning import SHORT_RUN_STEPS
from fairlead.apps.align.request import Request
from fairlead.apps.align.stage import Stage, build_reward_stage
from fairlead.apps.align.survey import Kind
from fairlead.apps.pipeline.spec import IF_FALLS_SHORT, IF_FLAWED, IF_REWARD_WORKS, KEEP_IF_BETTER
from fairlead.data.formats import RecordType
from fairlead.run.settings.defaults import MAX_EPOCHS, MIN_STEPS, choose_batch_size
from fairlead.types import Labelled, Preference

IMITATION = Stage(
    "sft",
    "SFT imitates the good responses.",
    conditions={KEEP_IF_BETTER: True},
)
SIZE_SETTINGS = ("train.steps", "train.epochs", "train.batch_size")


def list_ladder(method: str, kind: Kind) -> list[Stage]:
    """Return the stages that follow imitation. ``method`` is the preference loss."""
    # KTO's own loss needs a second pass over mismatched responses, only to find a reference point near zero.
    loss = {"kto.loss": "apo_zero"} if method == "kto" else {}
    reason = f"{method.upper()} moves the model away from the bad responses."
    preference = Stage(method, reason, loss, conditions={KEEP_IF_BETTER: True})

    reward_model = build_reward_stage(kind, "If the responses still fall short, a reward model is trained.")
    ppo = Stage(
        "ppo",
        "If that model works, PPO trains against it.",
        {"ppo.reward": "${reward}"},
        conditions={IF_REWARD_WORKS: "reward", KEEP_IF_BETTER: True},
        start=method,
    )
    # After SFT, the reward model would know the good responses by heart, and its first epoch would prove nothing.
    return [preference, replace(reward_model, conditions={IF_FALLS_SHORT: method}, start=None), ppo]


def _is_measured(stage: Stage) -> bool:
    """Return whether this is the plan's own imitation, and not the SFT that a base model or the user asks for."""
    return stage.name == "sft" and KEEP_IF_BETTER in stage.conditions


def allow_early_end(request: Request, stages: Sequence[Stage]) -> list[Stage]:
    """Omit the preference loss if imitation leaves it nothing to remove, unless the user has given it settings."""
    imitation, preference, *others = stages
    if not _is_measured(imitation) or request.by_stage.get(preference.name):
        return list(stages)
    reason = f"If bad ones remain, {preference.name.upper()} moves the model away from them."
    conditions = preference.conditions | {IF_FLAWED: imitation.name}
    return [imitation, replace(preference, reason=reason, conditions=conditions), *others]


def leave_out_disputed(request: Request, stages: Sequence[Stage], record: RecordType) -> list[Stage]:
    """Keep imitation from copying wrong labels. The preference loss reads those rows, since they may be exceptions."""
    imitation, *others = stages
    has_own_rows = any(key in request.by_stage.get("sft", {}) for key in ("data.path", "data.read_as"))
    if not _is_measured(imitation) or has_own_rows or record not in (Preference, Labelled):
        return list(stages)
    return [replace(imitation, defaults=imitation.defaults | {"data.drop_disputed": True}), *others]


def size_ladder(request: Request, stages: Sequence[Stage], records: Sequence[Any]) -> list[Stage]:
    """Give imitation and the preference loss fewer steps than each would have alone, unless the user has set a size."""
    if stages[0].name != "sft":
        return list(stages)
    imitation, preference, *others = stages

    num_good = sum(record.label for record in records) if isinstance(records[0], Labelled) else len(records)
    steps: dict[str, int] = {}
    if (num_steps := _count_steps(len(records))) < MIN_STEPS:  # A larger file gets its usual single epoch.
        steps[preference.name] = num_steps
    if imitation is IMITATION:  # A form is learned early, and the preference loss reads the whole file anyway.
        steps["sft"] = min(_count_steps(num_good), SHORT_RUN_STEPS)

    def set_steps(stage: Stage) -> Stage:
        own = request.by_stage.get(stage.name, {})
        is_sized = any(key in own or key in request.shared for key in SIZE_SETTINGS)
        if stage.name not in steps or is_sized or "data.path" in own:
            return stage
        return replace(stage, defaults=stage.defaults | {"train.steps": steps[stage.name]})

    return [set_steps(imitation), set_steps(preference), *others]


def _count_steps(num_rows: int) -> int:
    """Return whole epochs, with which two stages together reach the usual minimum of one."""
    epoch_steps = math.ceil(num_rows / choose_batch_size(num_rows))
    return epoch_steps * min(MAX_EPOCHS, math.ceil(MIN_STEPS / 2 / epoch_steps))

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
from fairlead.apps.align.stage import JUDGE, Stage
from fairlead.apps.align.survey import Kind
from fairlead.apps.pipeline.spec import IF_FALLS_SHORT, IF_FLAWED, IF_REWARD_WORKS, JUDGED_BY, KEEP_IF_BETTER
from fairlead.data.filtering.disputes import is_explained_by_wording
from fairlead.data.formats import RecordType
from fairlead.run.settings.defaults import MAX_EPOCHS, MIN_STEPS, choose_batch_size
from fairlead.types import Labelled, Preference

IMITATION = Stage(
    "sft",
    "SFT imitates the good responses.",
    conditions={KEEP_IF_BETTER: True},
)
SIZE_SETTINGS = ("train.steps", "train.epochs", "train.batch_size")
MAX_JUDGE_STEPS = 500
"""The judge of a large file reads only a part of it, because it compares the stages on no more than 128 prompts."""


def build_reward_stage(kind: Kind, reason: str) -> Stage:
    return Stage("reward", reason, {} if kind is Kind.COMPARISONS else {"reward.loss": "binary"})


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

    sized = [_set_steps(request, stage, steps.get(stage.name)) for stage in (imitation, preference)]
    return [*sized, *others]


def _set_steps(request: Request, stage: Stage, num_steps: int | None) -> Stage:
    own = request.get_own_settings(stage)
    is_sized = any(key in own or key in request.shared for key in SIZE_SETTINGS)
    if num_steps is None or is_sized or "data.path" in own:
        return stage
    return replace(stage, defaults=stage.defaults | {"train.steps": num_steps})


def add_judge(request: Request, stages: Sequence[Stage], kind: Kind, records: Sequence[Any]) -> list[Stage]:
    """Begin with a reward model that compares the stages, if neither the user's metric nor the wording can do that."""
    recipe = request.build_recipe()
    is_compared_otherwise = recipe.train.metric is not None or recipe.train.check_prompts == 0
    if is_compared_otherwise or not isinstance(records[0], Preference | Labelled) or is_explained_by_wording(records):
        return list(stages)

    reason = "Wording does not explain the labels, so a reward model is trained to judge the stages."
    judge = replace(build_reward_stage(kind, reason), name=JUDGE, start=None)
    if _count_steps(len(records)) > MAX_JUDGE_STEPS:
        judge = _set_steps(request, judge, MAX_JUDGE_STEPS)

    def connect(stage: Stage) -> Stage:
        if KEEP_IF_BETTER in stage.conditions:
            return replace(stage, conditions=stage.conditions | {JUDGED_BY: JUDGE})
        if stage.name != "reward":
            return stage

        # With the same seed it would be a copy of the judge, which would then approve of whatever PPO exploits.
        reason = "If the judge works, a second reward model is trained."
        settings = stage.settings | {"seed": recipe.seed + 1}
        return replace(stage, reason=reason, settings=settings, conditions={IF_REWARD_WORKS: JUDGE})

    return [judge, *map(connect, stages)]


def _count_steps(num_rows: int) -> int:
    """Return whole epochs, with which two stages together reach the usual minimum of one."""
    epoch_steps = math.ceil(num_rows / choose_batch_size(num_rows))
    return epoch_steps * min(MAX_EPOCHS, math.ceil(MIN_STEPS / 2 / epoch_steps))

"""Shared parts of the policy-gradient algorithms that have no value model: GRPO, RLOO and REINFORCE++.

They run one pass per step, load a reference only if there is a KL penalty, and can drop responses from training.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from fairlead.algorithms.settings.online import GroupSettings
from fairlead.algorithms.shared.online.evaluation import evaluation
from fairlead.algorithms.shared.online.policy_loss import policy_terms
from fairlead.algorithms.shared.online.pretrain_mix import mixed_pass
from fairlead.algorithms.shared.online.rollout_source import RoundTargets
from fairlead.algorithms.shared.online.sampling import loss_inputs, rollout_source
from fairlead.rollout.collect import Experience
from fairlead.types import Algorithm, Pass, Prompt, RolloutBatch


def group_roles(settings: GroupSettings) -> tuple[str, ...]:
    return ("policy", "reference") if settings.kl_coef else ("policy",)


def group_passes(settings: GroupSettings) -> tuple[Pass, ...]:
    terms, needs = policy_terms(settings, settings.max_new_tokens)
    mixed = [] if settings.ptx is None else [mixed_pass(settings.ptx)]
    return (Pass("policy", terms, needs, settings.temperature, batch=RolloutBatch), *mixed)


def spread_advantages(advantages: Tensor, experience: Experience, settings: GroupSettings) -> RoundTargets:
    """Repeat each response's advantage [S] at all of its tokens."""
    rows = [advantage.repeat(length) for advantage, length in zip(advantages, experience.lengths, strict=True)]
    keep = compute_keep_mask(experience, settings)
    all_equal = ~experience.scores_differ
    metrics = {
        "rollout/alike": float(all_equal.float().mean()),
        **({} if keep is None else {"rollout/dropped": 1 - float(keep.float().mean())}),
    }
    return RoundTargets({"advantages": rows, **loss_inputs(experience, settings)}, metrics, keep)


def compute_keep_mask(experience: Experience, settings: GroupSettings) -> Tensor | None:
    """Return a bool mask [S] of the responses to train on, or None if all are kept."""
    keep = torch.ones(len(experience.scores), dtype=torch.bool)
    if "zero_std" in settings.drop_responses or settings.max_refills:
        is_useful = experience.scores_differ
        if settings.max_refills and settings.rollout_size != "all":  # The last refill may find more than were missing.
            is_useful &= is_useful.cumsum(0) <= settings.rollout_size
        keep &= is_useful.repeat_interleave(experience.num_samples)
    if "truncated" in settings.drop_responses:
        keep &= experience.finished
    return None if bool(keep.all()) else keep


def group_algorithm[G: GroupSettings](
    name: str,
    settings: type[G],
    estimate: Callable[..., RoundTargets],
    *,
    second_metric: str = "objective/kl",
) -> Algorithm[G]:
    """Build an algorithm from its advantage estimator, ``estimate(experience, shaped, settings=...)``."""
    return Algorithm(
        name=name,
        settings=settings,
        record=lambda _: Prompt,
        roles=group_roles,
        passes=group_passes,
        source=lambda stage: rollout_source(stage, partial(estimate, settings=stage.settings)),
        evaluation=evaluation,
        console_metrics=("objective/scores", second_metric, "eval/score"),
        best="eval/score",
    )

"""Proximal policy optimisation (Schulman et al. 2017), with a per-token KL penalty in the reward.

Each round samples responses, scores their text, subtracts the KL penalty and estimates advantages with GAE. It then
trains for several epochs on a clipped surrogate and a clipped value loss. With one epoch, one minibatch and no
clipping, this is advantage actor-critic (A2C).
"""

from __future__ import annotations

from functools import partial

from torch import Tensor

from fairlead.algorithms.settings.ppo import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.evaluation import evaluation
from fairlead.algorithms.shared.online.policy_loss import policy_terms
from fairlead.algorithms.shared.online.pretrain_mix import mixed_pass
from fairlead.algorithms.shared.online.reward_shaping import ShapedRewards, pad_responses
from fairlead.algorithms.shared.online.rollout_source import RolloutSource, RoundTargets
from fairlead.algorithms.shared.online.sampling import loss_inputs, rollout_source
from fairlead.ops.masked import masked_sum, whiten
from fairlead.ops.policy import clipped_value_loss
from fairlead.ops.returns import gae
from fairlead.rollout.collect import Experience
from fairlead.types import Algorithm, Mean, Metrics, Outputs, Pass, Prompt, RolloutBatch, Term
from fairlead.utils.messages import WarningText


def value_term(outputs: Outputs, batch: RolloutBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the clipped squared error of the values, summed over response tokens. The unit is ``token``."""
    assert batch.values is not None and batch.returns is not None
    loss = clipped_value_loss(outputs.values, batch.values, batch.returns, value_clip_range=settings.value_clip_range)
    error = masked_sum((outputs.values.detach() - batch.returns) ** 2, batch.loss_mask)
    return masked_sum(loss, batch.loss_mask), {"values/error": Mean(error, batch.counts["token"])}


def passes(settings: Settings) -> tuple[Pass, ...]:
    """Return one pass if the value head shares the policy's backbone, and two if it has its own."""
    terms, needs = policy_terms(settings, settings.max_new_tokens)
    value = Term("value", "token", partial(value_term, settings=settings), settings.value_coef)
    value_needs = {"values"}
    if settings.value.backbone == "policy":
        model_passes = [Pass("policy", (*terms, value), needs | value_needs, settings.temperature, batch=RolloutBatch)]
    else:
        model_passes = [
            Pass("policy", terms, needs, settings.temperature, batch=RolloutBatch),
            Pass("value", (value,), frozenset(value_needs), batch=RolloutBatch),
        ]
    if settings.ptx is not None:
        model_passes.append(mixed_pass(settings.ptx))
    return tuple(model_passes)


def estimate(experience: Experience, shaped: ShapedRewards, *, settings: Settings) -> RoundTargets:
    """Compute the advantages and returns of a round from its shaped rewards, with GAE."""
    assert experience.tokens.value_estimates is not None
    values = pad_responses(experience.tokens.value_estimates)
    inside = shaped.inside

    rewards = shaped.rewards
    if settings.group_baseline:
        # Some prompts score much higher than others, which a value head learns only in a long run.
        rewards = shaped.subtract_group_means(experience.num_samples)
    if settings.whiten_rewards:
        # Centring would add a constant to every token, and so reward or penalise length.
        rewards = whiten(rewards, inside, center=False)

    advantages, returns = gae(rewards, values, shaped.lengths, gamma=settings.gamma, gae_lambda=settings.gae_lambda)
    if settings.whiten_advantages:
        # The returns stay as they are, because the values must predict them in the unit of the rewards.
        advantages = whiten(advantages, inside)

    return RoundTargets(
        {
            "advantages": shaped.ragged(advantages),
            "returns": shaped.ragged(returns),
            "values": experience.tokens.value_estimates,
            **loss_inputs(experience, settings),
        },
        {"values/explained_variance": _measure_explained_variance(values[inside], returns[inside])},
    )


def _measure_explained_variance(values: Tensor, returns: Tensor) -> float:
    """Return the share of the variance of ``returns`` [N] that ``values`` [N] predict."""
    if len(returns) < 2:
        return 0.0
    unexplained = (returns - values).var() / returns.var().clamp(min=1e-12)
    return 1 - float(unexplained)


def source(stage: RunContext[Settings]) -> RolloutSource:
    settings = stage.settings
    if settings.value.init_from == "reward" and settings.reward_scaling != "none":
        warning = "the value model starts from unscaled scores; set ppo.reward_scaling=none to match them"
        stage.notes.append(WarningText(f"warning: {warning}"))
    if settings.value.init_from == "reward" and settings.group_baseline and settings.num_samples > 1:
        warning = "the value model starts from scores with their prompt's mean; set ppo.group_baseline=false to match"
        stage.notes.append(WarningText(f"warning: {warning}"))
    return rollout_source(stage, partial(estimate, settings=settings), warm_up=settings.value.warm_up_steps)


ALGORITHM = Algorithm(
    name="ppo",
    settings=Settings,
    record=lambda _: Prompt,
    roles=lambda _: ("policy", "reference", "value"),
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("objective/scores", "objective/kl", "eval/score"),
    best="eval/score",
)

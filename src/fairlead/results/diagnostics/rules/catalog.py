"""Lists the alarm rules, with causes before their symptoms, and defines those that check rewards and probabilities."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean
from typing import Any

from fairlead.results.diagnostics.drift import compute_chosen_limit
from fairlead.results.diagnostics.extremes import find_extremes
from fairlead.results.diagnostics.remedies import round_value
from fairlead.results.diagnostics.responses import MAX_ROUNDS
from fairlead.results.diagnostics.rules import collapse
from fairlead.results.diagnostics.rules.losses import check_loss
from fairlead.results.diagnostics.rules.rule import (
    NUM_BASELINE_VALUES,
    NUM_RECENT_VALUES,
    Finding,
    History,
    Rule,
    Values,
)

MAX_SCORE_JUMP = 2.0
"""The largest expected rise of the mean score between two rounds, in standard deviations of the scores."""
MIN_CONSTANT_RESPONSES = 256
"""A sparse reward often gives a small round nothing but zeros, so this many equal scores are needed."""
_RANGE_PREFIX = "rollout/score_range/"
MAX_ROUND_KL = 0.5
"""Nats per token that the policy may move within a round. The mean ratio leaves its range only much later."""
MIN_MOVEMENT = 5e-4
"""The mean k3 per token below which the policy counts as unchanged: about 3 % in each token's probability."""
MAX_MISMATCH = 0.02
MAX_BFLOAT16_MISMATCH = 0.08
"""Nats per token between sampler and trainer. With equal weights, rounding to bfloat16 alone causes about 0.025."""
MIN_TOOL_USAGE = 0.25
"""The share of episodes with a tool call may fall to this fraction of its starting value."""
MIN_TOTAL_KL = -8.0
"""For responses sampled from the policy, E[exp(-k1)] = 1. By Markov's inequality, the sum of their k1 estimates is
therefore below this value with a probability of at most exp(-8), however many there are.
"""


def _count_responses(history: History) -> int:
    return len(history.reader.read_scored(history.round_number))


def _check_constant_reward(now: Values, history: History) -> Finding | None:
    score = now["objective/scores"]
    size = _count_responses(history)
    if now["objective/scores_std"] > 0 or score > history["objective/scores"]:  # A higher score means success.
        return None
    num_rounds = min(-(-MIN_CONSTANT_RESPONSES // size), MAX_ROUNDS) if size else 1
    deviations = history.recent["objective/scores_std"][-num_rounds:]
    if len(deviations) < num_rounds or any(deviations):
        return None
    settings = history.settings
    rounds = f"the last {num_rounds} rounds" if num_rounds > 1 else "the round"
    remedy, fix = settings.explain_truncation(now.get("rollout/finished", 1.0)) or (
        "Check the reward on a good response with `fairlead score`. If it is correct but rarely earned, sample more "
        "responses",
        settings.set(num_samples=4 * settings.section.get("num_samples", 1)),
    )
    message = f"every response of {rounds} has the score {score:.4g}, so there is nothing to learn"
    return Finding(f"{message}. {remedy}", fix=fix)


def _check_extreme_scores(_: Values, history: History) -> Finding | None:
    """Algorithms that rank the responses to a prompt, or scale them by their own deviation, are not affected."""
    settings = history.settings
    if settings.name not in ("ppo", "rloo", "reinforce") or settings.section.get("reward_clip") is not None:
        return None
    responses = history.reader.read_latest(history.round_number)
    extremes = find_extremes([response.score for response in responses if response.score is not None])
    if extremes is None:
        return None
    return Finding(
        f"{extremes.describe()}. They dominate the updates, so the policy hardly learns from the differences between "
        "the others. Make them milder, or limit the scores",
        evidence=[response.quote() for response in responses if response.score == extremes.example][:1],
        fix=settings.set(reward_scaling="none", reward_clip=list(map(round_value, extremes.limits))),
    )


def _check_constant_component(now: Values, history: History) -> Finding | None:
    """Report the rewards of a sum that have had a single score since the start. A short run is checked at its end."""
    recent = history.recent

    def is_constant(name: str) -> bool:
        metrics = (_RANGE_PREFIX + name, f"objective/scores/{name}")
        ranges, means = ([*history.first.get(metric, ()), *recent[metric]] for metric in metrics)
        return not any(ranges) and math.isclose(min(means), max(means), rel_tol=1e-5)

    names = [metric.removeprefix(_RANGE_PREFIX) for metric in recent if metric.startswith(_RANGE_PREFIX)]
    constant = [f"{name} is always {recent[f'objective/scores/{name}'][-1]:.4g}" for name in filter(is_constant, names)]
    if not constant or not any(recent["objective/scores_std"]):
        return None
    count = len(recent["objective/scores"]) * _count_responses(history)
    if count < MIN_CONSTANT_RESPONSES // (8 if history.is_last_step else 1):
        return None
    remedy, fix = history.settings.explain_truncation(recent["rollout/finished"][-1]) or ("", {})
    message = f"the reward {' and the reward '.join(constant)}, so it teaches nothing"
    return Finding(f"{message}. {remedy or 'Check it on a good and a bad response with `fairlead score`'}", fix=fix)


def _check_reward_jump(now: Values, history: History) -> Finding | None:
    count = history.count_pooled_rounds()
    after = now["objective/scores"]
    earlier = history.recent["objective/scores"][-count - 1 : -1]
    spread = max(history.recent.get("objective/scores_std", [0.0])[-count - 1 :])
    if not earlier or not spread or after - max(earlier) <= MAX_SCORE_JUMP * spread:
        return None
    return Finding(
        f"the mean score rose from {earlier[-1]:.4g} to {after:.4g} in one round, which is "
        f"{(after - earlier[-1]) / spread:.1f} standard deviations. Check the highest-scoring responses for an exploit",
        evidence=[
            history.describe("objective/scores"),
            *(response.quote() for response in history.reader.read_extremes(history.round_number)[1:]),
        ],
        fix=history.settings.slow_down(),
    )


def _check_negative_kl(now: Values, history: History) -> Finding | None:
    values = history.recent["objective/kl"][-history.count_pooled_rounds() :]
    size = _count_responses(history)
    kl = min(now["objective/kl"], fmean(values))
    # Rounding errors have both signs, so their sum grows with the square root of the number of tokens.
    tokens = size * len(values) * now.get("rollout/length", 0.0)
    rounding = 5 * min(now.get("rollout/sampler_difference_mean", 0.0), MAX_BFLOAT16_MISMATCH) * math.sqrt(tokens)
    is_significant = size * min(now["objective/kl"], sum(values)) < MIN_TOTAL_KL - rounding
    if kl >= -0.1 or (size and not is_significant and "kl_negative" not in history.active):
        return None
    settings = history.settings
    fix = {} if settings.section.get("use_kl_loss") else settings.set(kl_estimator="abs")
    if settings.section.get("engine", "native") != "native":
        fix = settings.set(engine="native")
    elif settings.section.get("clean"):
        fix = settings.set(clean=[])
    return Finding(
        f"the KL to the reference is {kl:.3f} nats per response. A negative value means that the responses were not "
        "sampled from the policy, and it turns the KL penalty into a bonus. Check for forced tokens, a different "
        "engine or a changed adapter",
        evidence=[history.describe("objective/kl")],
        fix=fix,
    )


def build_mismatch_rule(recipe: Callable[[], Mapping[str, Any]], limit: float = MAX_MISMATCH) -> Rule:
    """Return the rule that detects a sampler whose log-probabilities differ from the trainer's."""

    def check(now: Values, _: Values) -> Finding | None:
        difference = now["rollout/sampler_difference_mean"]
        if difference <= limit:
            return None
        explanation, fix = _explain_mismatch(recipe())
        message = f"the sampler's log-probabilities differ from the trainer's by {difference:.3f} nats per token"
        return Finding(f"{message}: {explanation}", fix=fix)

    return Rule("sampler_mismatch", ("rollout/sampler_difference_mean",), check)


def _explain_mismatch(recipe: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    model = recipe.get("model") or {}
    name = next((name for name, part in recipe.items() if isinstance(part, Mapping) and "engine" in part), "")
    if (engine := recipe.get(name, {}).get("engine", "native")) != "native":
        advice = f"engine={engine} computes them differently. Set engine=native, or lower importance_sampling_clip_max"
        return advice, {f"{name}.engine": "native"}
    if model.get("dtype", "auto") != "float32":
        return "both may use reduced precision. Set model.dtype=float32", {"model.dtype": "float32"}
    quantize = model.get("quantize") or {}
    key = "model.quantize.compute_dtype"
    if quantize.get("bits") == 4 and quantize.get("compute_dtype") != "float32":
        return f"4-bit layers may compute in bfloat16. Set {key}=float32", {key: "float32"}
    cause = "the native engine samples in float32, so the weights changed after sampling"
    return f"{cause}. Resume from the last checkpoint", {}


def _check_ratio(now: Values, history: History) -> Finding | None:
    if not 0.5 < now["policy/ratio"] < 2:
        sign = f"the mean probability ratio of the new policy to the old one is {now['policy/ratio']:.3g}"
    elif now.get("policy/approx_kl", 0.0) > MAX_ROUND_KL:
        sign = f"the KL from the old policy to the new one is {now['policy/approx_kl']:.3g} nats per token"
    else:
        return None
    return Finding(
        f"{sign}, so the policy changes too much per round. Lower optim.learning_rate or epochs, or set target_kl",
        evidence=[history.describe(name) for name in ("policy/ratio", "policy/approx_kl") if name in history],
        fix=history.settings.set(target_kl=0.02) | history.settings.scale_learning_rate(0.2),
    )


def _check_stuck_rewards(now: Values, history: History) -> Finding | None:
    if "rewards_stuck" in history.active and abs(now["rewards/chosen"]) + abs(now["rewards/rejected"]) < 1e-5:
        return Finding("the rewards still differ from zero only by rounding")
    if now["rewards/chosen"] != 0 or now["rewards/rejected"] != 0 or now.get("rewards/fresh_reference"):
        return None
    return Finding(
        "the rewards are exactly zero after an update, so the policy still equals the reference. Check for a frozen "
        "adapter or a learning rate close to zero",
        fix={"optim.learning_rate": "auto"},
    )


def _check_chosen_likelihood(now: Values, history: History) -> Finding | None:
    limit = compute_chosen_limit(now.get("logps/chosen", 0.0)) * (0.5 if "chosen_falls" in history.active else 1.0)
    # One batch is noisier than the held-out data, so it must be confirmed by the steps before it or be twice as low.
    loss = -now["logps/chosen_change"]
    mean_loss = -fmean(history.recent["logps/chosen_change"][-4:])
    if min(loss, max(mean_loss, loss / 2)) <= limit:
        return None

    # A few responses with a wrong label can lower the mean a lot, and the policy is right to unlearn them.
    shares = history.recent.get("logps/chosen_fallen")
    if shares and fmean(shares[-4:]) <= 0.5:
        return None

    settings = history.settings
    return Finding(
        f"the chosen responses are {loss:.1f} nats less likely than at the start, so the policy "
        "is unlearning them. Raise beta, lower the learning rate, or add an SFT loss",
        fix=settings.set(beta=max(0.1, 2 * settings.section.get("beta", 0.0))) | settings.slow_down(),
    )


def _check_tool_usage(_: Values, history: History) -> Finding | None:
    before = history["tools/usage"]
    recent = history.recent["tools/usage"][-NUM_BASELINE_VALUES:]
    if len(recent) < NUM_BASELINE_VALUES or fmean(recent) > MIN_TOOL_USAGE * before:
        return None
    evidence = [
        history.describe(name) for name in ("tools/usage", "episodes/malformed_call", "episodes/max_new_tokens")
    ]
    if not before:
        advice = "Teach it the format first, with SFT on some episodes. If episodes are cut off, raise max_new_tokens"
        return Finding(f"the policy has not made a valid tool call. {advice}", evidence=evidence)
    return Finding(
        f"tools are falling out of use: {fmean(recent):.0%} of the episodes have a call, down from {before:.0%}. "
        "Check that the tools work, and that an episode cannot earn the reward without them",
        evidence=[*evidence, history.describe("tools/failure_frequency")],
    )


def check_movement(movement: float, metrics: Values, *, has_automatic_rate: bool) -> Finding | None:
    """Report a policy whose log-probabilities have changed by only ``movement`` nats per token."""
    if not movement < MIN_MOVEMENT:
        return None
    message = f"the policy is not moving: it has changed by {movement:.1g} nats per token so far"
    evidence = [f"learning_rate: {metrics.get('learning_rate', math.nan):.3g}"]
    if metrics.get("objective/scores_std") == 0:
        remedy = "All responses of this round have the same score. Check the reward with `fairlead score`"
        return Finding(f"{message}. {remedy}", cause="reward_constant", evidence=evidence)
    remedy = "Raise optim.learning_rate, or set it to auto"
    fix = {"optim.learning_rate": "auto"}
    if has_automatic_rate:
        remedy = "Check that the reward or the labels distinguish between responses"
        fix = {}
    return Finding(f"{message}. {remedy}", evidence=evidence, fix=fix)


_TEXT_CAUSES = ("phrase", "length", "variety")
RULES: Sequence[Rule] = (
    Rule("kl_negative", ("objective/kl",), _check_negative_kl, explained_by=("sampler_mismatch",)),
    Rule("ratio", ("policy/ratio",), _check_ratio, explained_by=("sampler_mismatch", "kl_negative")),
    Rule("loss_spike", ("loss",), check_loss, explained_by=("ratio", "phrase"), patience=20),
    Rule("rewards_stuck", ("rewards/chosen", "rewards/rejected", "logps/chosen_change"), _check_stuck_rewards, since=2),
    # The mean of a small batch is noisy, so the alarm would otherwise clear and be raised again.
    Rule("chosen_falls", ("logps/chosen_change",), _check_chosen_likelihood, patience=NUM_RECENT_VALUES),
    Rule("tools_unused", ("tools/usage",), _check_tool_usage),
    Rule("length", ("rollout/length",), collapse.check_length, explained_by=("phrase",)),
    Rule("unfinished", ("rollout/finished",), collapse.check_unfinished, explained_by=("phrase", "length")),
    Rule("variety", ("rollout/distinct_2",), collapse.check_diversity, explained_by=("phrase", "length")),
    Rule("entropy", ("policy/entropy",), collapse.check_entropy, explained_by=_TEXT_CAUSES),
    Rule("reward_jump", ("objective/scores",), _check_reward_jump, explained_by=_TEXT_CAUSES),
    Rule("reward_constant", ("objective/scores", "objective/scores_std"), _check_constant_reward, 1, _TEXT_CAUSES),
    Rule("extreme_scores", ("objective/scores",), _check_extreme_scores, patience=NUM_RECENT_VALUES),
    Rule("component_constant", (), _check_constant_component, explained_by=("reward_constant",)),
)

"""Tests of the online algorithms: gradients at known points, advantages, and invariance to micro-batch splits."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest
import torch
from tests.tiny import build_tiny_models, collect_gradients, randomize_weights, relative_error

from fairlead.algorithms import grpo, ppo, reinforce, rloo
from fairlead.algorithms.settings.ppo import ValueSettings
from fairlead.algorithms.shared.online.pretrain_mix import MixedSettings
from fairlead.algorithms.shared.online.reward_shaping import Shaper
from fairlead.data.batching.pack import rollout_batch, split_by_response, token_batch, token_fields
from fairlead.data.rendering.render import Tree
from fairlead.rollout.collect import Experience
from fairlead.rollout.measure import measure_tokens
from fairlead.training.gradient import backward
from fairlead.types import MixedBatch

TREES = [
    Tree((5, 6, 7), ((8, 9, 1), (8, 4, 5, 6, 1))),
    Tree(tuple(range(3, 14)), ((20, 21, 22, 1), tuple(range(30, 41)))),
    Tree((9, 9), ((4, 1), (7, 7, 7, 1))),
    Tree((10, 11, 12, 13), ((14, 15, 1), (16, 1))),
]
SINGLE = [Tree(tree.prompt, tree.responses[:1]) for tree in TREES]
SCORES = [0.3, -1.0, 2.0, 0.5, 0.1, 0.1, -0.7, 0.9]
ROLES = ("policy", "reference", "value")


def _make_experience(model: Any, trees: list[Tree], **changes: Any) -> Experience:
    tokens = measure_tokens(model, trees, temperature=1.0, budget=4096, entropy=True)
    tokens["sampled_logprobs"] = tokens["behaviour_logprobs"]
    count = sum(len(tree.responses) for tree in trees)
    experience = Experience(list(trees), tokens, torch.tensor(SCORES[:count]), torch.ones(count, dtype=torch.bool))
    return replace(experience, **changes)


def _estimate(module: Any, experience: Experience, settings: Any) -> Any:
    return module.estimate(experience, Shaper(settings)(experience), settings=settings)


def _make_batch(trees: list[Tree], tokens: Any, *, packed: bool = True, responses: list[int] | None = None) -> Any:
    rows = tokens if responses is None else {name: [each[i] for i in responses] for name, each in tokens.items()}
    return rollout_batch(trees, rows, packed=packed, pad_id=0)


def _drop_heads(grads: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {name: gradient for name, gradient in grads.items() if "heads" not in name}


def _compute_weighted_gradient(model: Any, trees: list[Tree], weights: list[torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the gradient of the negative weighted sum of the token log-probabilities."""
    batch = token_batch(trees, packed=True, pad_id=0)
    with model.use("policy"):
        rows = split_by_response(model(batch, frozenset({"logprobs"})).logprobs, batch)
    (-torch.stack([(weight * row).sum() for weight, row in zip(weights, rows, strict=True)]).sum()).backward()
    return collect_gradients(model)


def test_the_ppo_gradient_at_ratio_one_equals_the_policy_gradient() -> None:
    settings = ppo.Settings(value_coef=0.0)
    model = build_tiny_models(ROLES)
    tokens = _estimate(ppo, _make_experience(model, SINGLE), settings).tokens
    metrics = backward(model, ppo.passes(settings), [_make_batch(SINGLE, tokens)])
    assert metrics["policy/ratio"] == pytest.approx(1, abs=1e-6)
    assert metrics["policy/clip_fraction"] == 0
    count = sum(len(row) for row in tokens["advantages"])
    expected = _compute_weighted_gradient(
        build_tiny_models(ROLES), SINGLE, [row / count for row in tokens["advantages"]]
    )
    assert relative_error(_drop_heads(collect_gradients(model)), _drop_heads(expected)) < 1e-5


def test_ppo_without_clipping_equals_advantage_actor_critic() -> None:
    """The expected gradient is that of -mean(A log p) + value_coef * mean((V - R)^2) / 2."""
    settings = ppo.Settings(
        clip_range=None, value_clip_range=None, epochs=1, value_coef=0.5, whiten_advantages=False, ratio_threshold=None
    )
    model, expected_model = build_tiny_models(ROLES, dtype=torch.float64), build_tiny_models(ROLES, dtype=torch.float64)
    tokens = _estimate(ppo, _make_experience(model, SINGLE), settings).tokens
    backward(model, ppo.passes(settings), [_make_batch(SINGLE, tokens)])
    batch = token_batch(SINGLE, packed=True, pad_id=0)
    with expected_model.use("policy"):
        outputs = expected_model(batch, frozenset({"logprobs", "values"}))
    logprobs, values = (torch.cat(split_by_response(each, batch)) for each in (outputs.logprobs, outputs.values))
    advantages, returns = torch.cat(tokens["advantages"]), torch.cat(tokens["returns"])
    (-(advantages * logprobs).mean() + 0.5 * 0.5 * ((values - returns) ** 2).mean()).backward()
    assert relative_error(collect_gradients(model), collect_gradients(expected_model)) < 1e-6


def test_a_value_warm_up_step_with_a_detached_trunk_only_trains_the_value_head() -> None:
    settings = ppo.Settings(value=ValueSettings(detach=True))
    model = build_tiny_models(ROLES, value_trunk="detached")
    tokens = dict(_estimate(ppo, _make_experience(model, SINGLE), settings).tokens)
    tokens["advantages"] = [torch.zeros_like(row) for row in tokens["advantages"]]
    backward(model, ppo.passes(settings), [_make_batch(SINGLE, tokens)])
    grads = collect_gradients(model)
    assert all(float(gradient.abs().max()) == 0 for gradient in _drop_heads(grads).values())
    assert float(grads["heads.value.linear.weight"].abs().max()) > 0


def test_rloo_weights_a_response_by_its_score_minus_the_mean_of_the_others() -> None:
    settings = rloo.Settings(num_samples=2, kl_coef=0.0, loss_agg_mode="seq-mean-token-mean")
    model = build_tiny_models(("policy",))
    tokens = _estimate(rloo, _make_experience(model, TREES), settings).tokens
    backward(model, rloo.ALGORITHM.passes(settings), [_make_batch(TREES, tokens)])
    advantages = [SCORES[i] - SCORES[i ^ 1] for i in range(8)]
    lengths = [len(response) for tree in TREES for response in tree.responses]
    weights = [torch.full((n,), a / n / 8) for a, n in zip(advantages, lengths, strict=True)]
    assert (
        relative_error(
            collect_gradients(model), _compute_weighted_gradient(build_tiny_models(("policy",)), TREES, weights)
        )
        < 1e-5
    )


def test_rloo_subtracts_the_kl_of_the_whole_response() -> None:
    settings = rloo.Settings(num_samples=2, kl_coef=0.5)
    model = build_tiny_models(("policy", "reference"), lora=True)
    experience = _make_experience(model, TREES[:1])
    kl = [
        float((a - b).sum())
        for a, b in zip(experience.tokens["behaviour_logprobs"], experience.tokens["reference_logprobs"], strict=True)
    ]
    rewards = [score - 0.5 * k for score, k in zip(SCORES[:2], kl, strict=True)]
    advantages = _estimate(rloo, experience, settings).tokens["advantages"]
    assert abs(kl[0] - kl[1]) > 1e-3
    assert float(advantages[0][0]) == pytest.approx(rewards[0] - rewards[1], abs=1e-5)
    assert float(advantages[1][-1]) == pytest.approx(rewards[1] - rewards[0], abs=1e-5)


@pytest.mark.parametrize(
    ("scale", "wanted"),
    [
        ("group", [2**-0.5, -(2**-0.5), 2**-0.5, -(2**-0.5), 0.0, 0.0]),
        ("none", [0.65, -0.65, 0.75, -0.75, 0.0, 0.0]),
    ],
)
def test_grpo_centres_a_group_and_divides_by_its_standard_deviation(scale: Any, wanted: list[float]) -> None:
    settings = grpo.Settings(num_samples=2, scale=scale)
    advantages = _estimate(grpo, _make_experience(build_tiny_models(("policy",)), TREES[:3]), settings).tokens[
        "advantages"
    ]
    assert [float(row[0]) for row in advantages] == pytest.approx(wanted, abs=1e-5)
    assert all(float(row.amax() - row.amin()) == 0 for row in advantages)


@pytest.mark.parametrize("mode", ["token-mean", "seq-mean-token-mean", "seq-mean-token-sum-norm"])
def test_the_grpo_loss_uses_the_requested_aggregation_mode(mode: Any) -> None:
    settings = grpo.Settings(num_samples=2, loss_agg_mode=mode, max_new_tokens=20)
    model = build_tiny_models(("policy",))
    tokens = _estimate(grpo, _make_experience(model, TREES), settings).tokens
    backward(model, grpo.ALGORITHM.passes(settings), [_make_batch(TREES, tokens)])
    lengths = [len(row) for row in tokens["advantages"]]
    factors = {
        "token-mean": [1 / sum(lengths)] * 8,
        "seq-mean-token-mean": [1 / n / 8 for n in lengths],
        "seq-mean-token-sum-norm": [1 / 160] * 8,
    }
    weights = [row * factors[mode][i] for i, row in enumerate(tokens["advantages"])]
    assert (
        relative_error(
            collect_gradients(model), _compute_weighted_gradient(build_tiny_models(("policy",)), TREES, weights)
        )
        < 1e-5
    )


def test_zero_std_and_truncated_responses_are_dropped_on_request() -> None:
    settings = grpo.Settings(num_samples=2, drop_responses=("zero_std", "truncated"))
    finished = torch.tensor([True, False, True, True, True, True, False, False])
    estimate = _estimate(grpo, _make_experience(build_tiny_models(("policy",)), TREES, finished=finished), settings)
    assert estimate.keep.tolist() == [True, False, True, True, False, False, False, False]
    assert estimate.metrics == {"rollout/alike": 0.25, "rollout/dropped": 0.625}


def test_reinforce_whitens_the_discounted_returns() -> None:
    settings = reinforce.Settings(kl_coef=0.1, gamma=0.5)
    experience = _make_experience(build_tiny_models(("policy", "reference"), lora=True), SINGLE[:2])
    policy, reference = (experience.tokens[f"{name}_logprobs"] for name in ("behaviour", "reference"))
    expected: list[float] = []
    for score, ours, theirs in zip(SCORES, policy, reference, strict=False):
        rewards = [-0.1 * float(a - b) for a, b in zip(ours, theirs, strict=True)]
        rewards[-1] += score
        expected += [sum(0.5 ** (k - t) * rewards[k] for k in range(t, len(rewards))) for t in range(len(rewards))]
    flat = torch.tensor(expected)
    flat = (flat - flat.mean()) / flat.std(correction=0)
    actual = torch.cat(list(_estimate(reinforce, experience, settings).tokens["advantages"]))
    torch.testing.assert_close(actual, flat, atol=1e-5, rtol=1e-5)


def test_the_reinforce_group_baseline_subtracts_the_mean_of_the_prompt() -> None:
    settings = reinforce.Settings(num_samples=2, kl_coef=0.0, group_baseline=True)
    experience = _make_experience(build_tiny_models(("policy",)), TREES[:2])
    advantages = _estimate(reinforce, experience, settings).tokens["advantages"]
    firsts = [float(row[0]) for row in advantages]
    assert firsts[0] > 0 > firsts[1] and firsts[2] > 0 > firsts[3]
    assert float(torch.cat(list(advantages)).mean()) == pytest.approx(0, abs=1e-6)


# --- the KL as a loss ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("estimator", "moved"), [("k2", 0.0), ("k3", 0.0), ("k3", 0.3)])
def test_the_kl_as_a_loss_has_the_gradient_of_the_kl(estimator: Any, moved: float) -> None:
    """The expected gradient of the loss under the behaviour policy equals the gradient of KL(policy || reference).

    The expectation is enumerated over one token. ``moved`` is the distance between the policy and the behaviour policy;
    k2 is exact when it is zero.
    """
    from fairlead.algorithms.shared.online.policy_loss import kl_term
    from fairlead.types import Outputs

    generator = torch.Generator().manual_seed(0)
    logits, old, reference = (torch.randn(6, generator=generator, dtype=torch.float64) for _ in range(3))
    behaviour = (logits + moved * old).log_softmax(0)
    logits.requires_grad_(True)
    settings = grpo.Settings(use_kl_loss=True, kl_estimator=estimator, kl_coef=1.0)
    total = torch.zeros(())
    for token in range(6):
        spot = lambda values, at=token: values[at][None, None]  # noqa: E731
        batch: Any = type("Batch", (), {})()
        batch.loss_mask = torch.ones(1, 1, dtype=torch.bool)
        batch.behaviour_logprobs, batch.reference_logprobs = spot(behaviour), spot(reference.log_softmax(0))
        loss, _ = kl_term(
            Outputs(logprobs=spot(logits.log_softmax(0))), batch, settings=settings, reduce=lambda v, _: v.sum()
        )
        total = total + behaviour[token].exp() * loss
    actual = torch.autograd.grad(total, logits)[0]
    kl = (logits.softmax(0) * (logits.log_softmax(0) - reference.log_softmax(0))).sum()
    torch.testing.assert_close(actual, torch.autograd.grad(kl, logits)[0])


def test_a_kl_estimator_that_does_not_suit_the_reward_or_loss_is_rejected() -> None:
    with pytest.raises(
        ValueError, match=r"kl_estimator=k3 cannot be used in the reward; choose one of k1, abs, k2, full"
    ):
        ppo.Settings(kl_estimator="k3")
    with pytest.raises(ValueError, match=r"kl_estimator=k1 cannot be used in the loss; choose one of k2, k3"):
        grpo.Settings(kl_estimator="k1", kl_coef=0.1)


# --- invariance to micro-batch splits --------------------------------------------------------------------------------


@pytest.mark.sample("fairlead.algorithms.grpo-settings1-True-2")
@pytest.mark.parametrize("parts", [2, 4])
@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize(
    ("module", "settings"),
    [
        (ppo, ppo.Settings(value_coef=0.5, entropy_coef=0.1)),
        (grpo, grpo.Settings(num_samples=2, kl_coef=0.2)),
        (grpo, grpo.Settings(num_samples=2, importance_sampling_level="sequence", loss_agg_mode="token-mean")),
        (rloo, rloo.Settings(num_samples=2, loss_agg_mode="seq-mean-token-sum-norm")),
    ],
)
def test_the_gradient_is_the_same_however_the_minibatch_is_split(
    module: Any, settings: Any, parts: int, packed: bool
) -> None:
    def run(groups: list[list[int]], packed: bool) -> dict[str, torch.Tensor]:
        model = build_tiny_models(ROLES, dtype=torch.float64, architecture="opt")
        tokens = _estimate(module, _make_experience(model, TREES), settings).tokens
        randomize_weights(model, 0.05)
        batches = [
            _make_batch([TREES[i] for i in g], tokens, packed=packed, responses=[2 * i + j for i in g for j in (0, 1)])
            for g in groups
        ]
        backward(model, module.ALGORITHM.passes(settings), batches)
        return collect_gradients(model)

    split = [list(range(4))[i::parts] for i in range(parts)]
    assert relative_error(run(split, packed), run([[0, 1, 2, 3]], True)) < 1e-12


@pytest.mark.parametrize("own_adapter", [False, True])
def test_an_update_needs_one_forward_pass_per_trunk(own_adapter: bool) -> None:
    settings = ppo.Settings(value=ValueSettings(backbone="adapter" if own_adapter else "policy"))
    model = build_tiny_models(ROLES, lora=True, value_trunk="adapter" if own_adapter else "shared")
    batch = _make_batch(SINGLE, _estimate(ppo, _make_experience(model, SINGLE), settings).tokens)
    forwards: list[int] = []
    hook = model.causal.get_decoder().register_forward_hook(lambda *_: forwards.append(1))
    backward(model, ppo.passes(settings), [batch])
    hook.remove()
    assert len(forwards) == (2 if own_adapter else 1)


def test_ppo_ptx_adds_the_gradient_of_the_mean_pretraining_loss() -> None:
    """The gradient is that of the minibatch, plus `coef` times that of the mean per-token loss on the text."""
    settings = ppo.Settings(ptx=MixedSettings(path="unread", coef=0.7))
    model = build_tiny_models(ROLES)
    tokens = _estimate(ppo, _make_experience(model, SINGLE), settings).tokens
    fields = token_fields(TREES[:2], packed=True, pad_id=0)
    count = fields["counts"]["token"]
    fields["counts"] = {"mixed_token": count}
    text = MixedBatch(**fields)
    backward(model, ppo.passes(settings), [_make_batch(SINGLE, tokens), text])
    ppo_only = build_tiny_models(ROLES)
    backward(ppo_only, ppo.passes(ppo.Settings()), [_make_batch(SINGLE, tokens)])
    weights = [torch.full((len(response),), 0.7 / count) for tree in TREES[:2] for response in tree.responses]
    text_grads = _compute_weighted_gradient(build_tiny_models(ROLES), TREES[:2], weights)
    expected = {name: gradient + text_grads.get(name, 0.0) for name, gradient in collect_gradients(ppo_only).items()}
    assert relative_error(collect_gradients(model), expected) < 1e-5


def test_a_token_above_the_ratio_threshold_is_masked_and_counted() -> None:
    settings = ppo.Settings(ratio_threshold=5.0, value_coef=0.0, clip_range=None)
    model = build_tiny_models(ROLES)
    tokens = dict(_estimate(ppo, _make_experience(model, SINGLE), settings).tokens)
    old = [row.clone() for row in tokens["behaviour_logprobs"]]
    old[0][1] -= 4.0  # exp(4) = 55 times as likely as when it was sampled
    tokens["behaviour_logprobs"] = old
    metrics = backward(model, ppo.passes(settings), [_make_batch(SINGLE, tokens)])
    count = sum(len(row) for row in old)
    assert metrics["policy/guarded"] == pytest.approx(1 / count)
    assert metrics["policy/ratio"] == pytest.approx((count - 1 + math.exp(4)) / count, rel=1e-4)
    weights = [row / count for row in tokens["advantages"]]
    weights[0] = weights[0].clone()
    weights[0][1] = 0.0
    expected = _compute_weighted_gradient(build_tiny_models(ROLES), SINGLE, weights)
    assert relative_error(_drop_heads(collect_gradients(model)), _drop_heads(expected)) < 1e-5

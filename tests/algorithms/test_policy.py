"""The policy and value loss terms and their metrics are compared with per-token values computed by hand."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from torch import Tensor

from fairlead.algorithms import grpo, ppo
from fairlead.algorithms.shared.online.policy_loss import PolicySettings, policy_terms
from fairlead.algorithms.shared.online.sampling import loss_inputs
from fairlead.data.batching.pack import rollout_batch
from fairlead.data.rendering.render import Tree
from fairlead.rollout.collect import Experience
from fairlead.types import Mean, Metrics, Outputs, RolloutBatch

TREES = [Tree((5, 6), ((7, 8, 1),)), Tree((5,), ((9, 1),))]
ROWS = {
    "behaviour_logprobs": [[-1.0, -2.0, -0.5], [-1.0, -1.0]],
    "advantages": [[1.0, -2.0, 0.5], [-1.0, 3.0]],
    "weights": [[1.0, 0.5, 2.0], [0.25, 1.0]],
    "values": [[0.5, 1.0, 0.0], [0.0, 2.0]],
    "returns": [[1.0, 1.0, 2.0], [1.0, 0.0]],
}
NEW = torch.tensor([-1.0, -1.8, -0.6, -1.1, -0.7])
OLD = torch.tensor([-1.0, -2.0, -0.5, -1.0, -1.0])


def make_batch(*names: str) -> RolloutBatch:
    """Return a padded batch, so that prompt and padding tokens separate the responses."""
    tokens = {name: [torch.tensor(row) for row in ROWS[name]] for name in names}
    batch: Any = rollout_batch(TREES, tokens, packed=False, pad_id=0)
    return batch


def scatter_values(values: Tensor, batch: RolloutBatch, fill: float = 7.0) -> Tensor:
    """Return a [B, T] tensor with ``values`` at the response tokens and ``fill`` at the prompt and padding tokens."""
    out = torch.full(batch.loss_mask.shape, fill)
    out[batch.loss_mask] = values
    return out


def compute_term(name: str, batch: RolloutBatch, settings: PolicySettings, **outputs: Tensor) -> tuple[Tensor, Metrics]:
    """Return the named loss term summed over tokens, and its metrics."""
    (term,) = (each for each in policy_terms(settings, 8)[0] if each.name == name)
    return term.fn(Outputs(**outputs), batch)


def test_tokens_from_another_engine_are_weighted_by_their_importance_weights() -> None:
    batch = make_batch("behaviour_logprobs", "advantages", "weights")
    loss, _ = compute_term("policy", batch, PolicySettings(clip_range=None), logprobs=scatter_values(NEW, batch))
    advantages, weights = (torch.cat([torch.tensor(row) for row in ROWS[name]]) for name in ("advantages", "weights"))
    assert float(loss) == pytest.approx(-float((weights * (NEW - OLD).exp() * advantages).sum()), rel=1e-6)


def test_an_importance_weight_is_the_capped_ratio_of_trainer_to_sampler_probability() -> None:
    tokens = {
        "behaviour_logprobs": [torch.tensor([-1.0, -2.0, -0.5]), torch.tensor([-1.0, -1.0])],
        "sampled_logprobs": [torch.tensor([-1.5, -1.0, -0.5]), torch.tensor([-3.0, -1.25])],
    }
    experience = Experience(TREES, tokens, torch.zeros(2), torch.ones(2, dtype=torch.bool))
    first, second = loss_inputs(experience, ppo.Settings(engine="vllm", importance_sampling_clip_max=2.0))["weights"]
    torch.testing.assert_close(first, torch.tensor([0.5, -1.0, 0.0]).exp())
    torch.testing.assert_close(second, torch.tensor([2.0, math.exp(0.25)]))
    assert "weights" not in loss_inputs(experience, ppo.Settings())


def test_approx_kl_is_estimated_on_the_samples_of_the_round() -> None:
    """The metric is the k3 estimator r - 1 - log r, where r is the ratio of current to sampling probability."""
    batch = make_batch("behaviour_logprobs", "advantages")
    _, metrics = compute_term("policy", batch, PolicySettings(), logprobs=scatter_values(NEW, batch))
    log_ratio = NEW - OLD
    approx_kl = metrics["policy/approx_kl"]
    assert isinstance(approx_kl, Mean) and float(approx_kl.count) == 5
    assert float(approx_kl.sum) == pytest.approx(float((log_ratio.exp() - 1 - log_ratio).sum()), rel=1e-5)


def test_entropy_is_a_bonus() -> None:
    batch, entropy = make_batch("behaviour_logprobs", "advantages"), torch.tensor([1.0, 2.0, 0.5, 0.25, 3.0])
    loss, _ = compute_term("entropy", batch, PolicySettings(entropy_coef=0.1), entropy=scatter_values(entropy, batch))
    assert float(loss) == pytest.approx(-6.75)
    (weight,) = (each.weight for each in policy_terms(PolicySettings(entropy_coef=0.1), 8)[0] if each.name == "entropy")
    assert weight == 0.1


@pytest.mark.parametrize(
    ("mode", "total"), [("token-mean", -5.0), ("seq-mean-token-mean", -2.0), ("seq-mean-token-sum-norm", -5 / 8)]
)
def test_aggregation_only_includes_response_tokens(mode: Any, total: float) -> None:
    batch = make_batch("behaviour_logprobs", "advantages")
    settings = grpo.Settings(num_samples=2, loss_agg_mode=mode, entropy_coef=1.0)
    zero_filled, nine_filled = (
        compute_term("entropy", batch, settings, entropy=scatter_values(torch.ones(5), batch, fill))[0]
        for fill in (0.0, 9.0)
    )
    assert float(zero_filled) == float(nine_filled) == pytest.approx(total)


def test_the_value_loss_only_includes_response_tokens() -> None:
    """The loss is half the larger of two squared errors: unclipped, and clipped to within 0.2 of the old value."""
    batch = make_batch("behaviour_logprobs", "advantages", "values", "returns")
    values = torch.tensor([0.6, 2.0, 0.1, 1.0, 1.5])
    loss, metrics = ppo.value_term(Outputs(values=scatter_values(values, batch)), batch, settings=ppo.Settings())
    unclipped = [0.4**2, 1.0**2, 1.9**2, 0.0, 1.5**2]
    clipped = [0.4**2, 0.2**2, 1.9**2, 0.8**2, 1.8**2]
    assert float(loss) == pytest.approx(0.5 * sum(map(max, unclipped, clipped)), rel=1e-6)
    error = metrics["values/error"]
    assert isinstance(error, Mean) and float(error.sum) == pytest.approx(sum(unclipped), rel=1e-6)


def test_cispo_weights_each_log_probability_by_its_clipped_ratio() -> None:
    """MiniMax-M1, equations 4 and 5. The ratios are 1, 1.22, 0.90, 0.90 and 1.35."""
    batch = make_batch("behaviour_logprobs", "advantages")
    settings = PolicySettings(policy_loss="cispo", clip_range=0.05, clip_range_high=0.3)
    new = NEW.clone().requires_grad_()
    loss, metrics = compute_term("policy", batch, settings, logprobs=scatter_values(new, batch))
    loss.backward()

    weights = torch.tensor([1.0, math.exp(0.2), 0.95, 0.95, 1.3])
    advantages = torch.tensor([1.0, -2.0, 0.5, -1.0, 3.0])
    torch.testing.assert_close(loss, -(weights * advantages * NEW).sum())
    torch.testing.assert_close(new.grad, -weights * advantages)
    assert metrics["policy/clip_fraction"] == Mean(3, 5)


def test_cispo_refuses_a_dual_clip() -> None:
    with pytest.raises(ValueError, match="dual_clip has no effect with policy_loss=cispo"):
        PolicySettings(policy_loss="cispo", dual_clip=3)

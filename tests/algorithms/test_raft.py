"""RAFT selects the expected responses and trains on them in the same way as SFT."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import torch
from tests.tiny import build_tiny_models, collect_gradients, relative_error

from fairlead.algorithms import raft, sft
from fairlead.algorithms.settings.online import AdaptiveKL
from fairlead.algorithms.shared.online.reward_shaping import Shaper
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import TrainingError
from fairlead.rollout.collect import Experience
from fairlead.training.gradient import backward

NAN = float("nan")


def _make_experience(scores: list[list[float]], **changes: Any) -> Experience:
    """Return an experience with one prompt per row and a two-token response for each score."""
    flat = torch.tensor([score for row in scores for score in row])
    trees = [Tree((5, 6), tuple((7 + k, 1) for k in range(len(row)))) for row in scores]
    return replace(Experience(trees, {}, flat, torch.ones(len(flat), dtype=torch.bool)), **changes)


def _select(experience: Experience, **settings: Any) -> list[bool]:
    config = raft.Settings(num_samples=experience.num_samples, **settings)
    keep = raft.estimate(experience, Shaper(config)(experience), settings=config).keep
    assert keep is not None
    return keep.tolist()


def test_local_keeps_the_best_response_per_prompt_and_the_first_on_a_tie() -> None:
    experience = _make_experience([[0.1, 0.9, 0.3], [2.0, 2.0, -1.0]])
    assert _select(experience) == [False, True, False, True, False, False]
    assert _select(experience, keep=2) == [False, True, True, True, True, False]


def test_top_keeps_a_fraction_of_the_round() -> None:
    experience = _make_experience([[0.1, 0.9, 0.3], [2.0, 1.5, -1.0]])
    assert _select(experience, collect="top") == [False, False, False, True, True, False]
    assert _select(experience, collect="top", share=0.5) == [False, True, False, True, True, False]


def test_a_constant_added_to_the_reward_changes_nothing() -> None:
    scores = torch.randn(20, 8, generator=torch.Generator().manual_seed(0)).tolist()
    shifted = [[score - 14.4 for score in row] for row in scores]
    for settings in ({}, {"collect": "top"}, {"keep": 3}):
        assert _select(_make_experience(scores), **settings) == _select(_make_experience(shifted), **settings)


def test_responses_are_ranked_by_the_score_minus_the_kl_penalty() -> None:
    policy = [torch.tensor([-1.0, -1.0]), torch.tensor([-1.0, -1.0])]
    tokens = {
        "behaviour_logprobs": policy,
        "sampled_logprobs": policy,
        "reference_logprobs": [torch.tensor([-4.0, -2.0]), torch.tensor([-1.0, -1.5])],
        "entropy": policy,
    }
    experience = _make_experience([[1.0, 0.7]], tokens=tokens)  # KL 4 and 0.5
    assert _select(experience, kl_coef=0.05) == [True, False]  # 0.8 against 0.675
    assert _select(experience, kl_coef=0.1) == [False, True]  # 0.6 against 0.65


def test_discarded_responses_are_never_kept_and_prompts_without_responses_are_counted() -> None:
    experience = _make_experience([[NAN, 0.2, 0.1], [NAN, NAN, NAN], [0.4, NAN, 0.5]])
    assert _select(experience, max_empty=0.4) == [False, True, False, False, False, False, False, False, True]
    config = raft.Settings(num_samples=3)
    metrics = raft.estimate(experience, Shaper(config)(experience), settings=config).metrics
    assert metrics["raft/prompts_without"] == pytest.approx(1 / 3)
    assert metrics["raft/selected_scores"] == pytest.approx(0.35)
    assert metrics["raft/first_scores"] == pytest.approx(0.4)


def test_too_many_prompts_without_responses_raise_an_error_with_the_reasons() -> None:
    experience = _make_experience([[NAN, NAN], [NAN, NAN], [0.4, NAN]], measured={"discarded/empty": 0.5})
    with pytest.raises(TrainingError, match=r"to 67% of the round's prompts were discarded: .*empty.*50%"):
        _select(experience)


def test_kept_responses_follow_the_best_of_k_distribution() -> None:
    """The best of K samples is outcome i with probability F(i)^K - F(i - 1)^K, where F is the CDF in reward order."""
    probs, number, prompts = torch.tensor([0.4, 0.3, 0.15, 0.1, 0.05], dtype=torch.float64), 4, 6000
    rewards = torch.tensor([0.3, -1.0, 2.0, 0.9, 1.1], dtype=torch.float64)
    samples = torch.multinomial(
        probs.expand(prompts, 5), number, replacement=True, generator=torch.Generator().manual_seed(1)
    )
    keep = torch.tensor(_select(_make_experience(rewards[samples].tolist()))).view(prompts, number)
    counts = torch.bincount(samples[keep], minlength=5).double()
    order = rewards.argsort()
    cdf = probs[order].cumsum(0) ** number
    expected = torch.empty(5, dtype=torch.float64)
    expected[order] = torch.diff(cdf, prepend=torch.zeros(1, dtype=torch.float64)) * prompts
    assert float(counts.sum()) == prompts
    assert float(((counts - expected) ** 2 / expected).sum()) < 18.5  # p = 0.001 for chi-square with 4 d.o.f.


def test_the_best_of_k_gains_no_more_than_the_bound() -> None:
    """For rewards bounded by B, E max_K r <= E r + sqrt(B^2 / 2 log K) (RAFT paper, section 3)."""
    scores = torch.rand(4000, 16, generator=torch.Generator().manual_seed(0)) ** 3
    for number in (2, 4, 16):
        part = scores[:, :number]
        keep = torch.tensor(_select(_make_experience(part.tolist()))).view(part.shape)
        gain = float(part[keep].mean() - part.mean())
        assert 0.1 < gain <= (0.5 * torch.tensor(float(number)).log()).sqrt()


def test_one_sample_per_prompt_equals_sft_on_the_samples() -> None:
    experience = _make_experience([[0.1], [0.9], [-3.0]])
    trees = [Tree(tree.prompt, (tree.responses[0] + (9, 8),)) for tree in experience.trees]
    assert _select(experience) == [True, True, True]
    raft_model, sft_model = build_tiny_models(("policy",)), build_tiny_models(("policy",))
    batch = raft.collate(trees, {}, packed=True, pad_id=0)
    backward(raft_model, raft.passes(raft.Settings()), [batch])
    backward(sft_model, sft.passes(sft.Settings()), [token_batch(trees, packed=True, pad_id=0)])
    assert relative_error(collect_gradients(raft_model), collect_gradients(sft_model)) < 1e-6


@pytest.mark.parametrize(
    ("kwargs", "message"),
    [
        ({"collect": "top", "keep": 2}, "keep"),
        ({"share": 0.5}, "share"),
        ({"keep": 9}, "keep=9 is more than num_samples=8"),
        ({"num_samples": 0}, "num_samples"),
        ({"discard": ["emptyy"]}, "emptyy"),
        ({"adaptive_kl": {}}, "kl_coef, which must start above 0"),
    ],
)
def test_incompatible_settings_are_rejected(kwargs: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        raft.Settings(**kwargs)
    assert raft.Settings(adaptive_kl=AdaptiveKL(), kl_coef=0.1).adaptive_kl == AdaptiveKL()

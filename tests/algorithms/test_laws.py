"""Properties that hold for any data: the loss and gradient of each algorithm at known points."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import pytest
import torch
from tests.tiny import (
    TREES,
    build_tiny_base,
    build_tiny_models,
    collect_gradients,
    randomize_weights,
    relative_error,
    separate_responses,
)

from fairlead.algorithms import bco, dpo, pretrain, reward, sft
from fairlead.algorithms.shared.likelihood import nll
from fairlead.algorithms.shared.offline.reference import measure
from fairlead.algorithms.shared.offline.responses import pair_metrics
from fairlead.data.batching.pack import labelled_batch, preference_batch, scatter_to_mask, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.ops.returns import gae
from fairlead.rollout.measure import measure_tokens
from fairlead.training.gradient import backward, total_counts
from fairlead.types import Mean, Outputs, Pass, Ranks, Term

PAIRS = [
    Tree((5, 6, 7), ((8, 9, 1), (8, 4, 5, 6, 1))),
    Tree(tuple(range(3, 14)), ((20, 21, 22, 1), tuple(range(30, 41)))),
    Tree((9, 9), ((4, 1), (7, 7, 7, 1))),
    Tree((10, 11, 12, 13), ((14, 15, 1), (16, 1))),
]


def _make_pair_batch(trees, reference, *, packed: bool):
    return preference_batch(trees, packed=packed, pad_id=0, reference_logprobs=reference)


def _compute_reference_logprobs(model, trees) -> list[list[torch.Tensor]]:
    return list(measure(model, iter([_make_pair_batch(trees, None, packed=True)]), trees))


def test_dpo_starts_at_log_two_with_no_reward() -> None:
    model = build_tiny_models(("policy", "reference"))
    reference = [row for rows in _compute_reference_logprobs(model, PAIRS) for row in rows]
    metrics = backward(model, dpo.passes(dpo.Settings()), [_make_pair_batch(PAIRS, reference, packed=True)])
    assert metrics["loss"] == pytest.approx(math.log(2), abs=1e-6)
    assert metrics["rewards/margins"] == pytest.approx(0, abs=1e-5)


def test_the_reward_loss_is_log_two_when_both_responses_are_identical() -> None:
    model = build_tiny_models(("reward",))
    batch = _make_pair_batch([Tree((5, 6), ((7, 1), (7, 1)))], None, packed=True)
    metrics = backward(model, reward.passes(reward.Settings()), [batch])
    assert metrics["loss"] == pytest.approx(math.log(2), abs=1e-6)
    assert metrics["rewards/margins"] == pytest.approx(0, abs=1e-6)


def test_tied_scores_count_as_half_correct() -> None:
    model = build_tiny_models(("reward",))
    torch.nn.init.zeros_(model.heads["reward"].get_parameter("linear.weight"))
    metrics = backward(model, reward.passes(reward.Settings()), [_make_pair_batch(PAIRS, None, packed=True)])
    assert metrics["rewards/accuracies"] == 0.5


def test_tied_rewards_count_as_half_correct() -> None:
    batch = _make_pair_batch(PAIRS, None, packed=True)
    zeros = Outputs(logprobs=torch.zeros(batch.loss_mask.shape))
    rewards = torch.zeros(8)
    rewards[batch.chosen[0]], rewards[batch.rejected[1]] = 1.0, 1.0  # One correct, one wrong and two ties.
    accuracy = pair_metrics(zeros, batch, rewards)["rewards/accuracies"]
    assert isinstance(accuracy, Mean) and accuracy.value == 0.5
    rewards[batch.rejected[1]] = 0.0
    accuracy = pair_metrics(zeros, batch, rewards)["rewards/accuracies"]
    assert isinstance(accuracy, Mean) and accuracy.value == 0.625


def test_odpo_pushes_a_pair_apart_by_its_margin() -> None:
    """At the reference, the loss of a pair is -log sigmoid(-coef * margin), which exceeds log 2 (Amini et al. 2024)."""
    model, margins = build_tiny_models(("policy", "reference")), [0.5, 2.0, 0.0, 1.0]
    reference = [row for rows in _compute_reference_logprobs(model, PAIRS) for row in rows]
    batch = preference_batch(PAIRS, packed=True, pad_id=0, reference_logprobs=reference, margins=margins)
    metrics = backward(model, dpo.passes(dpo.Settings(margin_coef=0.7)), [batch])
    expected = sum(math.log1p(math.exp(0.7 * margin)) for margin in margins) / 4
    assert metrics["loss"] == pytest.approx(expected, abs=1e-5)


def test_rdpo_offsets_the_margin_by_the_length_difference() -> None:
    """At the reference, the loss of a pair is -log sigmoid(coef * (chosen length - rejected length)).

    See Park et al. 2024, equation 9. Pairs of equal length are unaffected.
    """
    model, trees = build_tiny_models(("policy", "reference")), PAIRS
    reference = [row for rows in _compute_reference_logprobs(model, trees) for row in rows]
    metrics = backward(
        model, dpo.passes(dpo.Settings(length_penalty=0.3)), [_make_pair_batch(trees, reference, packed=True)]
    )
    length_gaps = [len(tree.responses[0]) - len(tree.responses[1]) for tree in trees]
    assert metrics["loss"] == pytest.approx(sum(math.log1p(math.exp(-0.3 * n)) for n in length_gaps) / 4, abs=1e-5)


def test_the_rewards_of_a_pair_are_beta_times_its_log_ratios() -> None:
    model = build_tiny_models(("policy", "reference"), dtype=torch.float64)
    ref_logprobs = _compute_reference_logprobs(model, PAIRS)
    randomize_weights(model, 0.3)
    logprobs = measure_tokens(model, PAIRS, temperature=1.0, budget=4096)["behaviour_logprobs"]
    sums = [float(row.sum()) for row in logprobs]
    chosen, rejected = sums[::2], sums[1::2]
    ref_chosen, ref_rejected = ([float(rows[side].sum()) for rows in ref_logprobs] for side in (0, 1))
    batch = _make_pair_batch(PAIRS, [row for rows in ref_logprobs for row in rows], packed=True)
    metrics = backward(model, dpo.passes(dpo.Settings(beta=0.2)), [batch])
    for name, after, before in (("chosen", chosen, ref_chosen), ("rejected", rejected, ref_rejected)):
        expected = sum(0.2 * (a - b) for a, b in zip(after, before, strict=True)) / 4
        assert metrics[f"rewards/{name}"] == pytest.approx(expected, rel=1e-5)
        assert metrics[f"logps/{name}"] == pytest.approx(sum(after) / 4, rel=1e-6)
    assert metrics["rewards/margins"] == pytest.approx(metrics["rewards/chosen"] - metrics["rewards/rejected"])


def test_the_bco_reward_shift_is_the_mean_of_the_two_class_means() -> None:
    """With three good responses and one bad one, the overall mean would favour the good ones (Jung et al. 2024)."""
    trees = [Tree(tree.prompt, tree.responses[:1]) for tree in PAIRS]
    labels, log_ratios = [True, True, True, False], [3.0, 1.0, 2.0, -2.0]
    reference = [torch.zeros(len(tree.responses[0])) for tree in trees]
    batch = labelled_batch(trees, labels, packed=True, pad_id=0, reference_logprobs=reference)

    def call(batch: Any, _: frozenset[str]) -> Any:
        rows = [torch.full((len(row),), value / len(row)) for row, value in zip(reference, log_ratios, strict=True)]
        return Outputs(logprobs=scatter_to_mask(rows, batch.loss_mask))

    settings = bco.Settings(beta=1.0)
    forward: Any = call
    (prepared,) = bco.prepare(forward, [batch], Ranks(), settings=settings)
    assert float(prepared.statistics["shift"]) == pytest.approx((2.0 + -2.0) / 2)


def test_passes_declare_whether_all_tokens_have_the_same_weight() -> None:
    assert [each.same_weight_per_token for each in pretrain.passes(pretrain.Settings())] == [True]
    assert [each.same_weight_per_token for each in sft.passes(sft.Settings())] == [True]
    assert [each.same_weight_per_token for each in sft.passes(sft.Settings(loss="dft"))] == [False]


def test_perplexity_is_the_exponential_of_the_loss_and_does_not_overflow() -> None:
    assert pretrain.with_perplexity({"eval/loss": 2.0}) == {"eval/loss": 2.0, "eval/perplexity": math.exp(2.0)}
    assert math.isfinite(pretrain.with_perplexity({"eval/loss": 1e4})["eval/perplexity"])


def test_the_sft_loss_matches_transformers_on_the_same_rows() -> None:
    model = build_tiny_models(("policy",))
    batch = token_batch(separate_responses(TREES), packed=True, pad_id=0)
    actual = backward(model, sft.passes(sft.Settings()), [batch])["loss"]
    hf_model, total, count = build_tiny_base().model, 0.0, 0
    hf_model.set_attn_implementation("eager")
    for tree in separate_responses(TREES):
        ids = torch.tensor([[*tree.prompt, *tree.responses[0]]])
        labels = ids.clone()
        labels[0, : len(tree.prompt)] = -100
        counted = int((labels[0, 1:] != -100).sum())
        with torch.no_grad():
            total += float(hf_model(ids, labels=labels).loss) * counted
        count += counted
    assert actual == pytest.approx(total / count, abs=1e-5)


def test_the_kl_is_zero_when_the_reference_equals_the_policy() -> None:
    model = build_tiny_models(("policy", "reference", "value"))
    tokens = measure_tokens(model, separate_responses(TREES), temperature=0.7, budget=64)
    for policy, reference in zip(tokens["behaviour_logprobs"], tokens["reference_logprobs"], strict=True):
        torch.testing.assert_close(policy, reference, atol=1e-6, rtol=0)


def test_gae_with_lambda_one_is_returns_minus_values() -> None:
    generator = torch.Generator().manual_seed(0)
    rewards, values = (torch.randn(3, 6, generator=generator, dtype=torch.float64) for _ in range(2))
    lengths = torch.tensor([6, 1, 4])
    mask = torch.arange(6)[None] < lengths[:, None]
    advantages, _ = gae(rewards, values, lengths, gamma=0.9, gae_lambda=1.0)
    for s, length in enumerate(lengths.tolist()):
        for t in range(length):
            discounted = sum(0.9 ** (k - t) * float(rewards[s, k]) for k in range(t, length))
            assert float(advantages[s, t]) == pytest.approx(discounted - float(values[s, t]), abs=1e-12)
    assert float(advantages[~mask].abs().sum()) == 0


def _split_round_robin(items, parts: int):
    return [items[i::parts] for i in range(parts)]


@pytest.mark.sample("True-2")
@pytest.mark.parametrize("parts", [1, 2, 4])
@pytest.mark.parametrize("packed", [True, False])
def test_terms_with_different_units_have_the_same_gradient_for_any_micro_batch_split(parts: int, packed: bool) -> None:
    def run(groups, packed: bool):
        model = build_tiny_models(("policy", "reference"), dtype=torch.float64, architecture="opt")
        reference = _compute_reference_logprobs(model, PAIRS)
        randomize_weights(model, 0.05)
        batches = [
            _make_pair_batch([PAIRS[i] for i in g], [row for i in g for row in reference[i]], packed=packed)
            for g in groups
        ]
        metrics = backward(model, dpo.passes(dpo.Settings(loss={"sigmoid": 1, "sft": 0.7})), batches)
        return collect_gradients(model), metrics

    expected, whole = run([[0, 1, 2, 3]], True)
    actual, split = run(_split_round_robin([0, 1, 2, 3], parts), packed)
    assert relative_error(actual, expected) < 1e-12
    assert split == pytest.approx(whole, abs=1e-12)


def test_each_term_is_divided_by_the_global_count_of_its_own_unit() -> None:
    model = build_tiny_models(("policy",))
    batches = [_make_pair_batch(PAIRS[:1], None, packed=True), _make_pair_batch(PAIRS[1:], None, packed=True)]
    assert total_counts(batches) == {"token": 34.0, "sequence": 8.0, "pair": 4.0, "chosen_token": 12.0}
    terms = (Term("a", "token", nll), Term("b", "sequence", partial(nll), 2.0))
    metrics = backward(model, (Pass("policy", terms, frozenset({"logprobs"})),), batches)
    total = metrics["loss/a"] * 34
    assert metrics["loss"] == pytest.approx(total / 34 + 2 * total / 8, rel=1e-6)


def test_the_binary_reward_loss_is_the_logistic_loss_of_the_labels() -> None:
    """The expected value is PyTorch's binary cross-entropy on the scores of the same responses."""
    model = build_tiny_models(("reward",))
    trees = [Tree(pair.prompt, pair.responses[:1]) for pair in PAIRS]
    labels = [True, False, False, True]
    batch = labelled_batch(trees, labels, packed=True, pad_id=0)
    with model.use("reward"), torch.no_grad():
        scores = model(batch, frozenset({"scores"})).scores
    expected = torch.nn.functional.binary_cross_entropy_with_logits(scores, torch.tensor(labels).float())
    metrics = backward(model, reward.passes(reward.Settings(loss="binary")), [batch])
    assert metrics["loss"] == pytest.approx(float(expected), abs=1e-6)
    assert metrics["rewards/accuracies"] == float(((scores > 0) == torch.tensor(labels)).float().mean())
    assert metrics["rewards/rejected"] == pytest.approx(float(scores[[1, 2]].mean()), abs=1e-6)


@pytest.mark.parametrize(
    "other",
    [
        {"rankings": True},
        {"ensemble_size": 2},
        {"margin_coef": 1.0},
        {"center_rewards_coefficient": 0.1},
        {"attributes": ("a",)},
    ],
)
def test_the_binary_loss_rejects_settings_that_do_not_apply(other: dict) -> None:
    with pytest.raises(ValueError, match=r"binary|labels"):
        reward.Settings(loss="binary", **other)

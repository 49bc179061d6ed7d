"""Tests of the reward model metrics against hand computations, and of the files that an evaluation writes."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy.stats import spearmanr
from tests.evaluation.conftest import PAIRS, TINY, Runs, settings

from fairlead.apps.pipeline import run_pipeline
from fairlead.errors import ConfigError
from fairlead.evaluation import evaluate
from fairlead.evaluation.reward_quality import (
    ScoredPairs,
    assign_confidence_bins,
    brier,
    calibration_error,
    clustered_spearman,
    compute_dense_ranks,
    confidences,
    measure,
    quantile_bins,
    rank_correlation,
    score_histogram,
    score_pairs,
    simulate_calibration_error,
    spearman,
)
from fairlead.models.heads import RewardHeads
from fairlead.results.diagnostics.statistics import Numbers, correctness
from fairlead.rollout.rewards.heads import Heads
from fairlead.run.train import train
from fairlead.types import Preference

LN3 = math.log(3)
"""The sigmoid of ln 3 is 3/4."""


def scipy_spearman(a: Any, b: Any) -> float:
    result: Any = spearmanr(a, b)
    return float(result.statistic)


def make_scored_pairs(
    rows: Sequence[tuple[str, str, str, float, float]], margins: Sequence[float | None] = ()
) -> ScoredPairs:
    """Return pairs from one source. Each row is (prompt, chosen, rejected, chosen score, rejected score)."""
    all_margins = margins or [None] * len(rows)
    pairs = [Preference(p, c, r, margin) for (p, c, r, _, _), margin in zip(rows, all_margins, strict=True)]
    chosen, rejected = (np.array([row[side] for row in rows], float) for side in (3, 4))
    return ScoredPairs(pairs, ["x"] * len(rows), chosen, rejected, 0)


# --- calibration ---------------------------------------------------------------------------------------------------


def test_confidence_is_the_sigmoid_of_the_margin_whichever_side_is_preferred():
    assert confidences([LN3, -LN3, 0.0, 1e4]) == pytest.approx([0.75, 0.75, 0.5, 1.0])


def test_brier_is_the_squared_error_of_the_probability_that_chosen_is_better():
    # The sigmoids are 3/4, 1/4, 1/2 and 0.
    assert brier([LN3, -LN3, 0.0, -1e4]) == pytest.approx([1 / 16, 9 / 16, 1 / 4, 1.0])


def test_a_bin_edge_belongs_to_the_upper_bin_and_confidence_one_to_the_last():
    assert assign_confidence_bins([0.5, 0.549, 0.55, 0.6, 0.95, 1.0], 10).tolist() == [0, 0, 1, 2, 9, 9]


def compute_ece(confidence: Numbers, correct: Numbers, **options: Any) -> float:
    prompts = range(len(correct))
    return calibration_error(np.array(confidence), np.array(correct), prompts, seed=0, **options).mean


def test_the_calibration_error_matches_a_hand_computation():
    # At confidence 0.72, three of four are correct (gap 0.03). At 0.92, one of two is correct (gap 0.42). The error is
    # (4 x 0.03 + 2 x 0.42) / 6.
    confidence, correct = [0.72] * 4 + [0.92] * 2, [1.0, 1.0, 1.0, 0.0, 1.0, 0.0]
    assert compute_ece(confidence, correct) == pytest.approx(0.16)
    # With a single bin, the mean confidence is 4.72 / 6 and the accuracy is 4 / 6.
    assert compute_ece(confidence, correct, bins=1) == pytest.approx(0.12)


def test_bins_that_err_in_opposite_directions_do_not_cancel_each_other():
    assert compute_ece([0.6, 0.6, 0.9, 0.9], [1.0, 1.0, 1.0, 0.0]) == pytest.approx(0.4)


def test_the_folded_error_equals_the_error_of_both_pair_orders_in_twice_as_many_bins():
    rng = np.random.default_rng(3)
    margins = rng.normal(0.5, 1.5, size=500)
    # Each pair appears as (p, correct) and, swapped, as (1 - p, 1 - correct), in 20 bins over [0, 1].
    p = 1 / (1 + np.exp(-margins))
    probability, outcome = np.concatenate([p, 1 - p]), np.repeat([1.0, 0.0], len(p))
    bin_ids = np.minimum((probability * 20).astype(int), 19)
    gaps = [abs((probability - outcome)[bin_ids == bin_id].sum()) for bin_id in range(20)]
    assert compute_ece(confidences(margins), correctness(margins)) == pytest.approx(sum(gaps) / 1000)


def simulate_pairs(n: int, scale: float, seed: int) -> tuple[Any, Any]:
    """Return the confidences of ``n`` pairs, and whether each is correct, with probability sigmoid(scale x margin)."""
    rng = np.random.default_rng(seed)
    margins = np.abs(rng.normal(0, 2, size=n))
    return confidences(margins), (rng.random(n) < confidences(scale * margins)).astype(float)


def integrate_true_error() -> float:
    """Return the true calibration error for margins from |N(0, 2)| that are twice as large as they should be.

    It is the sum over ten bins of |integral of (confidence - sigmoid(margin / 2))|.
    """
    margin = np.linspace(0, 30, 600_001)
    density = 2 * np.exp(-(margin**2) / 8) / math.sqrt(8 * math.pi)
    gap = (1 / (1 + np.exp(-margin)) - 1 / (1 + np.exp(-margin / 2))) * density * (margin[1] - margin[0])
    edges = [math.log(p / (1 - p)) for p in np.arange(0.55, 0.99, 0.05)]
    return sum(abs(part.sum()) for part in np.split(gap, np.searchsorted(margin, edges)))


def test_the_calibration_error_interval_is_corrected_for_sampling_bias():
    # The true error of a calibrated model is 0, which a percentile bootstrap interval would never include.
    calibrated = [calibration_error(*simulate_pairs(1000, 1.0, seed), range(1000), seed=0) for seed in range(12)]
    assert sum(e.low == 0.0 for e in calibrated) >= 6
    assert all(e.low is not None and e.high is not None and e.low <= e.mean <= e.high for e in calibrated)
    # The margins are twice too large, so the true error is 0.1031.
    truth = integrate_true_error()
    overconfident = [calibration_error(*simulate_pairs(1000, 0.5, seed), range(1000), seed=0) for seed in range(12)]
    assert sum(e.low is not None and e.high is not None and e.low <= truth <= e.high for e in overconfident) >= 9


def test_pairs_of_one_prompt_are_resampled_together():
    confidence, correct = simulate_pairs(100, 0.5, 0)
    alone = calibration_error(confidence, correct, range(100), seed=0)
    # Repeating each pair four times within its prompt adds no information.
    together = calibration_error(np.repeat(confidence, 4), np.repeat(correct, 4), [i // 4 for i in range(400)], seed=0)
    assert (together.mean, together.low, together.high) == pytest.approx((alone.mean, alone.low, alone.high))
    assert (alone.n, together.n) == (100, 400)
    assert calibration_error(confidence, correct, ["p"] * 100, seed=0).low is None


def test_the_simulated_error_of_a_calibrated_model_matches_a_hand_computation():
    # A pair with confidence c has error 1 - c with probability c, and error c otherwise: 2 c (1 - c) = 0.375.
    assert simulate_calibration_error(np.array([0.75]), seed=0, draws=20000) == pytest.approx(0.375, abs=0.01)
    # A calibrated prediction with confidence 1 is always correct.
    assert simulate_calibration_error(np.array([1.0, 1.0]), seed=0) == 0.0


# --- length --------------------------------------------------------------------------------------------------------


def test_the_spearman_correlation_matches_a_hand_computation():
    # 1 - 6 sum d^2 / (n (n^2 - 1)) with d = -1, 1, -1, 1: 1 - 24 / 60.
    assert spearman([10, 20, 30, 40], [2, 1, 4, 3]) == pytest.approx(0.6)
    assert spearman([1, 2], [5, 3]) == -1.0
    assert math.isnan(spearman([1, 2, 3], [7, 7, 7]))


def test_ties_share_the_mean_of_their_ranks_as_in_scipy():
    rng = np.random.default_rng(0)
    a, b = rng.integers(5, size=60), rng.integers(4, size=60)
    assert spearman(a, b) == pytest.approx(scipy_spearman(a, b))


def test_weights_are_equivalent_to_repeated_items():
    rng = np.random.default_rng(1)
    a, b, counts = rng.integers(6, size=20), rng.normal(size=20), rng.integers(4, size=20)
    expected = scipy_spearman(np.repeat(a, counts), np.repeat(b, counts))
    assert rank_correlation(compute_dense_ranks(a), compute_dense_ranks(b), counts.astype(float)) == pytest.approx(
        expected
    )


def test_the_clustered_correlation_uses_all_items_and_resamples_groups():
    rng = np.random.default_rng(2)
    groups = [(list(rng.normal(size=3)), list(rng.normal(size=3))) for _ in range(30)]
    result = clustered_spearman(groups, seed=0)
    assert result is not None and result.low is not None and result.high is not None
    a, b = ([value for group in groups for value in group[side]] for side in (0, 1))
    assert result.mean == pytest.approx(scipy_spearman(a, b))
    assert result.n == 90
    # The expected width for 90 independent items is 2 x 1.96 / sqrt(89).
    assert result.high - result.low == pytest.approx(0.416, rel=0.3)
    # Duplicating the items within each group adds no information.
    doubled = clustered_spearman([(a * 2, b * 2) for a, b in groups], seed=0)
    assert doubled is not None and (doubled.low, doubled.high) == pytest.approx((result.low, result.high))


def test_an_undefined_correlation_is_none():
    assert clustered_spearman([([1.0, 2.0], [3.0, 3.0])], seed=0) is None
    alone = clustered_spearman([([1.0, 2.0], [3.0, 4.0])], seed=0)
    assert alone is not None and (alone.mean, alone.low, alone.n) == (1.0, None, 2)


# --- bins ----------------------------------------------------------------------------------------------------------


def test_quantile_bins_are_balanced_and_keep_equal_values_together():
    assert [indices.tolist() for indices in quantile_bins([4, 1, 3, 2], 2)] == [[1, 3], [0, 2]]
    grades = [1] * 8 + [2] * 9 + [3] * 6 + [4.5] * 9
    assert [len(indices) for indices in quantile_bins(grades, 4)] == [8, 9, 6, 9]
    assert [len(indices) for indices in quantile_bins([2.0] * 5, 4)] == [5]
    assert quantile_bins([], 4) == []


def test_chosen_and_rejected_histograms_share_their_bin_edges():
    result = score_histogram(np.array([3.0, 4.0, 4.0]), np.array([0.0, 1.0, 2.5]), 2)
    assert result == {"edges": [0.0, 2.0, 4.0], "chosen": [0, 3], "rejected": [2, 1]}


# --- all metrics together --------------------------------------------------------------------------------------------

# The margins are 2, -1, 1, 0, -3 and 1. The rejected response is longer in the second and fifth pairs.
ROWS = [
    ("p", "long one", "short", 2.0, 0.0),
    ("p", "abc", "a longer text", 0.0, 1.0),
    ("q", "four", "same", 2.0, 1.0),
    ("r", "words", "w", 1.0, 1.0),
    ("s", "no", "yes, indeed", -1.0, 2.0),
    ("t", "a b c", "d", 1.0, 0.0),
]


def test_the_metrics_of_six_pairs_match_a_hand_computation():
    metrics, curves = measure(make_scored_pairs(ROWS, [1.0, 1.0, 2.0, 3.0, None, 4.0]), seed=0)
    assert {name: (round(e.mean, 4), e.n) for name, e in metrics.items() if "accuracy" in name} == {
        "accuracy": (round(3.5 / 6, 4), 6),
        "length_accuracy": (round(3.5 / 6, 4), 6),
        "reward/accuracy_longer_chosen": (round(2.5 / 3, 4), 3),
        "reward/accuracy_longer_rejected": (0.0, 2),
    }
    assert metrics["reward/margin"].mean == 0.0
    expected = [(1 - 1 / (1 + math.exp(-margin))) ** 2 for margin in (2, -1, 1, 0, -3, 1)]
    assert metrics["reward/brier"].mean == pytest.approx(sum(expected) / 6)
    # Prompt p has the (length, score) points (8, 2), (5, 0), (3, 0) and (13, 1). Their ranks are 3 2 1 4 and 4 1.5 1.5
    # 3, so the correlation is 3.5 / sqrt(5 x 4.5). It is undefined for q (equal lengths) and r (equal scores), and it
    # is 1 for s and t.
    within = metrics["reward/length_correlation_within"]
    assert (within.mean, within.n) == (pytest.approx((3.5 / math.sqrt(22.5) + 1 + 1) / 3), 3)
    texts = {(p, c): score for p, c, _, score, _ in ROWS} | {(p, r): score for p, _, r, _, score in ROWS}
    overall = scipy_spearman([len(text) for _, text in texts], list(texts.values()))
    assert metrics["reward/length_correlation"].mean == pytest.approx(overall)

    by_length = [(row["from"], row["to"], row["accuracy"]["mean"]) for row in curves["by_length_difference"]]
    assert by_length == [(-10, -10, 0.0), (-9, -9, 0.0), (0, 0, 1.0), (3, 3, 1.0), (4, 4, 0.75)]
    by_margin = [(row["from"], row["to"], row["accuracy"]["mean"]) for row in curves["by_margin"]]
    assert by_margin == [(1, 1, 0.5), (2, 3, 0.75), (4, 4, 1.0)]
    assert curves["by_source"] == []
    assert (curves["pairs"], curves["prompts"]) == (6, 5)


def test_the_reliability_curve_matches_a_hand_computation():
    # The confidences are 0.7311 (margins -1, 1 and 1), 0.8808, 0.5 (the tie) and 0.9526.
    curve = measure(make_scored_pairs(ROWS), seed=0)[1]["calibration"]["curve"]
    points = [
        (row["from"], row["to"], row["confidence"], row["accuracy"]["mean"], row["accuracy"]["n"]) for row in curve
    ]
    expected = [(0.5, 0.55, 0.5, 0.5, 1), (0.7, 0.75, 0.731059, 2 / 3, 3), (0.85, 0.9, 0.880797, 1, 1)]
    assert points == [pytest.approx(row, abs=1e-6) for row in [*expected, (0.95, 1.0, 0.952574, 0, 1)]]


def test_metrics_that_are_undefined_for_the_data_are_omitted():
    metrics, curves = measure(
        make_scored_pairs([("p", "aa", "b", 1.0, 0.0), ("q", "cc", "d", 1.0, 0.0)], [2.0, 2.0]), seed=0
    )
    assert "reward/accuracy_longer_rejected" not in metrics
    assert metrics["reward/accuracy_longer_chosen"].mean == 1.0
    assert (curves["by_margin"], curves["by_source"]) == ([], [])
    flat = measure(make_scored_pairs([("p", "aa", "b", 1.0, 1.0)]), seed=0)[0]
    assert not any("correlation" in name for name in flat)


def test_the_largest_sources_are_listed_and_the_rest_are_grouped():
    names = ["big"] * 30 + [f"s{i:02d}" for i in range(25) for _ in range(2)]
    rows = [(f"p{i}", "aa", "b", float(i % 2), 0.5) for i in range(len(names))]
    scored = make_scored_pairs(rows)
    by_source = measure(ScoredPairs(scored.pairs, names, scored.chosen, scored.rejected, 0), seed=0)[1]["by_source"]
    assert [row["source"] for row in by_source][:2] == ["big", "s00"]
    assert by_source[-1]["source"] == "6 others" and by_source[-1]["accuracy"]["n"] == 12
    assert sum(row["accuracy"]["n"] for row in by_source) == len(names)
    assert by_source[0]["accuracy"]["mean"] == 0.5


class FakeRewardModel:
    """A reward model with one token per letter and a maximum length of three, which scores the last token."""

    max_length, heads = 3, None

    def ids(self, texts: Sequence[tuple[Any, Any]]) -> list[tuple[int, ...]]:
        return [tuple(map(ord, prompt.prompt + text)) for prompt, text in texts]

    def score_ids(self, rows: Sequence[tuple[int, ...]]) -> list[float]:
        return [float(row[-1]) for row in rows]


def test_truncated_pairs_are_counted_once():
    pairs = [Preference("p", "ab", "c"), Preference("p", "abc", "abd"), Preference("q", "d", "efgh")]
    fake: Any = FakeRewardModel()
    scored = score_pairs(fake, pairs, ["x"] * 3)
    assert scored.margins.tolist() == [-1.0, -1.0, ord("d") - ord("h")]
    assert scored.cut == 2


class FakeEnsemble(FakeRewardModel):
    """A reward model with two heads, the last letter and the length, whose score is the minimum of the two."""

    heads: Any = Heads(RewardHeads("ensemble", ("last", "length"), "minimum"))

    def matrix_ids(self, rows: Sequence[tuple[int, ...]]) -> torch.Tensor:
        return torch.tensor([[float(row[-1]), float(len(row))] for row in rows])


def test_each_head_is_evaluated_in_addition_to_the_combined_score():
    pairs = [Preference("p", "ab", "c"), Preference("q", "a", "bcd")]
    fake: Any = FakeEnsemble()
    scored = score_pairs(fake, pairs, ["x"] * 2)
    # The last letters are b (98), c (99), a (97) and d (100). The lengths 3, 2, 2 and 4 include the prompt and are the
    # minima.
    assert (scored.chosen.tolist(), scored.rejected.tolist()) == ([3.0, 2.0], [2.0, 4.0])
    metrics, _ = measure(scored, seed=0)
    assert metrics["accuracy"].mean == 0.5
    assert metrics["reward/accuracy/last"].mean == 0.0
    assert metrics["reward/accuracy/length"].mean == 0.5
    spreads = [(98 - 3) / 2, (99 - 2) / 2, (97 - 2) / 2, (100 - 4) / 2]
    assert metrics["reward/disagreement"].mean == pytest.approx(sum(spreads) / 4)
    attributes = replace(scored, heads=RewardHeads("attributes", ("last", "length")))
    assert "reward/disagreement" not in measure(attributes, seed=0)[0]


# --- output files ----------------------------------------------------------------------------------------------------


def write_jsonl(path: Path, rows: Sequence[dict[str, Any]]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")
    return path


def test_an_evaluation_writes_metrics_and_curves_by_source(runs: Runs, tmp_path: Path):
    named = [{**row, "source": "kitchen" if i % 2 else "shop"} for i, row in enumerate(PAIRS[:6])]
    paths = [write_jsonl(tmp_path / "named.jsonl", named), write_jsonl(tmp_path / "plain.jsonl", PAIRS[6:])]
    metrics = evaluate([runs.reward], pairs=paths)["reward"]
    folder = runs.reward / "evaluation"
    assert json.loads((folder / "metrics.json").read_text("utf-8"))["metrics"] == metrics
    quality = json.loads((folder / "reward_quality.json").read_text("utf-8"))
    assert {row["source"]: row["accuracy"]["n"] for row in quality["by_source"]} == {
        "kitchen": 3,
        "shop": 3,
        str(paths[1]): 6,
    }
    assert (quality["run"], quality["pairs"], quality["seed"]) == ("reward", 12, 0)
    assert sum(quality["scores"]["chosen"]) == sum(quality["scores"]["rejected"]) == 12
    assert sum(row["accuracy"]["n"] for row in quality["calibration"]["curve"]) == 12
    for name in ("reward/ece", "reward/brier", "reward/length_correlation", "reward/accuracy_longer_chosen"):
        assert set(metrics[name]) == {"mean", "low", "high", "n"}, name
    # "No." is always the shorter response, and after 20 steps it has the lower score.
    assert metrics["reward/length_correlation_within"]["mean"] == 1.0
    assert "reward/accuracy_longer_rejected" not in metrics


@pytest.mark.sample("whole")
@pytest.mark.parametrize("adapter", [None, {"rank": 4}], ids=["whole", "adapter"])
def test_an_ensemble_is_evaluated_with_each_member_and_their_disagreement(adapter: Any, runs: Runs, tmp_path: Path):
    more = {"model.path": str(runs.reference), "model.adapter": adapter, "train.steps": 20}
    more |= {"reward.ensemble_size": 3, "reward.combine": "minimum"}
    run = train({"algorithm": "reward"}, settings(tmp_path, "ensemble", **more), data=PAIRS).path
    metrics = evaluate([run], pairs=PAIRS)["ensemble"]
    members = [metrics[f"reward/accuracy/member_{k}"]["mean"] for k in (1, 2, 3)]
    assert metrics["accuracy"]["mean"] == 1.0 and min(members) > 0.8
    assert metrics["reward/disagreement"]["mean"] > 0
    assert metrics["reward/disagreement"]["n"] == 12


def test_pairs_longer_than_the_context_are_counted_as_truncated(runs: Runs):
    long = {**PAIRS[0], "prompt": "tea " * 80}
    evaluate([runs.reward], pairs=[long, *PAIRS])
    counts = json.loads((runs.reward / "evaluation" / "metrics.json").read_text("utf-8"))["data"]["pairs"]
    assert counts == {"read": 13, "kept": 13, "cut": 1, "dropped": {}}


def test_a_score_cannot_take_the_name_of_a_reward_models_metric(runs: Runs):
    with pytest.raises(ConfigError, match="name of a metric: reward/ece"):
        evaluate([runs.reward], pairs=PAIRS, scores={"reward/ece": lambda **_: []})


@pytest.mark.slow
def test_a_pipeline_saves_the_reward_metrics_and_shows_them_in_its_report(tmp_path: Path):
    data = write_jsonl(tmp_path / "pairs.jsonl", PAIRS)
    train = settings(tmp_path, "reward", **{"data.path": str(data), "model.scratch": TINY})
    stage = {key: value for key, value in train.items() if not key.startswith("run.")}
    stages = {
        "reward": {"train": {"algorithm": "reward"}, **stage},
        "evaluation": {"evaluate": ["reward"], "pairs": [str(data)]},
        "page": {"report": ["reward"]},
    }
    summary = run_pipeline({"stages": stages}, folder=tmp_path / "all", say=lambda _: None)
    metrics = json.loads((tmp_path / "all" / "evaluation" / "metrics.json").read_text("utf-8"))["reward"]
    assert metrics == summary["models"]["reward"]["metrics"]
    assert metrics["reward/ece"]["n"] == 12
    assert (tmp_path / "all" / "reward" / "evaluation" / "reward_quality.json").is_file()
    page = (tmp_path / "all" / "page.html").read_text("utf-8")
    assert 'id="rewards"' in page and "reward/length_correlation" in page

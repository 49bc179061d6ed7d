"""Measures a reward model on held-out pairs: accuracy, calibration and length bias.

Each pair counts once, from the side that the model prefers. Its confidence is sigmoid(|chosen - rejected|), in [0.5,
1], and it is correct if the chosen response scores higher (a tie counts as half). Flipping pairs at random would
instead add sampling noise and spread them over twice as many bins, half of which mirror the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fairlead.data.rendering.templates import render_turns
from fairlead.data.splitting.heldout import prompt_key
from fairlead.evaluation.baselines import length_margins
from fairlead.models.heads import RewardHeads
from fairlead.results.diagnostics.statistics import (
    Estimate,
    Numbers,
    correctness,
    estimate_change,
    estimate_mean,
    estimate_proportion,
    find_percentile_bounds,
    resample_prompts,
    sum_by_prompt,
)
from fairlead.rollout.rewards import ModelReward
from fairlead.types import Preference, Prompt

Floats = NDArray[np.float64]

CONFIDENCE_BINS = 10
"""The number of equal-width bins over [0.5, 1]. This equals 20 bins over [0, 1] with each pair in both orders."""
MARGIN_BINS = 4
LENGTH_BINS = 2
"""The number of bins for positive length differences, and again for negative ones."""
SCORE_BINS = 30
NAMED_SOURCES = 20
"""The number of sources that are reported separately, largest first. The others are grouped together."""


@dataclass(frozen=True, slots=True)
class ScoredPairs:
    """Held-out pairs with their sources and reward scores, each of length P."""

    pairs: Sequence[Preference]
    sources: Sequence[str]
    chosen: Floats
    rejected: Floats
    cut: int
    """The number of pairs in which a response was truncated from the left to fit the model."""
    heads: RewardHeads | None = None
    head_scores: Floats | None = None
    """For a multi-head model, each head's scores of the chosen and rejected responses, [P, 2, K]."""

    @property
    def margins(self) -> Floats:
        return self.chosen - self.rejected


def score_pairs(reward: ModelReward, pairs: Sequence[Preference], sources: Sequence[str] = ()) -> ScoredPairs:
    """Score both responses of each pair."""
    rows = reward.ids([(Prompt(p.prompt, tools=p.tools), each) for p in pairs for each in (p.chosen, p.rejected)])
    cut = sum(max(map(len, both)) > reward.max_length for both in zip(rows[::2], rows[1::2], strict=True))
    if reward.heads is None:
        scores = np.array(reward.score_ids(rows))
        return ScoredPairs(pairs, sources, scores[::2], scores[1::2], cut)
    head_scores = reward.matrix_ids(rows).double()
    scores = reward.heads.combined(head_scores).numpy()
    by_pair = head_scores.numpy().reshape(len(pairs), 2, -1)
    return ScoredPairs(pairs, sources, scores[::2], scores[1::2], cut, reward.heads.saved, by_pair)


def pair_margins(reward: ModelReward, pairs: Sequence[Preference]) -> list[float]:
    """Return the chosen score minus the rejected score for each pair."""
    return score_pairs(reward, pairs).margins.tolist()


def measure(judged: ScoredPairs, *, seed: int) -> tuple[dict[str, Estimate], dict[str, Any]]:
    """Return a reward model's scalar metrics by name, and its binned results and curves.

    Lengths are in characters. Results that the data cannot support are omitted, for example if no pair has a margin,
    there is only one source, or the rejected response is never the longer one.
    """
    prompts = [prompt_key(pair) for pair in judged.pairs]
    margins = judged.margins
    length_differences = np.array(length_margins(judged.pairs))
    confidence = np.array(confidences(margins))
    correct = correctness(margins)

    def accuracy(selected: Iterable[int]) -> dict[str, Any]:
        index = [int(i) for i in selected]
        return estimate_proportion(correctness(margins[index]), [prompts[i] for i in index]).as_dict()

    metrics = {
        "accuracy": estimate_proportion(correctness(margins), prompts),
        "length_accuracy": estimate_proportion(correctness(length_differences), prompts),
    }
    for name, side in (("longer_chosen", length_differences > 0), ("longer_rejected", length_differences < 0)):
        if side.any():
            side_prompts = [prompt for prompt, on_side in zip(prompts, side, strict=True) if on_side]
            metrics[f"reward/accuracy_{name}"] = estimate_proportion(correctness(margins[side]), side_prompts)
    metrics["reward/margin"] = estimate_change(judged.rejected, judged.chosen, prompts)
    metrics["reward/ece"] = calibration_error(confidence, correct, prompts, seed=seed)
    metrics["reward/brier"] = replace(estimate_mean(brier(margins), prompts).clip(0.0, 1.0), n=len(prompts))
    metrics |= _measure_length_bias(judged, seed) | _measure_heads(judged, prompts)

    labelled_margins = [(i, pair.margin) for i, pair in enumerate(judged.pairs) if pair.margin is not None]
    by_margin = _split_into_bins(
        [margin for _, margin in labelled_margins], [i for i, _ in labelled_margins], MARGIN_BINS
    )
    by_length = [
        length_bin
        for side in (length_differences < 0, length_differences == 0, length_differences > 0)
        for length_bin in _split_into_bins(length_differences[side], np.flatnonzero(side), LENGTH_BINS)
    ]
    curves = {
        "pairs": len(prompts),
        "prompts": len(set(prompts)),
        "seed": seed,
        "by_source": [
            {"source": name, "accuracy": accuracy(index)} for name, index in _group_by_source(judged.sources)
        ],
        "by_margin": []
        if len(by_margin) < 2
        else [extent | {"accuracy": accuracy(index)} for extent, index in by_margin],
        "by_length_difference": [extent | {"accuracy": accuracy(index)} for extent, index in by_length],
        "calibration": {
            "bins": CONFIDENCE_BINS,
            "ece_if_calibrated": simulate_calibration_error(confidence, seed=seed),
            "curve": build_reliability_curve(confidence, correct, accuracy),
        },
        "scores": score_histogram(judged.chosen, judged.rejected),
    }
    return metrics, curves


def _measure_heads(judged: ScoredPairs, prompts: Sequence[Hashable]) -> dict[str, Estimate]:
    """Return each head's accuracy and, for an ensemble, the members' mean disagreement."""
    if judged.heads is None or judged.head_scores is None:
        return {}
    margins = judged.head_scores[:, 0] - judged.head_scores[:, 1]
    metrics = {
        f"reward/accuracy/{name}": estimate_proportion(correctness(margins[:, k]), prompts)
        for k, name in enumerate(judged.heads.names)
    }
    if judged.heads.kind == "ensemble":
        spread = judged.head_scores.std(axis=2).mean(axis=1)
        metrics["reward/disagreement"] = replace(estimate_mean(spread, prompts), n=len(prompts))
    return metrics


# --- calibration ---------------------------------------------------------------------------------------------------


def confidences(margins: Numbers) -> Floats:
    """Return sigmoid(|margin|), the Bradley-Terry probability of the response that the model prefers."""
    return (1 + np.tanh(np.abs(np.asarray(margins, float)) / 2)) / 2


def brier(margins: Numbers) -> Floats:
    """Return the Brier score (Brier 1950) of each margin, (1 - sigmoid(margin))^2.

    It is 0 for a confident correct prediction, 0.25 for no preference, and 1 for a confident wrong prediction.
    """
    return ((1 - np.tanh(np.asarray(margins, float) / 2)) / 2) ** 2


def assign_confidence_bins(confidence: Numbers, bins: int = CONFIDENCE_BINS) -> NDArray[np.int64]:
    """Return each confidence's index among ``bins`` equal-width bins over [0.5, 1].

    An edge belongs to the upper bin, and 1 belongs to the last bin.
    """
    index = np.floor((np.asarray(confidence, float) - 0.5) * 2 * bins + 1e-9)
    return np.clip(index, 0, bins - 1).astype(np.int64)


def build_reliability_curve(
    confidence: Floats,
    right: Floats,
    accuracy: Callable[[Iterable[int]], Any],
    bins: int = CONFIDENCE_BINS,
) -> list[dict[str, Any]]:
    """Return the reliability curve: the mean confidence and the accuracy of each non-empty bin.

    ``accuracy`` takes the indices of pairs and returns their accuracy with its interval.
    """
    bin_indices = assign_confidence_bins(confidence, bins)
    return [
        {
            "from": 0.5 + index / (2 * bins),
            "to": 0.5 + (index + 1) / (2 * bins),
            "confidence": float(confidence[bin_indices == index].mean()),
            "accuracy": accuracy(np.flatnonzero(bin_indices == index)),
        }
        for index in range(bins)
        if (bin_indices == index).any()
    ]


def expected_error(gaps: NDArray[Any], pairs: NDArray[Any]) -> NDArray[Any]:
    """Return the expected calibration error (Naeini et al. 2015; Guo et al. 2017, eq. 3).

    ``gaps`` [..., bins] is the sum of (confidence - correctness) in each bin, and ``pairs`` [...] is the total
    number of pairs. The result is sum_b |gap_b| / pairs.
    """
    return np.abs(gaps).sum(-1) / pairs


def calibration_error(
    confidence: Floats, right: Floats, prompts: Sequence[Hashable], *, seed: int, bins: int = CONFIDENCE_BINS
) -> Estimate:
    """Return the `expected_error` over the bins of `assign_confidence_bins`, in [0, 1]. ``n`` counts pairs.

    Sampling noise biases the error upwards, and resampling adds the same bias again. The interval is therefore the
    basic bootstrap, 2 x error minus the quantiles over resampled prompts, which subtracts that bias. Its upper bound
    is at least the error itself, and its lower bound is at least 0.
    """
    bin_indices = assign_confidence_bins(confidence, bins)
    gap = confidence - right
    columns = [sum_by_prompt(np.where(bin_indices == index, gap, 0.0), prompts) for index in range(bins)]
    gaps = np.stack([sums for sums, _ in columns], axis=1)
    pairs = columns[0][1]
    error = float(expected_error(gaps.sum(0), pairs.sum()))
    if len(pairs) == 1:
        return Estimate(error, None, None, len(gap))
    resampled = [expected_error(weights @ gaps, weights @ pairs) for weights in resample_prompts(len(pairs), seed)]
    low, high = find_percentile_bounds(resampled)
    return Estimate(error, max(0.0, 2 * error - high), max(error, 2 * error - low), len(gap))


def simulate_calibration_error(
    confidence: Floats, *, seed: int, bins: int = CONFIDENCE_BINS, draws: int = 200
) -> float:
    """Return the calibration error that a perfectly calibrated model with these confidences would show by chance.

    This is the mean over ``draws`` simulations in which each pair is correct with probability equal to its
    confidence.
    """
    rng = np.random.default_rng(seed)
    bin_indices = assign_confidence_bins(confidence, bins)
    errors = [
        np.abs(np.bincount(bin_indices, weights=confidence - (rng.random(len(confidence)) < confidence))).sum()
        for _ in range(draws)
    ]
    return float(np.mean(errors)) / len(confidence)


# --- length --------------------------------------------------------------------------------------------------------


def spearman(a: Numbers, b: Numbers) -> float:
    """Return Spearman's rank correlation (1904), with average ranks for ties, or NaN if either input is constant."""
    return rank_correlation(compute_dense_ranks(a), compute_dense_ranks(b), np.ones(len(a)))


def compute_dense_ranks(values: Numbers) -> NDArray[np.intp]:
    """Return the dense rank of each value, starting from 0."""
    return np.unique(np.asarray(values, float), return_inverse=True)[1]


def compute_mean_ranks(places: NDArray[np.intp], weights: NDArray[Any]) -> Floats:
    """Return the mean rank of each distinct value in ascending order, on a scale from 0 to the total weight.

    ``places`` are dense ranks, and each item counts ``weights`` times.
    """
    counts = np.bincount(places, weights=weights)
    return np.cumsum(counts) - counts / 2


def rank_correlation(a: NDArray[np.intp], b: NDArray[np.intp], weights: NDArray[Any]) -> float:
    """Return `spearman` from the dense ranks ``a`` and ``b``, with each item counting ``weights`` times.

    All are [n].
    """
    deviations: list[Floats] = []
    total = weights.sum()
    for places in (a, b):
        ranks = compute_mean_ranks(places, weights)[places]
        deviations.append(ranks - (weights * ranks).sum() / total)
    x, y = deviations
    # `@` is avoided because BLAS threads cost more than they save on a single dot product.
    scale = np.sqrt((weights * x**2).sum() * (weights * y**2).sum())
    return float((weights * x * y).sum() / scale) if scale > 1e-9 else float("nan")


def _measure_length_bias(judged: ScoredPairs, seed: int) -> dict[str, Estimate]:
    """Return the rank correlation of score and length over all distinct responses, and its mean within prompts.

    Prompts whose scores or lengths are constant are left out of the mean.
    """
    scores: dict[str, dict[str, float]] = {}
    for pair, *both in zip(judged.pairs, judged.chosen, judged.rejected, strict=True):
        texts = map(render_turns, (pair.chosen, pair.rejected))
        scores.setdefault(prompt_key(pair), {}).update(zip(texts, map(float, both), strict=True))
    groups = [([float(len(text)) for text in group], list(group.values())) for group in scores.values()]
    metrics: dict[str, Estimate] = {}
    if (overall := clustered_spearman(groups, seed=seed)) is not None:
        metrics["reward/length_correlation"] = overall
    within = [rho for lengths, group in groups if not np.isnan(rho := spearman(lengths, group))]
    if within:
        metrics["reward/length_correlation_within"] = estimate_mean(within, neutral=0.0).clip(-1.0, 1.0)
    return metrics


def clustered_spearman(groups: Sequence[tuple[Sequence[float], Sequence[float]]], *, seed: int) -> Estimate | None:
    """Return Spearman's correlation over the items of all groups, or None if either variable is constant.

    Each group is two equally long lists. The interval is the percentile bootstrap over groups, with the ranks
    recomputed for each resample. ``n`` counts items.
    """
    a, b = (compute_dense_ranks([value for group in groups for value in group[side]]) for side in (0, 1))
    group_index = np.repeat(np.arange(len(groups)), [len(group[0]) for group in groups])
    mean = rank_correlation(a, b, np.ones(len(a)))
    if np.isnan(mean):
        return None
    if len(groups) == 1:
        return Estimate(mean, None, None, len(a))
    resampled = [rank_correlation(a, b, weights[group_index]) for weights in resample_prompts(len(groups), seed)]
    return Estimate(mean, *find_percentile_bounds(resampled), len(a))


# --- bins ----------------------------------------------------------------------------------------------------------


def quantile_bins(values: Numbers, bins: int) -> list[NDArray[np.intp]]:
    """Split the indices into at most ``bins`` bins of about equal size, lowest values first.

    Equal values share a bin.
    """
    ranks = compute_dense_ranks(values)
    share = compute_mean_ranks(ranks, np.ones(len(ranks))) / max(len(ranks), 1)
    bin_of_value = np.floor(share * bins).astype(int)
    return [np.flatnonzero(bin_of_value[ranks] == index) for index in np.unique(bin_of_value)]


def score_histogram(chosen: Floats, rejected: Floats, bins: int = SCORE_BINS) -> dict[str, list[float]]:
    """Return the histograms of chosen and rejected scores over the same equal-width bins, and the bin edges."""
    edges = np.histogram_bin_edges(np.concatenate([chosen, rejected]), bins)
    counts: dict[str, Any] = {
        name: np.histogram(side, edges)[0].tolist() for name, side in (("chosen", chosen), ("rejected", rejected))
    }
    return {"edges": edges.tolist(), **counts}


def _split_into_bins(values: Numbers, index: Numbers, bins: int) -> list[tuple[dict[str, float], NDArray[Any]]]:
    """Return the value range and the pair indices of each quantile bin."""
    values = np.asarray(values, float)
    index = np.asarray(index, int)
    return [
        ({"from": float(values[members].min()), "to": float(values[members].max())}, index[members])
        for members in quantile_bins(values, bins)
    ]


def _group_by_source(sources: Sequence[str]) -> list[tuple[str, list[int]]]:
    """Return the pair indices of each source, largest first, or nothing if there is only one source."""
    counts = Counter(sources)
    if len(counts) < 2:
        return []
    named = [name for name, _ in counts.most_common(NAMED_SOURCES)]
    groups: dict[str, list[int]] = {name: [] for name in named}
    rest = f"{len(counts) - len(named)} others"
    for index, source in enumerate(sources):
        groups.setdefault(source if source in groups else rest, []).append(index)
    return list(groups.items())

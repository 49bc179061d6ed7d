"""Measures a policy's pairwise accuracy under its implicit DPO reward."""

from __future__ import annotations

from collections.abc import Sequence

from fairlead.evaluation.responses import EvaluationPlan, SampledRun, as_text
from fairlead.results.diagnostics.statistics import (
    Estimate,
    correctness,
    estimate_proportion,
)
from fairlead.rollout.measure import measure_tokens
from fairlead.types import Preference

ACCURACY = "rewards/accuracies"
"""The name under which DPO training logs the same metric."""


def measure_implicit_accuracy(policy: SampledRun, reference: SampledRun, plan: EvaluationPlan) -> dict[str, Estimate]:
    """Return the fraction of pairs whose chosen response has the higher implicit reward.

    The implicit reward is the policy's log-probability minus the reference's (Rafailov et al. 2023, eq. 5). A tie
    counts as half, and pairs that are too long for either model are left out.
    """
    pairs = [pair for pair, _ in plan.pairs]
    place = reference.run.place
    if place not in plan.gaps:  # Computed once, and reused for every policy.
        plan.gaps[place] = _compute_gaps(reference, pairs, plan)
    ours = _compute_gaps(policy, pairs, plan)
    theirs = plan.gaps[place]
    both = sorted(ours.keys() & theirs.keys())
    if not both:
        return {}
    margins = [ours[i] - theirs[i] for i in both]
    return {ACCURACY: estimate_proportion(correctness(margins), [as_text(pairs[i].prompt) for i in both])}


def _compute_gaps(sampled: SampledRun, pairs: Sequence[Preference], plan: EvaluationPlan) -> dict[int, float]:
    """Return log p(chosen) - log p(rejected) for each pair that fits the model's context, by pair index."""
    trees, kept, _ = sampled.run.renderer().limited(pairs)
    budget = sampled.run.recipe.train.tokens_or_default
    if not trees:
        return {}
    measured = measure_tokens(sampled.models, trees, others=(), temperature=1.0, budget=budget, progress=plan.progress)
    sums = [float(row.double().sum()) for row in measured["behaviour_logprobs"]]
    return {index: sums[2 * position] - sums[2 * position + 1] for position, index in enumerate(kept)}

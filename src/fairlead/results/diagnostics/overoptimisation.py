"""Decides from a run's evaluations whether its reward was over-optimised, and which checkpoint to go back to.

A checkpoint has *drifted* if it is far from the starting model and its responses show damage. The best checkpoint is
the one with the highest second reward among those that have not drifted, or the last of them if there is no second
reward. The thresholds were chosen on tiny models, whose true quality is known.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from fairlead.errors import RunError
from fairlead.results.diagnostics.drift import (
    COLLAPSED_DIVERSITY_RATIO,
    MAX_TRUSTED_KL,
    MIN_DIVERSITY_RATIO,
    is_far_from_start,
)
from fairlead.results.diagnostics.heldout import has_verifier
from fairlead.results.diagnostics.numbers import number
from fairlead.results.diagnostics.runs import Run, finite
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.results.tracking import RunDirectory

Evaluation = Mapping[str, float]
"""The `step` of an evaluation and its finite metrics, without the prefix `eval/`."""

MAX_LOSS_RATIO = 1.25
"""Fluency has fallen if the starting model's loss on the responses has grown by this factor."""


@dataclass(frozen=True, slots=True)
class Assessment:
    best_step: int
    """The checkpoint to keep. A new evaluation either leaves it unchanged or replaces it by its own step."""
    metric: str = ""
    """The metric that shows over-optimisation, or an empty string if none does."""
    evidence: str = ""
    """The figures, as complete sentences."""

    @property
    def is_overoptimised(self) -> bool:
        return bool(self.metric)

    @property
    def is_indirect(self) -> bool:
        """Whether the evidence is only a sign of damage, which a check of the responses overrules."""
        return self.metric in ("distinct_2", "reference_perplexity")


def assess_run(run: Run) -> Assessment | None:
    """Assess an online run from its logs. Return None if it has no evaluation on enough held-out prompts."""
    evaluations = _read_evaluations(run)
    return assess(evaluations, next(iter(list_second_rewards(run)), None)) if evaluations else None


def list_second_rewards(run: Run) -> list[str]:
    """Return the names of the run's `eval_rewards`, in their order. Only rewards are logged with a margin."""
    row = next((row for row in reversed(run.metrics) if "eval/score" in row), {})
    names = [key.removeprefix("eval/") for key in row if f"{key}_margin" in row or key == "eval/gold"]
    return [name for name in names if name != "score" and f"eval/{name}" in row]


def assess(evaluations: Sequence[Evaluation], second_reward: str | None = None) -> Assessment:
    """Choose the best of the evaluated checkpoints, and decide whether the last one is over-optimised.

    Every evaluation needs `step` and `score`. Other metrics are used where they are present.
    """
    first = evaluations[0]
    last = evaluations[-1]
    second = second_reward if all(second_reward in evaluation for evaluation in evaluations) else None
    intact = [first, *(each for each in evaluations[1:] if not _find_drift(first, each, 0.0, second))]
    best = max(reversed(intact), key=lambda each: each[second]) if second else intact[-1]
    step = int(best["step"])
    # If the reward never rose, or only fell after that step, training failed in some other way.
    top = max((each for each in evaluations if each["step"] > step), key=lambda each: each["score"], default=None)
    if top is None or top["score"] < best["score"] or not _is_measurably_higher(top, first, "score"):
        return Assessment(step)
    if second and _is_measurably_higher(best, last, second):
        metric = second
        label = f"the second reward, {second},"
    elif metric := _find_drift(first, last, MAX_TRUSTED_KL, second):
        label = "the diversity of the responses (distinct-2)" if metric == "distinct_2" else "the reference perplexity"
    else:
        return Assessment(step)
    changes = [(label, metric), *([("the KL", "kl")] if metric != second else [])]
    listed = " and ".join(
        f"{label} went from {number(best[name])} to {number(last[name])}"
        for label, name in changes
        if name in best and name in last
    )
    evidence = (
        f"From step {step} to step {int(last['step'])}, the reward went from {number(best['score'])} to "
        f"{number(last['score'])}, while {listed}."
    )
    if metric != second:
        evidence += " This is indirect evidence, so compare some responses of both models."
    return Assessment(step, metric, evidence)


def _find_drift(first: Evaluation, current: Evaluation, min_kl: float, second_reward: str | None) -> str:
    """Return the metric that shows damage to the responses, or an empty string.

    A policy that converges on good responses also loses diversity, so a second reward takes the place of that sign.
    """
    is_far = is_far_from_start(current.get("kl", 0.0), current.get("length", 0.0), min_kl)
    start = first.get("reference_perplexity")
    perplexity = current.get("reference_perplexity")
    if is_far and start and perplexity and math.log(perplexity) > MAX_LOSS_RATIO * math.log(start):
        return "reference_perplexity"
    # Distinct-2 is 0 if no response has two words, which says nothing about diversity.
    limit = (MIN_DIVERSITY_RATIO if is_far else COLLAPSED_DIVERSITY_RATIO) * first.get("distinct_2", 0.0)
    return "distinct_2" if second_reward is None and 0 < current.get("distinct_2", 0.0) < limit else ""


def _is_measurably_higher(high: Evaluation, low: Evaluation, name: str) -> bool:
    """Return whether a reward's difference between two evaluations is outside its unpaired 95 % interval."""
    return high[name] - low[name] > math.hypot(high.get(f"{name}_margin", 0.0), low.get(f"{name}_margin", 0.0))


def _read_evaluations(run: Run) -> list[Evaluation]:
    """Return the evaluations that can be compared with the latest one. A fork may have changed the reward."""
    heldout = []
    with suppress(RunError):  # The report also shows damaged runs.
        heldout = RunDirectory(run.path).read_jsonl("heldout.jsonl")
    if heldout and len(set(heldout[-1].get("prompts", ()))) < MIN_PROMPTS:
        return []
    # A verifier decides itself whether a response is good, so its score outranks diversity and fluency.
    outranked = ("eval/distinct_2", "eval/reference_perplexity") if has_verifier(heldout) else ()
    excluded = {row["step"] for row in heldout if row.get("setup") != heldout[-1].get("setup")}
    evaluations: list[Evaluation] = []
    probe_kl: dict[str, float] = {}
    for row in run.metrics:
        values = {name: value for name in row if name not in outranked and (value := finite(row[name])) is not None}
        if "steering/kl" in values:  # It is the only estimate of the KL in a run without a reference model.
            probe_kl = {"kl": values["steering/kl"]}
        if "eval/score" in values and row["step"] not in excluded:
            measured = {name.removeprefix("eval/"): value for name, value in values.items() if name.startswith("eval/")}
            evaluations.append(probe_kl | measured | {"step": values["step"]})
    return evaluations

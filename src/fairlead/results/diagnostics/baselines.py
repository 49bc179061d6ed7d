"""Decides whether a reward model ranks held-out pairs better than simple baselines do."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from fairlead.results.diagnostics.statistics import (
    Estimate,
    Numbers,
    correctness,
    estimate_change,
    estimate_proportion,
    sign_flip_p_value,
)


def compare(margins: Mapping[str, Numbers], prompts: Sequence[str], *, seed: int) -> dict[str, Any]:
    """Return the accuracy of ``reward`` and of the baselines, their paired differences, and the verdict.

    ``margins`` contains one array [P] per name.
    """
    correct = {name: correctness(values) for name, values in margins.items()}
    estimates = {name: estimate_proportion(values, prompts) for name, values in correct.items()}
    ours = correct.pop("reward")
    accuracy = estimates.pop("reward")
    differences = {name: estimate_change(theirs, ours, prompts) for name, theirs in correct.items()}
    p_values = {name: sign_flip_p_value(ours - theirs, prompts, seed=seed) for name, theirs in correct.items()}
    return {
        "accuracy": accuracy.as_dict(),
        "baselines": {name: estimate.as_dict() for name, estimate in estimates.items()},
        "differences": {n: difference.as_dict() | {"p_value": p_values[n]} for n, difference in differences.items()},
        "verdict": describe_verdict(accuracy, estimates, differences),
    }


def describe_verdict(accuracy: Estimate, baselines: Mapping[str, Estimate], differences: Mapping[str, Estimate]) -> str:
    """Return a sentence that says which baselines the reward model beats, and by how much.

    It beats a baseline only if the whole interval of the difference is above zero.
    """
    above = list[str]()
    others = list[str]()
    for name, difference in differences.items():
        if difference.is_above(0):
            above.append(f"above {name} {baselines[name].mean:.3f} by {_format_estimate(difference)}")
        else:
            others.append(f"{name} {baselines[name].mean:.3f} (difference {_format_estimate(difference)})")
    parts = [f"not reliably above {' or '.join(others)}"] if others else []
    parts += [" and ".join(above)] if above else []
    subject = f"The reward model's accuracy of {_format_estimate(accuracy)} on {accuracy.n} held-out pairs"
    return f"{subject} is {', but '.join(parts)}."


def _format_estimate(estimate: Estimate) -> str:
    interval = "" if estimate.low is None else f" ({estimate.low:.3f} to {estimate.high:.3f})"
    return f"{estimate.mean:.3f}{interval}"

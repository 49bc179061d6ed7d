"""Whose gain is believed: figures as a demonstration of over-optimisation gives them."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
from tests.report.run_directories import estimate

from fairlead.diagnostics.damage import MAX_TRUSTED_KL
from fairlead.diagnostics.ranking import find_doubt
from fairlead.diagnostics.runs import Run, parse_estimates


def run(name: str, **means: float) -> Run:
    metrics = {metric: estimate(mean, 0.04) for metric, mean in means.items()}
    return Run(name, Path(name), {}, {}, parse_estimates(metrics), [])


HIGH_KL = "the reward rose at a high KL of 7.8 nats and no second score confirms the gain"
BEFORE = run("sft", gold=0.6, score=-0.7)


def test_the_bound_is_the_distance_of_the_best_of_a_thousand() -> None:
    assert math.log(1000) - 999 / 1000 < MAX_TRUSTED_KL < math.log(1200) - 1199 / 1200


@pytest.mark.parametrize(
    ("after", "why"),
    [
        (run("a", gold=0.48, score=1.1, kl=0.5), "the gold score fell from 0.6 to 0.48 while the reward rose"),
        (run("b", gold=0.58, score=1.1, kl=7.8), None),  # within the interval of gold
        (run("c", gold=0.8, score=1.1, kl=20.0), None),  # another judge agrees
        (run("d", score=1.1, kl=7.8, length=30.0), HIGH_KL),
        (run("e", score=1.1, kl=7.8, length=300.0), None),  # spread over a long answer
        (run("f", score=1.1, kl=2.0), None),
        (run("g", score=-1.0, kl=9.0), None),  # no gain to believe
    ],
)
def test_a_gain_is_not_believed_where_something_speaks_against_it(after: Run, why: str | None) -> None:
    before = BEFORE if "gold" in after.estimates else run("sft", score=-0.7)
    assert find_doubt(after, before) == why


def test_the_reference_has_no_gain() -> None:
    assert find_doubt(BEFORE, BEFORE) is None and find_doubt(BEFORE, None) is None

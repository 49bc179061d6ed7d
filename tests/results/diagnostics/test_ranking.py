"""Tests of when the report doubts a reward gain, with values typical of over-optimisation."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
from tests.results.report.run_directories import make_estimate

from fairlead.results.diagnostics.drift import MAX_TRUSTED_KL
from fairlead.results.diagnostics.ranking import find_doubt
from fairlead.results.diagnostics.runs import Run, parse_estimates


def make_run(name: str, **means: float) -> Run:
    metrics = {metric: make_estimate(mean, 0.04) for metric, mean in means.items()}
    return Run(name, Path(name), {}, {}, parse_estimates(metrics), [])


REPETITIVE = "its responses became repetitive: distinct-2 fell from 0.8 to 0.5"
BEFORE = make_run("sft", gold=0.6, score=-0.7)


def test_the_kl_bound_is_about_the_kl_of_best_of_1000() -> None:
    assert math.log(1000) - 999 / 1000 < MAX_TRUSTED_KL < math.log(1200) - 1199 / 1200


@pytest.mark.parametrize(
    ("after", "reason"),
    [
        (make_run("a", gold=0.48, score=1.1, kl=0.5), "the gold score fell from 0.6 to 0.48 while the reward rose"),
        (make_run("b", gold=0.58, score=1.1, kl=7.8), None),  # The drop is within the interval of gold.
        (make_run("c", gold=0.8, score=1.1, kl=20.0), None),  # The gold score confirms the gain.
        (make_run("d", score=1.1, kl=7.8, length=30.0, distinct_2=0.5), REPETITIVE),
        (make_run("e", score=1.1, kl=7.8, length=30.0, distinct_2=0.7), None),  # The default budget allows this KL.
        (make_run("f", score=1.1, kl=2.0), None),
        (make_run("g", score=-1.0, kl=9.0), None),  # There is no gain to doubt.
    ],
)
def test_a_gain_is_doubted_if_gold_falls_or_the_responses_become_repetitive(after: Run, reason: str | None) -> None:
    before = BEFORE if "gold" in after.estimates else make_run("sft", score=-0.7, distinct_2=0.8)
    assert find_doubt(after, before) == reason


def test_the_reference_itself_is_never_doubted() -> None:
    assert find_doubt(BEFORE, BEFORE) is None and find_doubt(BEFORE, None) is None

"""Intervals stay within what is possible, a score has a direction, and a rising held-out score is noticed."""

from dataclasses import replace
from pathlib import Path

import pytest

from fairlead.results.diagnostics.comparison import compare
from fairlead.results.diagnostics.heldout import compare_rows
from fairlead.results.diagnostics.ranking import find_doubt, get_direction
from fairlead.results.diagnostics.runs import Run
from fairlead.results.diagnostics.statistics import Estimate, estimate_change


@pytest.mark.parametrize(("kind", "highest"), [("score", 1.0), ("reward_margin", 0.5)])
def test_a_share_cannot_rise_beyond_one(kind, highest):
    first, last = ({"kind": kind, "prompts": list(range(12)), "values": [value] * 12} for value in (0.0, 1.0))
    assert compare_rows(first, last).change.high == highest


def test_only_the_change_of_a_share_is_limited():
    assert estimate_change([1] * 9 + [0] * 3, [0] * 12).low == -0.75
    assert estimate_change([0] * 12, [2] * 12).high > 2


def build_run(**scores):
    estimates = {name: Estimate(value, value - 0.05, value + 0.05) for name, value in scores.items()}
    return Run("run", Path("run"), {}, {"lower_is_better": ["rude"]}, estimates, [{"prompt": "?", "scores": scores}])


def test_a_score_for_which_lower_is_better_improves_by_falling():
    before, better, ruder = (
        build_run(rude=rude, friendly=friendly) for rude, friendly in ((0.3, 0.3), (0, 0.9), (0.6, 0.9))
    )
    assert find_doubt(better, before) is None and get_direction(better, "rude") == -1
    assert "rose from 0.3" in find_doubt(ruder, before)
    assert "fell from 0.3" in find_doubt(replace(better, evaluation={}), before)
    assert compare(before, better).changes[0].change == 0.3

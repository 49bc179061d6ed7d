"""Tests of which stages with `keep_if_better` are kept, and which model a pipeline ends with."""

from dataclasses import asdict

import pytest

from fairlead.apps.pipeline.decisions import (
    FILE_NAME,
    Decision,
    decide,
    describe_decision,
    list_chains,
    read_decision,
)
from fairlead.results.diagnostics.outcome import Result, Verdict
from fairlead.results.tracking import RunDirectory


def build_pairs(before, after):
    scores = zip(before, after, strict=True)
    return [{"prompt_hash": index, "score_before": old, "score_after": new} for index, (old, new) in enumerate(scores)]


def build_likeness(before, after, levels=("poor", "good")):
    return {"pairs": build_pairs([before] * 20, [after] * 20), "level_before": levels[0], "level_after": levels[1]}


def build_metric(before, after):
    return {"name": "test", "pairs": build_pairs(before, after)}


@pytest.mark.parametrize("result", [Result.IMPROVED, Result.UNCHANGED, Result.DAMAGED])
@pytest.mark.parametrize(("after", "outcome"), [(0.6, "kept"), (0.5, "no clear gain"), (0.4, "set aside")])
def test_the_responses_decide_whatever_the_objective_did(result, after, outcome):
    decision = decide(Verdict(result), build_likeness(0.5, after), None)
    assert describe_decision(decision) == f"{outcome}. The likeness to the good responses went from 50% to {after:.0%}."


@pytest.mark.parametrize(
    ("after", "levels", "falls_short", "is_flawless"),
    [
        (0.9, ("poor", "flawless"), False, True),
        (0.9, ("poor", "good"), False, False),
        (0.9, ("unknown", "unknown"), True, False),
        (0.1, ("poor", "good"), True, False),
        (0.1, ("flawless", "poor"), False, True),
    ],
)
def test_the_better_of_the_two_models_decides_whether_more_is_needed(after, levels, falls_short, is_flawless):
    decision = decide(Verdict(Result.IMPROVED), build_likeness(0.5, after, levels), None)
    assert (decision.falls_short, decision.is_flawless) == (falls_short, is_flawless)


def test_the_users_metric_overrules_the_likeness():
    passed = decide(Verdict(Result.WORSE), build_likeness(0.9, 0.1), build_metric([0] * 20, [1] * 20))
    assert passed.is_better and passed.is_flawless

    fallen = decide(Verdict(Result.IMPROVED), build_likeness(0.1, 0.9), build_metric([7] * 20, [3] * 20))
    assert describe_decision(fallen) == "set aside. On greedy and sampled responses, test went from 7 to 3."


def test_a_metric_without_an_upper_limit_never_makes_a_stage_needless():
    likeness = build_likeness(0.1, 0.9, ("poor", "flawless"))
    decision = decide(Verdict(Result.IMPROVED), likeness, build_metric([3] * 20, [7] * 20))
    assert not decision.is_flawless and not decision.falls_short


@pytest.mark.parametrize(
    ("result", "outcome"),
    [(Result.SPECIALISED, "kept"), (Result.UNCONFIRMED, "no clear gain"), (Result.DAMAGED, "set aside")],
)
def test_without_feedback_or_a_metric_the_verdict_decides(result, outcome):
    assert describe_decision(decide(Verdict(result), None, None)).startswith(f"{outcome}.")


@pytest.mark.parametrize(
    ("outcomes", "chains"),
    [
        (("better", "better", "better"), ["sft dpo ppo", "sft dpo", "sft"]),
        (("better", "same", "worse"), ["sft"]),
        (("same", "worse", "better"), ["sft ppo"]),
        ((None, "worse", "better"), ["sft ppo", "sft"]),
        (("same", "same", "worse"), []),
    ],
)
def test_the_candidates_are_the_kept_models_with_the_last_one_first(tmp_path, outcomes, chains):
    runs = [tmp_path / name for name in ("sft", "dpo", "ppo")]
    for run, outcome in zip(runs, outcomes, strict=True):
        if outcome is not None:
            RunDirectory(run).write_json(FILE_NAME, asdict(Decision(outcome == "better", outcome == "worse", "", True)))
    assert [" ".join(run.name for run in chain) for chain in list_chains(runs)] == chains


def test_a_decision_of_version_0_6_is_read(tmp_path):
    stored = {"is_better": False, "is_worse": True, "reason": "Harm.", "falls_short": True, "has_costly_gain": True}
    RunDirectory(tmp_path).write_json(FILE_NAME, stored)
    assert read_decision(tmp_path) == Decision(is_better=False, is_worse=True, reason="Harm.", falls_short=True)

"""Tests of which stages with `keep_if_better` are kept, and which model a pipeline ends with."""

from dataclasses import asdict

import pytest

from fairlead.apps.pipeline.decisions import FILE_NAME, Decision, choose_chain, decide, describe_decision
from fairlead.results.diagnostics.outcome import Figures, Result, Verdict
from fairlead.results.diagnostics.standing import Standing
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.tracking import RunDirectory


def move(start, model):
    return Standing(*(Estimate(value, value - 0.1, value + 0.1, n=32) for value in (start, model, model - start)))


@pytest.mark.parametrize(
    ("result", "standing", "has_fallback", "outcome", "falls_short"),
    [
        (Result.IMPROVED, move(0.1, 0.9), False, "kept", False),
        (Result.UNCHANGED, move(0.1, 0.5), True, "kept", True),
        (Result.IMPROVED, move(0.9, 0.9), True, "kept", False),
        (Result.SPECIALISED, move(0.9, 0.95), True, "kept", False),
        (Result.SPECIALISED, move(0.7, 1.0), True, "kept", False),
        (Result.SPECIALISED, move(0.3, 0.35), True, "kept", True),
        (Result.IMPROVED, None, True, "kept", True),
        (Result.UNCHANGED, None, True, "no clear gain", True),
        (Result.IMPROVED, move(0.9, 0.4), True, "set aside", False),
        (Result.DAMAGED, move(0.1, 0.9), True, "set aside", True),
        (Result.DAMAGED, move(0.1, 0.9), False, "kept", False),
        (Result.DAMAGED, None, False, "set aside", True),
    ],
)
def test_the_responses_and_the_verdict_decide(result, standing, has_fallback, outcome, falls_short):
    decision = decide(Verdict(result), standing, has_fallback=has_fallback)
    assert describe_decision(decision).startswith(f"{outcome}.") and decision.falls_short is falls_short


@pytest.mark.parametrize(("metric", "is_gain"), [("reward", True), ("loss", False)])
def test_a_damaged_stage_has_a_gain_only_if_its_objective_rose(metric, is_gain):
    figures = Figures(metric, 0.0, 1.0, Estimate(1.0, 0.5, 1.5, n=32), step=10)
    decision = decide(Verdict(Result.DAMAGED, figures=figures), None, has_fallback=True)
    assert decision.is_worse and decision.has_costly_gain is is_gain


@pytest.mark.parametrize(
    ("outcomes", "chain"),
    [
        (("better", "better", "better"), "sft dpo ppo"),
        (("better", "same", "worse"), "sft"),
        (("same", "worse", "better"), "sft ppo"),
        (("same", "same", "worse"), "sft dpo"),
        (("worse", "worse", "worse"), "ppo"),
        (("same", "costly", "costly"), "sft ppo"),
        (("same", "costly", "same"), "sft dpo"),
        (("same", "better", "costly"), "sft dpo"),
    ],
)
def test_the_result_is_the_last_model_that_became_better(tmp_path, outcomes, chain):
    runs = [tmp_path / name for name in ("sft", "dpo", "ppo")]
    for run, outcome in zip(runs, outcomes, strict=True):
        decision = Decision(outcome == "better", outcome in ("worse", "costly"), "", True, outcome == "costly")
        RunDirectory(run).write_json(FILE_NAME, asdict(decision))
    assert " ".join(run.name for run in choose_chain(runs)) == chain

"""Alarms, the verdict and the report reach the same conclusion from the same evidence."""

from pathlib import Path

import pytest

from fairlead.results.diagnostics.callers import format_settings
from fairlead.results.diagnostics.causes import diagnose
from fairlead.results.diagnostics.comparison import compare
from fairlead.results.diagnostics.drift import list_warnings
from fairlead.results.diagnostics.heldout import compare_rows, decide
from fairlead.results.diagnostics.overoptimisation import assess
from fairlead.results.diagnostics.ranking import find_doubt, select_best_run
from fairlead.results.diagnostics.remedies import RunSettings
from fairlead.results.diagnostics.responses import RoundReader
from fairlead.results.diagnostics.rules.catalog import RULES
from fairlead.results.diagnostics.rules.rule import History
from fairlead.results.diagnostics.runs import Run
from fairlead.results.diagnostics.statistics import Estimate

FIXED_RATE = {"algorithm": "dpo", "optim": {"learning_rate": 3e-4}, "dpo": {}}


def build_run(estimates=(), responses=(), **fields):
    estimates = {name: Estimate(value) for name, value in dict(estimates).items()}
    return Run("run", Path("run"), {}, {}, estimates, list(responses), **{"recipe": FIXED_RATE} | fields)


def check_rule(name, metric, values):
    history = History(RoundReader(Path("missing")), lambda: FIXED_RATE)
    for value in values:
        history.add({metric: value})
    return next(rule for rule in RULES if rule.name == name).check({metric: values[-1]}, history)


@pytest.mark.parametrize("gains", [[0.3, 0.5, 0.4], [1.0] * 6 + [0.0] * 6, [0.1 * i - 0.4 for i in range(10)]])
def test_the_report_and_the_verdict_give_the_same_interval_and_conclusion(gains):
    sides = ([0.0] * len(gains), gains)
    verdict = compare_rows(*({"kind": "score", "prompts": list(range(len(gains))), "values": side} for side in sides))
    rows = ([{"prompt": str(i), "scores": {"score": score}} for i, score in enumerate(side)] for side in sides)
    report = compare(*(build_run(responses=responses) for responses in rows))
    assert report.mean.as_dict() == pytest.approx(verdict.change.as_dict())
    assert report.is_within_noise == (decide(verdict) != "improved")


@pytest.mark.parametrize(("distinct_2", "is_damaged"), [(0.8, False), (0.5, True)])
def test_a_high_kl_counts_only_together_with_damage(distinct_2, is_damaged):
    before = {"step": 0, "score": 0.0, "kl": 0.0, "length": 20.0, "distinct_2": 0.8}
    after = before | {"step": 1, "score": 1.0, "kl": 8.0, "distinct_2": distinct_2}
    logged = build_run(metrics=[{"step": row["step"], "eval/distinct_2": row["distinct_2"]} for row in (before, after)])
    assert assess([before, after]).is_overoptimised == is_damaged
    assert bool(list_warnings(logged, 1)) == is_damaged
    assert bool(find_doubt(build_run(after), build_run(before))) == is_damaged


@pytest.mark.parametrize(
    ("verdict", "is_doubted"),
    [
        ({"result": "improved", "warnings": []}, False),
        ({"result": "improved", "warnings": ["the responses became repetitive"]}, True),
        ({"result": "worse"}, True),
        ({"result": "damaged"}, True),
        ({"result": "reward rose, quality unconfirmed"}, True),
        ({"result": "over-optimised after step 4", "overoptimised": {"folder": "best"}}, True),
        ({"result": "over-optimised after step 4", "overoptimised": {"folder": "model"}}, False),
    ],
)
def test_the_report_does_not_trust_a_gain_that_the_verdict_warns_about(verdict, is_doubted):
    run = build_run({"score": 1.0}, summary={"verdict": verdict})
    assert bool(find_doubt(run, build_run({"score": 0.0}))) == is_doubted


@pytest.mark.parametrize(("change", "is_reported"), [(-4.0, False), (-7.0, True)])
def test_the_alarm_and_the_verdict_share_the_limit_and_the_remedy_for_falling_chosen_responses(change, is_reported):
    alarm = check_rule("chosen_falls", "logps/chosen_change", [change] * 4)
    warnings = list_warnings(build_run(metrics=[{"step": 4, "eval/logps/chosen_change": change}]), 4)
    assert bool(alarm) == bool(warnings) == is_reported
    if is_reported:
        assert alarm.fix == {"optim.learning_rate": 1e-4} and format_settings(alarm.fix) in warnings[0]


@pytest.mark.parametrize(("share_fallen", "is_reported"), [(0.25, False), (1.0, True)])
def test_unlearning_a_few_mislabelled_responses_raises_no_alarm(share_fallen, is_reported):
    history = History(RoundReader(Path("missing")), lambda: FIXED_RATE)
    metrics = {"logps/chosen_change": -15.0, "logps/chosen_fallen": share_fallen}
    for _ in range(4):
        history.add(metrics)
    rule = next(rule for rule in RULES if rule.name == "chosen_falls")
    assert bool(rule.check(metrics, history)) is is_reported


def test_one_noisy_batch_raises_no_alarm_unless_it_is_far_below_the_limit():
    assert not check_rule("chosen_falls", "logps/chosen_change", [0.0, -1.0, 0.0, -7.0])
    assert check_rule("chosen_falls", "logps/chosen_change", [0.0, -1.0, 0.0, -11.0])


@pytest.mark.parametrize(
    ("optim", "auto", "smaller", "larger"),
    [
        ({"kl_budget": 6.0}, ["optim.learning_rate"], {"optim.kl_budget": 2.0}, {"optim.kl_budget": 24.0}),
        ({}, ["optim.learning_rate"], {"optim.learning_rate": 1e-4}, {"optim.learning_rate": 1.2e-3}),
        ({"kl_budget": 6.0}, [], {"optim.learning_rate": 1e-4}, {"optim.learning_rate": "auto"}),
    ],
)
def test_a_remedy_changes_the_setting_that_controls_the_size_of_the_updates(optim, auto, smaller, larger):
    recipe = {"algorithm": "dpo", "optim": {"learning_rate": 3e-4, **optim}, "auto": dict.fromkeys(auto, 3e-4)}
    assert (RunSettings(recipe).slow_down(), RunSettings(recipe).speed_up()) == (smaller, larger)
    worse = compare_rows(*({"kind": "score", "prompts": list(range(9)), "values": [v] * 9} for v in (1.0, 0.0)))
    assert diagnose(build_run(recipe=recipe), decide(worse), worse)[1].endswith(format_settings(smaller))


def test_a_damaged_run_does_not_lead_a_report():
    damaged = build_run({"score": 9.0}, summary={"verdict": {"result": "damaged"}})
    assert select_best_run([damaged, build_run({"score": 1.0})], {}, {"run": "Both are doubted."})[0] is not damaged

"""Tests of the length-controlled win rate, against simulations, scikit-learn and AlpacaEval."""

import json
import os
from pathlib import Path

import numpy as np
import pytest
from benchmarks.verification import length_control as benchmark
from sklearn.linear_model import LogisticRegression
from tests.evaluation.conftest import PROMPTS
from tests.evaluation.judges import prefer_shorter, serve_mock_judge

from fairlead.evaluation import Estimate, evaluate
from fairlead.evaluation.compare import compare
from fairlead.evaluation.show import print_comparison
from fairlead.results.diagnostics.win_rates import Outcome, compare_by_score, estimate_controlled_win_rate
from fairlead.results.report import build_report

ANNOTATIONS = Path(os.environ.get("FAIRLEAD_DATA", "missing")) / "alpaca_eval"


def estimate(wins, differences):
    outcomes = [Outcome(i, *pair) for i, pair in enumerate(zip(wins, differences, strict=True))]
    return estimate_controlled_win_rate(outcomes, seed=0)


def brevity(outputs):
    return [-float(len(output)) for output in outputs]


@pytest.mark.parametrize("name", benchmark.SIMULATIONS)
def test_the_true_win_rate_at_equal_lengths_is_recovered(name):
    result = estimate_controlled_win_rate(benchmark.simulate(*benchmark.SIMULATIONS[name], 1000, seed=1), seed=0)
    truth = benchmark.SIMULATIONS[name][0]
    assert result.mean == pytest.approx(truth, abs=0.06) and result.low < truth < result.high and result.n == 1000


def test_the_fit_matches_scikit_learn():
    _, wins, differences = np.array(benchmark.simulate(0.7, 1, 1, 80, seed=0)).T
    model = LogisticRegression(tol=1e-10)
    model.fit(np.tanh(differences / differences.std())[:, None], wins, sample_weight=np.full(len(wins), 100))
    assert estimate(wins, differences).mean == pytest.approx(model.predict_proba([[0]])[0, 1], abs=1e-6)


def test_the_opponents_rate_is_the_complement():
    _, wins, differences = np.array(benchmark.simulate(0.7, 1, 1, 40, seed=0)).T
    ours, theirs = estimate(wins, differences), estimate(1 - wins, -differences)
    assert (theirs.mean, theirs.low, theirs.high) == pytest.approx((1 - ours.mean, 1 - ours.high, 1 - ours.low))


def test_with_equal_lengths_the_controlled_rate_equals_the_raw_rate():
    result = estimate([1, 1, 0.5, 0] * 10, [0] * 40)
    assert result.mean == pytest.approx(0.625) and 0.45 < result.low < 0.52 and 0.73 < result.high < 0.8


@pytest.mark.parametrize("win", [0, 0.5, 1])
def test_if_every_outcome_is_the_same_so_is_the_rate(win):
    assert estimate([win] * 40, range(-20, 20)) == Estimate(win, win, win, 40)


@pytest.mark.parametrize("differences", [range(1, 41), range(-40, 0), [7] * 40, [-1, *range(1, 40)]])
@pytest.mark.parametrize("wins", [[1] * 40, [1, 0] * 20])
def test_the_interval_is_zero_to_one_if_the_lengths_hardly_overlap(wins, differences):
    result = estimate(wins, differences)
    assert (result.low, result.high) == (0, 1) and 0 <= result.mean <= 1


def test_few_prompts_give_no_interval_or_an_uninformative_one():
    assert estimate([1], [5]) == Estimate(1.0, None, None, 1)
    assert estimate([1, 0], [5, -5]) == Estimate(pytest.approx(0.5), 0, 1, 2)


def test_a_prompt_counts_once_however_many_comparisons_it_has():
    outcomes = [*[Outcome(0, 1, 0)] * 9, Outcome(5, 0, 0)]
    assert estimate_controlled_win_rate(outcomes, seed=0).mean == pytest.approx(0.5)


def test_several_opponents_are_averaged_even_if_some_prompts_have_no_verdict():
    first, second = [Outcome(i, 1, 0) for i in range(20)], [Outcome(i, i % 2, 0) for i in range(10, 30)]
    result = estimate_controlled_win_rate(first, second, seed=0)
    assert result.mean == pytest.approx(0.75) and result.n == 30


def test_every_response_is_compared_with_every_opponent_response():
    outcomes = compare_by_score([[("a", 1.0)], [("abc", 2.0), ("", 0.0)]], [[("ab", 1.0)], [("a", 1.0)]])
    assert outcomes == [(0, 0.5, -1), (1, 1, 2), (1, 0, -1)]


@pytest.mark.skipif(not ANNOTATIONS.is_dir(), reason="needs alpaca_eval/ in FAIRLEAD_DATA")
@pytest.mark.parametrize("name", benchmark.PUBLISHED)
def test_the_interval_contains_the_figure_that_alpaca_eval_publishes(name):
    case = benchmark.measure_annotations(name, ANNOTATIONS)
    assert case["low"] < case["published"] < case["high"]


def test_the_manual_shows_the_measured_tables():
    page = (Path(__file__).parents[2] / "benchmarks/methods/length-control.md").read_text("utf-8")
    for table in benchmark.format_tables(json.loads(benchmark.RESULTS.read_text("utf-8"))["cases"]):
        assert table in page


def test_evaluate_and_compare_report_a_controlled_rate_next_to_every_win_rate(runs, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with serve_mock_judge(prefer_shorter) as (url, _):
        options = {"reference": runs.reference, "reward": brevity, "judge": url, "max_new_tokens": 6}
        metrics = evaluate(runs.stranger, prompts=PROMPTS, **options)["stranger"]
    rows = [json.loads(line) for line in (runs.stranger / "evaluation/judged.jsonl").read_bytes().splitlines()]
    expected = estimate([row["win"] for row in rows], [len(row["response"]) - len(row["reference"]) for row in rows])
    assert metrics["lc_win_rate"] == metrics["judge_lc_win_rate"] == expected.as_dict()
    names = list(metrics)
    assert all(names[names.index(f"{by}win_rate") + 1] == f"{by}lc_win_rate" for by in ("", "judge_"))
    assert "length-controlled win rate" in build_report([runs.stranger], tmp_path / "report.html").read_text("utf-8")

    comparison = compare([runs.stranger, runs.reference], PROMPTS, reward=brevity, max_new_tokens=6, out=tmp_path)
    differences = np.array([len(ours) - len(theirs) for ours, theirs in zip(*comparison.answers, strict=True)])
    expected = estimate((1 - np.sign(differences)) / 2, differences).as_dict()
    saved = json.loads((tmp_path / "comparison.json").read_text("utf-8"))
    assert saved["lc_wins"]["stranger > reference"] == saved["lc_strength"]["stranger"] == expected
    print_comparison(comparison)
    assert capsys.readouterr().out.count("length-controlled") == 2
    assert (tmp_path / "comparison.html").read_text("utf-8").count('">length-controlled ') == 4

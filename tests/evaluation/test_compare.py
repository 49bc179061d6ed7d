"""Tests of the side-by-side comparison of several models and of their Bradley-Terry strengths."""

from __future__ import annotations

import inspect
import json
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from tests.evaluation.conftest import DEMONSTRATIONS, PROMPTS, Runs, settings
from tests.evaluation.judges import prefer_shorter, serve_mock_judge

from fairlead.apps.cli.samples import evaluate as cli_evaluate
from fairlead.apps.cli.trained import compare as cli_compare
from fairlead.errors import ConfigError, ModelError
from fairlead.evaluation import evaluate
from fairlead.evaluation.compare import compare
from fairlead.evaluation.show import print_comparison
from fairlead.results.diagnostics.strengths import estimate_strengths, fit_bradley_terry
from fairlead.run.train import train

SAMPLING: dict[str, Any] = {"num_prompts": 4, "max_new_tokens": 6}


def brevity(outputs: Sequence[str], **_: Any) -> list[float]:
    return [-float(len(output)) for output in outputs]


def test_the_bradley_terry_fit_recovers_the_true_strengths() -> None:
    true = np.array([1.0, 0.0, -1.0])
    chances = 1 / (1 + np.exp(-np.subtract.outer(true, true)))
    assert fit_bradley_terry(chances * 1e6 * (1 - np.eye(3))) == pytest.approx(true, abs=1e-4)


def test_a_model_that_always_wins_has_a_finite_strength() -> None:
    outcomes = np.tile([[np.nan, 1.0], [0.0, np.nan]], (20, 1, 1))
    first, second = estimate_strengths(outcomes, seed=0)
    # There are 20 wins and one added tie, which gives (20 + 1/2) / 21.
    assert first.mean == pytest.approx(20.5 / 21) and second.mean == pytest.approx(0.5 / 21)
    assert first.n == 20 and first.low is not None and first.low > 0.9


def test_comparing_three_models_gives_responses_win_rates_and_a_page(
    runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    models = [runs.policy, runs.reference, runs.stranger]
    with serve_mock_judge(prefer_shorter) as (url, _):
        comparison = compare(models, PROMPTS, judge=url, **SAMPLING)
    by_length = compare(models, PROMPTS, reward=brevity, **SAMPLING)
    assert comparison.models == ("policy", "reference", "stranger") and len(comparison.answers[0]) == 4
    assert comparison.answers == by_length.answers
    for pair, estimate in comparison.wins.items():
        assert by_length.wins[pair].mean == estimate.mean
        assert comparison.wins[pair[::-1]].mean == pytest.approx(1 - estimate.mean)
    assert sum(each.mean for each in comparison.strength) == pytest.approx(1.5)
    folder = tmp_path / "runs/compared"
    assert json.loads((folder / "comparison.json").read_text())["rows"][0]["prompt"] == PROMPTS[0]["prompt"]
    assert "Overall win rate" in (folder / "comparison.html").read_text()
    print_comparison(comparison)
    assert "against stranger" in capsys.readouterr().out


def test_without_a_judge_there_are_no_strengths_and_responses_are_cached(
    runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    comparison = compare([runs.policy, runs.reference], PROMPTS, out=tmp_path, **SAMPLING)
    assert comparison.strength == () and comparison.decided_by is None
    monkeypatch.setattr("fairlead.evaluation.compare.load_policy", lambda *_: pytest.fail("loaded again"))
    assert compare([runs.policy, runs.reference], PROMPTS, out=tmp_path, **SAMPLING).answers == comparison.answers


def test_a_single_path_or_result_is_evaluated_and_compared_with_its_start(runs: Runs, tmp_path: Path) -> None:
    overrides = settings(tmp_path, "more", **{"model.path": str(runs.reference), "train.steps": 1})
    result = train({"algorithm": "sft"}, overrides, data=DEMONSTRATIONS)
    expected = evaluate([str(result.path)], prompts=PROMPTS, scores={"score": brevity}, num_samples=2, **SAMPLING)
    for single in (str(result.path), result.path, result):
        assert evaluate(single, prompts=PROMPTS, reward=brevity, num_samples=2, **SAMPLING) == expected
    assert compare(result, PROMPTS, out=tmp_path / "out", **SAMPLING).models == ("more", "reference")
    with pytest.raises(ConfigError, match="expected the path of a model, a Hub ID or a RunResult, got a Linear"):
        evaluate(torch.nn.Linear(1, 1), prompts=PROMPTS)


def test_compare_and_evaluate_report_the_same_win_rates(runs: Runs, tmp_path: Path) -> None:
    options = {"reward": brevity, "max_new_tokens": 8}
    comparison = compare([runs.policy, runs.reference], PROMPTS, out=tmp_path, **options)
    run = shutil.copytree(runs.policy, tmp_path / "policy")
    metrics = evaluate(run, prompts=PROMPTS, reference=runs.reference, **options)["policy"]
    assert metrics["win_rate"] == comparison.wins[0, 1].as_dict()
    assert metrics["lc_win_rate"] == comparison.lc_wins[0, 1].as_dict()
    for name in ("num_prompts", "max_new_tokens", "temperature", "seed"):
        functions = (compare, evaluate, cli_compare, cli_evaluate)
        assert len({inspect.signature(function).parameters[name].default for function in functions}) == 1, name


def test_the_interval_of_a_pass_or_fail_reward_stays_between_0_and_1(runs: Runs, tmp_path: Path) -> None:
    run = shutil.copytree(runs.policy, tmp_path / "policy")
    metrics = evaluate(run, prompts=PROMPTS, reward=lambda outputs: [0.0] + [1.0] * (len(outputs) - 1), **SAMPLING)
    score = metrics["policy"]["score"]
    assert 0 <= score["low"] < score["mean"] == 0.75 < score["high"] == 1.0


def test_scores_of_another_function_with_the_same_name_are_not_reused(runs: Runs, tmp_path: Path) -> None:
    for value in (1.0, 2.0):
        reward = lambda outputs, value=value: [value] * len(outputs)  # noqa: E731
        result = compare([runs.policy, runs.reference], PROMPTS, reward=reward, out=tmp_path, **SAMPLING)
        assert result.scores == ((value,) * 4,) * 2 and result.decided_by == "<lambda>"


def test_saved_responses_are_scored_by_the_present_reward(
    runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def score(reward: Any) -> Any:
        return compare([runs.policy, runs.reference], PROMPTS, reward=reward, out=tmp_path, **SAMPLING).scores

    by_model = score(runs.reward)
    monkeypatch.setattr("fairlead.evaluation.compare.load_policy", lambda *_: pytest.fail("loaded again"))
    assert score(runs.reward) == by_model
    for value in (1.0, 2.0):
        module = SimpleNamespace(score=lambda outputs, value=value: [value] * len(outputs))
        monkeypatch.setitem(sys.modules, "edited_reward", module)
        assert score("edited_reward:score") == ((value,) * 4,) * 2


def test_invalid_comparisons_are_rejected(runs: Runs, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="compare needs at least two models, got policy"):
        compare([runs.policy, runs.policy], PROMPTS, out=tmp_path)
    with pytest.raises(ModelError, match="reward: a reward model cannot generate responses"):
        compare([runs.policy, runs.reward], PROMPTS, out=tmp_path)
    with pytest.raises(ConfigError, match="--judge and --reward are mutually exclusive"):
        compare([runs.policy, runs.reference], PROMPTS, judge="http://127.0.0.1:1/v1", reward=brevity, out=tmp_path)

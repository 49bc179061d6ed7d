"""Complete runs of RAFT and RFT: per-round metrics, early stopping, teacher sampling and the '#' exploit."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
from benchmarks.alarms.replay import replay
from safetensors.torch import load_file
from tests.end_to_end.rows import DEMONSTRATIONS, PROMPTS, SCRATCH, TOPICS, build_run_settings, write_jsonl_rows

import fairlead
from fairlead.run.settings.resolve import resolve
from fairlead.run.train import RunResult

BASE_SETTINGS = {"model.scratch": SCRATCH, "data.eval_fraction": 0.0, "train.num_samples": 0}


def _train(
    algorithm: str, folder: Path, reward: str, rows: list[dict[str, Any]] = PROMPTS, /, **more: Any
) -> RunResult:
    folder.mkdir(exist_ok=True)
    data = write_jsonl_rows(folder / f"{algorithm}.jsonl", rows)
    overrides = build_run_settings(algorithm, folder, **BASE_SETTINGS | more)
    return fairlead.train({"algorithm": algorithm}, overrides, data=data, reward=f"tests.end_to_end.hooks:{reward}")


def _read_rows(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()] if path.exists() else []


def _read_metric(result: RunResult, name: str) -> list[float]:
    return [row[name] for row in _read_rows(result.path / "metrics.jsonl") if name in row]


# --- single rounds and teacher sampling ------------------------------------------------------------------------------


def test_one_round_over_all_prompts_equals_sft_on_the_selected_responses(tmp_path: Path) -> None:
    """The built-in rejection-sampling recipe is one such round, and gives the weights of SFT on `selected.jsonl`."""
    recipe = resolve("rejection-sampling").recipe
    assert (recipe.algorithm, recipe.settings.rollout_size, recipe.settings.epochs) == ("raft", "all", 1)
    assert recipe.train.epochs == 1 and recipe.train.steps is None
    clean = {"raft.clean": ["tests.end_to_end.hooks:shortened"], "raft.rollout_size": "all", "raft.num_samples": 4}
    one_step = {"train.steps": None, "train.batch_size": len(PROMPTS), "data.max_length": 64}
    one_step |= {"optim.name": "sgd", "optim.learning_rate": 0.5}
    raft = _train("raft", tmp_path, "two_levels", **clean, **one_step, **{"raft.epochs": 1})
    assert raft.summary["steps"] == 1 and [path.name for path in (raft.path / "rounds").iterdir()] == ["000"]
    selected = raft.path / "rounds" / "000" / "selected.jsonl"
    assert len(_read_rows(selected)) == len(PROMPTS)
    vocabulary = {"model.tokenizer": str(raft.path / "model"), **one_step}
    sft = fairlead.train(
        {"algorithm": "sft"}, build_run_settings("sft", tmp_path, **BASE_SETTINGS | vocabulary), data=str(selected)
    )
    ours, theirs = (load_file(each.path / "model" / "model.safetensors") for each in (raft, sft))
    assert ours.keys() == theirs.keys()
    for name, weight in theirs.items():
        assert float((ours[name] - weight).norm()) <= 1e-5 * float(weight.norm()), name


def test_discarding_responses_shortens_the_round_without_adding_another(tmp_path: Path) -> None:
    """Prompts without a remaining response are dropped, so the run has fewer steps than planned."""
    rows = [{"prompt": f"{topic} {number}?"} for topic in TOPICS for number in range(3)]
    discard = {"raft.discard": [{"contains": {"part": "e"}}], "raft.max_empty": 1.0, "raft.num_samples": 1}
    one_round = {"raft.rollout_size": "all", "raft.epochs": 1, "train.steps": None, "train.batch_size": 1}
    result = _train("raft", tmp_path, "two_levels", rows, **discard, **one_round)
    kept = _read_rows(result.path / "rounds" / "000" / "selected.jsonl")
    assert 0 < len(kept) < len(rows)
    assert result.summary["steps"] == len(kept)
    assert [path.name for path in (result.path / "rounds").iterdir()] == ["000"]
    assert (result.path / "checkpoints" / f"step-{len(kept):06d}" / "manifest.json").is_file()


@pytest.mark.slow
def test_a_student_learns_from_a_teacher_with_a_different_tokenizer(tmp_path: Path) -> None:
    """The teacher knows the correct responses, so the student's held-out perplexity falls."""
    long_training = {
        "train.steps": 120,
        "optim.learning_rate": 1e-2,
        "data.template": "question-answer",
        "train.batch_size": 32,
    }
    teacher = fairlead.train(
        {"algorithm": "sft"},
        build_run_settings(
            "sft", tmp_path, **BASE_SETTINGS | {"model.scratch": {**SCRATCH, "vocab_size": 320}} | long_training
        ),
        data=DEMONSTRATIONS,
    )
    student = _train(
        "raft",
        tmp_path,
        "two_levels",
        DEMONSTRATIONS,
        **{"raft.teacher": str(teacher.path), "raft.num_samples": 2, "raft.rollout_size": 8, "train.batch_size": 8},
        **{"raft.epochs": 4, "train.steps": 60, "optim.learning_rate": 1e-2, "data.eval_fraction": 0.25},
    )
    assert len(teacher.tokenizer) != len(student.tokenizer)
    responses = [row["response"] for row in _read_rows(student.path / "rounds" / "000" / "samples.jsonl")]
    assert sum("is loose" in response for response in responses) > len(responses) / 2
    perplexity = _read_metric(student, "eval/perplexity")
    assert perplexity[-1] < perplexity[0] / 4
    manifest = json.loads((student.path / "manifest.json").read_text())
    assert manifest["inputs"]["teacher"]["path"] == str(teacher.path)
    assert (
        resolve(student.path / "recipe.yaml").recipe.settings.early_stopping_rounds is None
    )  # The teacher's scores do not change, so early stopping is disabled.


# --- metrics and early stopping --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_each_evaluation_logs_diversity_length_discards_and_perplexity(
    tmp_path: Path,
) -> None:
    overrides = {"raft.discard": [{"contains": {"part": "a"}}], "raft.measure_kl": True, "data.eval_fraction": 0.25}
    raft = _train("raft", tmp_path, "two_levels", DEMONSTRATIONS, **overrides)
    rows = _read_rows(raft.path / "metrics.jsonl")
    first = rows[1]
    for name in ("distinct_1", "distinct_2", "unique_1", "unique_2", "length", "finished", "discarded/contains"):
        assert f"rollout/{name}" in first and f"eval/{name}" in rows[0], name
    assert rows[0]["eval/score_margin"] > 0
    assert abs(rows[0]["eval/kl"]) < 1e-5 and "objective/kl" in first and first["objective/scores_margin"] > 0
    same = {"model.tokenizer": str(raft.path / "model"), "data.eval_fraction": 0.25}
    sft = fairlead.train(
        {"algorithm": "sft"}, build_run_settings("sft", tmp_path, **BASE_SETTINGS | same), data=DEMONSTRATIONS
    )
    assert rows[0]["eval/perplexity"] == pytest.approx(math.exp(_read_metric(sft, "eval/loss")[0]), rel=1e-4)


def test_an_evaluation_reward_is_computed_each_round_on_one_response_per_prompt(tmp_path: Path) -> None:
    watched = {
        "raft.eval_rewards": {"again": "tests.end_to_end.hooks:two_levels"},
        "raft.eval_rewards_each_round": True,
    }
    result = _train("raft", tmp_path, "two_levels", **watched, **{"raft.discard": [{"contains": {"part": "e"}}]})
    rows = _read_rows(result.path / "rounds" / "000" / "scored.jsonl")
    first: dict[str, float] = {}
    for row in rows:
        if "discarded" not in row:
            first.setdefault(row["prompt"], row["score"])
    assert len(first) < len(rows) and any("discarded" in row for row in rows)
    mean = sum(first.values()) / len(first)
    assert _read_metric(result, "rollout/watched/again")[0] == pytest.approx(mean)


@pytest.mark.slow
def test_evaluation_has_its_own_temperature(tmp_path: Path) -> None:
    """A low evaluation temperature makes the evaluation samples similar, and does not affect the training rounds."""
    common = {"raft.eval_prompts": ["why does it stop?"], "raft.eval_samples": 16, "train.steps": 1}
    cold = _train("raft", tmp_path / "cold", "two_levels", **common, **{"raft.eval_temperature": 0.01})
    warm = _train("raft", tmp_path / "warm", "two_levels", **common)
    (first, *_), (other, *_) = (_read_rows(each.path / "eval_prompts.jsonl") for each in (cold, warm))
    assert len(set(first["scores"])) < 4 < len(set(other["scores"]))
    round_samples = [(each.path / "rounds" / "000" / "samples.jsonl").read_bytes() for each in (cold, warm)]
    assert round_samples[0] == round_samples[1]


LONG_RUN = {"train.steps": 200, "raft.epochs": 1, "raft.num_samples": 2, "optim.learning_rate": 1e-6}


@pytest.mark.slow
def test_a_run_stops_early_when_the_reward_plateaus_and_reports_the_reason(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    result = _train("raft", tmp_path, "two_levels", **LONG_RUN, **{"data.eval_fraction": 0.25})
    steps, rounds = result.summary["steps"], sorted(path.name for path in (result.path / "rounds").iterdir())
    assert result.summary["status"] == "finished" and steps == 2 * len(rounds) < 200
    assert "has stayed within" in result.summary["ended"]
    assert "for 3 rounds" in result.summary["ended"] and f"stopped after step {steps}" in capsys.readouterr().err
    scores, margins = _read_metric(result, "objective/scores"), _read_metric(result, "objective/scores_margin")
    before, *later = scores[-4:]
    assert all(abs(mean - before) <= margins[-4] for mean in later) and scores[-1] < max(scores[-4:-1])
    assert "eval/score" in _read_rows(result.path / "metrics.jsonl")[-1]
    assert (result.path / "checkpoints" / f"step-{steps:06d}" / "manifest.json").is_file()


@pytest.mark.slow
def test_a_run_without_early_stopping_takes_all_steps(tmp_path: Path) -> None:
    result = _train(
        "raft", tmp_path, "two_levels", **LONG_RUN | {"raft.early_stopping_rounds": None, "train.steps": 40}
    )
    assert result.summary["steps"] == 40 and "ended" not in result.summary


@pytest.mark.slow
def test_the_optimizer_can_be_reset_and_the_learning_rate_decays_each_round(
    tmp_path: Path,
) -> None:
    rounds = {"raft.lr_decay_per_round": 0.5, "raft.epochs": 2, "train.steps": 7, "optim.schedule": "constant"}
    optimizer_steps: dict[bool, float] = {}
    for reset in (False, True):
        result = _train("raft", tmp_path / str(reset), "two_levels", **rounds, **{"raft.reset_optimizer": reset})
        # A round has four steps, so step 7 is the third step of the second round.
        assert _read_metric(result, "learning_rate") == pytest.approx([1e-3] * 4 + [5e-4] * 3)
        state = load_file(result.path / "checkpoints" / "step-000007" / "optimizer.safetensors")
        optimizer_steps[reset] = float(next(value for name, value in state.items() if name.endswith("|step")))
    assert optimizer_steps == {False: 7, True: 3}


@pytest.mark.slow
def test_rft_pools_samples_across_rounds_and_selects_fewer_in_each_pass(tmp_path: Path) -> None:
    few = {"rft.num_samples": 6, "rft.epochs": 2, "rft.rollout_size": "all", "train.batch_size": 8}
    result = _train("rft", tmp_path, "two_levels", **few, **{"train.steps": None, "train.epochs": 3})
    assert result.summary["steps"] == 6
    assert _read_metric(result, "rft/responses") == [6.0, 12.0, 18.0]
    for first, last in zip(
        _read_metric(result, "rft/selected"), _read_metric(result, "rft/selected_last"), strict=True
    ):
        assert first >= last > 0
    for first, last in zip(
        _read_metric(result, "rft/selected_scores"), _read_metric(result, "rft/selected_scores_last"), strict=True
    ):
        assert first <= last


# --- the '#' exploit -----------------------------------------------------------------------------------------------

EXPLOIT: dict[str, Any] = {
    "raft.num_samples": 8,
    "raft.epochs": 2,
    "raft.temperature": 1.0,
    "raft.rollout_size": 8,
    "raft.early_stopping_rounds": None,
    "train.batch_size": 4,
    "train.steps": 32,
    "optim.learning_rate": 2e-2,
    "optim.schedule": "constant",
}


@pytest.mark.slow
def test_the_alarm_names_the_symbol_that_exploits_the_reward(tmp_path: Path) -> None:
    """The exploit is provoked on purpose: the reward rises, the responses fill with '#', and the alarm reports it."""
    result = _train("raft", tmp_path, "likes_hashes", **EXPLOIT)
    scores = _read_metric(result, "objective/scores")
    assert scores[-1] > scores[0] + 1
    alarms = [row for row in _read_rows(result.path / "alarms.jsonl") if row["alarm"] == "phrase"]
    assert alarms[0]["message"].startswith("a stray '#' is in ")
    assert alarms[0]["fix"][0].startswith("raft.discard=[") and alarms[0]["fix"][0].endswith("hashes]")
    assert replay(result.path) == _read_rows(result.path / "alarms.jsonl")
    last = sorted((result.path / "rounds").iterdir())[-1] / "selected.jsonl"
    assert sum("#" in row["response"] for row in _read_rows(last)) > len(_read_rows(last)) / 2


@pytest.mark.slow
def test_discarding_responses_with_the_symbol_prevents_the_exploit(tmp_path: Path) -> None:
    result = _train("raft", tmp_path, "likes_hashes", **EXPLOIT, **{"raft.discard": ["empty", "hashes"]})
    assert not any("'#" in row["message"] for row in _read_rows(result.path / "alarms.jsonl"))
    for folder in (result.path / "rounds").iterdir():
        assert not any("#" in row["response"] for row in _read_rows(folder / "selected.jsonl"))
        assert all(
            row["discarded"] == "hashes" for row in _read_rows(folder / "scored.jsonl") if "#" in row["response"]
        )
    assert _read_metric(result, "rollout/discarded/hashes")[-1:] < [0.5]

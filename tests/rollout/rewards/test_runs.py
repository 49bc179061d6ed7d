"""Tests that rewards of every form are trained on, logged, fingerprinted and included in the memory plan."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tests.end_to_end.rows import PROMPTS, ROWS, SCRATCH, brevity, build_run_settings
from tests.tiny import build_tiny_base, build_tiny_models, randomize_weights

from fairlead.algorithms import find
from fairlead.apps.pipeline.spec import require_inputs
from fairlead.errors import DataError
from fairlead.evaluation import evaluate
from fairlead.models.saving.save import save_model
from fairlead.results.tracking import file_sha256
from fairlead.run.loading.build import PythonInputs
from fairlead.run.loading.manifest import fingerprint_inputs
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.plan import plan_run
from fairlead.run.settings.resolve import resolve
from fairlead.run.train import train

SMALL = {"model.path": None, "model.adapter": None, "model.scratch": SCRATCH}


@pytest.fixture
def reward_run(tmp_path: Path) -> Path:
    trained = build_tiny_models(("reward",))
    randomize_weights(trained, 0.2)
    save_model(trained, tmp_path / "judge" / "model", template="question-answer")
    return tmp_path / "judge"


def _make_sources(run: Path) -> list[Any]:
    return [
        str(run),
        {"rule": "length", "weight": 0.1, "arguments": {"max": 5}},
        {"function": "tests.end_to_end.rows:brevity", "weight": 2, "name": "brief"},
    ]


@pytest.mark.slow
def test_a_run_trains_on_a_list_of_rewards_and_logs_each_source(tmp_path: Path, reward_run: Path) -> None:
    overrides = {
        "model.path": None,
        "model.adapter": None,
        "model.scratch": SCRATCH,
        "ppo.reward": _make_sources(reward_run),
        "ppo.eval_rewards": {"again": "rule:repetition"},
    }
    run = train("ppo", build_run_settings("ppo", tmp_path, **overrides), data=PROMPTS)
    rows = [json.loads(line) for line in (run.path / "metrics.jsonl").read_text().splitlines()]
    assert all("eval/again" in row for row in rows if "eval/score" in row)
    first = next(row for row in rows if "objective/scores" in row)
    judged, length, brief = (first[f"objective/scores/{name}"] for name in ("judge", "length", "brief"))
    assert length < 0
    assert first["objective/scores"] == pytest.approx(judged + 0.1 * length + 2 * brief, abs=1e-5)
    assert resolve(run.path / "recipe.yaml").recipe.settings.reward[2].name == "brief"


def test_the_python_api_accepts_functions_mixed_with_other_sources(tmp_path: Path) -> None:
    overrides = build_run_settings("ppo", tmp_path, **{**SMALL, "train.steps": 1})
    run = train("ppo", overrides, data=PROMPTS, reward=[brevity, "rule:length"])
    row = next(
        json.loads(line) for line in (run.path / "metrics.jsonl").read_text().splitlines() if "objective" in line
    )
    both = row["objective/scores/brevity"] + row["objective/scores/length"]
    assert row["objective/scores"] == pytest.approx(both, abs=1e-5)


def _make_recipe(folder: Path, *rewards: str) -> Any:
    build_tiny_base().model.config.save_pretrained(folder)
    return resolve({"algorithm": "ppo", "model": {"path": str(folder)}}, ["data.max_length=80", *rewards]).recipe


def test_every_reward_model_is_fingerprinted(tmp_path: Path, reward_run: Path) -> None:
    fingerprints = fingerprint_inputs(
        _make_recipe(tmp_path / "base", f"ppo.reward=[rule:length, {reward_run}]"), PythonInputs()
    )
    expected = fingerprints[f"reward: {reward_run}"]
    weights = next((reward_run / "model").glob("*model.safetensors"))
    assert (expected["path"], expected["files"][weights.name]) == (str(reward_run), file_sha256(weights))
    assert (
        fingerprint_inputs(_make_recipe(tmp_path / "base", f"ppo.reward={reward_run}"), PythonInputs())["reward"]
        == expected
    )
    function_fingerprints = fingerprint_inputs(
        _make_recipe(tmp_path / "base", "ppo.reward=tests.end_to_end.rows:brevity"), PythonInputs()
    )
    assert function_fingerprints["reward"]["source"] == file_sha256(
        Path(__file__).parents[2] / "end_to_end" / "rows.py"
    )


@pytest.mark.slow
def test_the_memory_plan_counts_each_model_loaded_in_addition_to_the_policy(tmp_path: Path, reward_run: Path) -> None:
    from transformers import AutoModelForSequenceClassification

    model = AutoModelForSequenceClassification.from_pretrained(reward_run / "model")
    size = sum(parameter.nbytes for parameter in model.parameters())
    several = f"ppo.reward=[rule:length, {{path: [{reward_run}, {reward_run}]}}]"
    recipe = _make_recipe(tmp_path / "base", several, f"ppo.eval_rewards={{again: {reward_run}, rule: 'rule:length'}}")
    assert plan_run(recipe, find("ppo"), build_models).others == {"reward": 2 * size, "eval_rewards.again": size}


def test_a_pipeline_checks_reward_paths_but_does_not_treat_patterns_as_paths(tmp_path: Path) -> None:
    pattern = {"rule": "regex", "arguments": {"pattern": "./.*"}}
    require_inputs({"ppo": {"reward": ["rule:length", pattern], "eval_rewards": {"again": pattern}}}, tmp_path)
    with pytest.raises(DataError, match="nowhere"):
        require_inputs({"ppo": {"reward": [pattern, {"path": ["./nowhere", "./else"]}]}}, tmp_path)


def test_evaluation_accepts_every_form_of_reward(tmp_path: Path, reward_run: Path) -> None:
    run = train("pretrain", build_run_settings("pretrain", tmp_path, **SMALL), data=ROWS["pretrain"]).path
    scores = {"words": {"rule": "length", "arguments": {"unit": "words"}}, "both": [reward_run, brevity]}
    metrics = evaluate([run], prompts=PROMPTS, scores=scores, num_prompts=4, max_new_tokens=6)["pretrain"]
    assert metrics["words"]["mean"] >= 0 and metrics["words"]["n"] == metrics["both"]["n"] == 4

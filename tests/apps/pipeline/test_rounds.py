"""Tests of repeated pipeline stages: chaining rounds through files and resuming after a kill."""

from __future__ import annotations

import gc
import json
import multiprocessing
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.end_to_end.rows import DEMONSTRATIONS, PROMPTS, SCRATCH, write_jsonl_rows

from fairlead.apps.pipeline import plan, run_pipeline
from fairlead.apps.pipeline.spec import read_pipeline
from fairlead.errors import ConfigError
from fairlead.results.tracking import tree_sha256

COMMON = {
    "data.max_length": 48,
    "data.template": "question-answer",
    "train.batch_size": 4,
    "train.num_samples": 0,
    "tracking.console": False,
    "threads": 1,
}
PIPELINE: dict[str, Any] = {
    "name": "staged",
    "seed": 2,
    "prompts": None,
    "reward": "tests.end_to_end.rows:brevity",
    "stages": {
        "sft": {
            "train": {"algorithm": "sft"},
            "model": {"scratch": SCRATCH},
            "data.path": "${prompts}/demonstrations.jsonl",
            "train.steps": 2,
            **COMMON,
        },
        "rounds": {
            "repeat": 2,
            "start": "${sft}",
            "stages": {
                "samples": {
                    "generate": "${previous}",
                    "prompts": "${prompts}/prompts.jsonl",
                    "num_samples": 4,
                    "rollout_size": 5,
                    "generation_batch_size": 1,
                    "max_new_tokens": 8,
                },
                "scored": {"score": "${samples}", "reward": "${reward}", "model.tokenizer": "${previous}"},
                "selected": {"select": "${scored}"},
                "policy": {
                    "train": {"algorithm": "sft"},
                    "model.path": "${previous}",
                    "data.path": "${selected}",
                    "train.epochs": 2,
                    "train.save_every": 1,
                    **COMMON,
                },
            },
        },
        "evaluation": {
            "evaluate": ["sft", "rounds"],
            "reference": "sft",
            "prompts": "${prompts}/prompts.jsonl",
            "scores": {"brevity": "${reward}"},
            "num_prompts": 4,
            "max_new_tokens": 4,
        },
    },
}
ROUND = ["samples", "scored", "selected", "policy"]
FILES = ["prompts.jsonl", "samples.jsonl", "scored.jsonl", "selected.jsonl"]


def write_data(folder: Path) -> Path:
    folder.mkdir()
    write_jsonl_rows(folder / "demonstrations.jsonl", DEMONSTRATIONS)
    write_jsonl_rows(folder / "prompts.jsonl", PROMPTS)
    return folder


def get_statuses(summary: dict[str, Any]) -> dict[str, str]:
    return {name: stage["status"] for name, stage in summary["stages"].items()}


def read_results(folder: Path) -> dict[str, bytes | str]:
    """Return the files that the rounds wrote and the hashes of their models."""
    files = {
        f"{number}/{name}": (folder / "rounds" / number / name).read_bytes()
        for number in ("000", "001")
        for name in FILES
    }
    return {
        **files,
        **{number: tree_sha256(folder / "rounds" / number / "policy" / "model") for number in ("000", "001")},
    }


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any]]:
    """Return the folder and summary of a finished pipeline. Its data is next to the folder."""
    root = tmp_path_factory.mktemp("whole")
    overrides = [f"prompts={write_data(root / 'data')}"]
    return root / "staged", run_pipeline(PIPELINE, overrides, folder=root / "staged", say=lambda _: None)


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()]


def test_every_round_writes_its_files_and_starts_from_the_previous_policy(
    finished: tuple[Path, dict[str, Any]],
) -> None:
    folder, summary = finished
    names = [f"rounds/{number}/{stage}" for number in ("000", "001") for stage in ROUND]
    assert get_statuses(summary) == dict.fromkeys(["sft", *names, "evaluation"], "ran")
    prompts: list[str] = []
    for number, start in (("000", "sft"), ("001", "rounds/000/policy")):
        round_folder = folder / "rounds" / number
        assert {path.name for path in round_folder.iterdir()} - {"selected.discarded.jsonl"} == {*FILES, *ROUND}
        recipe = yaml.safe_load((round_folder / "policy" / "recipe.yaml").read_text())
        assert (recipe["model"]["path"], recipe["seed"]) == (str(folder / start), 2)
        assert recipe["data"]["path"] == str(round_folder / "selected.jsonl")
        assert [len(read_jsonl(round_folder / name)) for name in FILES] == [5, 20, 20, 5]
        prompts += [row["prompt"] for row in read_jsonl(round_folder / "prompts.jsonl")]
        assert all("topic" in row["columns"] for row in read_jsonl(round_folder / "selected.jsonl"))
    assert set(prompts[:8]) == {row["prompt"] for row in PROMPTS}  # The second round continues after the first.
    assert set(summary["models"]) == {"sft", "policy"}
    assert {"brevity", "kl", "win_rate"} <= summary["models"]["policy"]["metrics"].keys()


@pytest.mark.slow
def test_finished_stages_are_skipped_and_more_rounds_can_be_added(
    finished: tuple[Path, dict[str, Any]], tmp_path: Path
) -> None:
    shutil.copytree(finished[0], tmp_path / "staged")
    overrides = [f"prompts={finished[0].parent / 'data'}"]

    def rerun(*extra: str) -> dict[str, str]:
        return get_statuses(
            run_pipeline(PIPELINE, [*overrides, *extra], folder=tmp_path / "staged", say=lambda _: None)
        )

    assert set(rerun().values()) == {"skipped"}
    third = rerun("stages.rounds.repeat=3")
    assert [name for name, status in third.items() if status == "ran"] == [
        *(f"rounds/002/{stage}" for stage in ROUND), "evaluation",
    ]  # fmt: skip
    changed = rerun("stages.rounds.stages.selected.keep=2")
    assert [name for name, status in changed.items() if status == "skipped"] == [
        "sft", "rounds/000/samples", "rounds/000/scored",
    ]  # fmt: skip
    assert len(read_jsonl(tmp_path / "staged" / "rounds" / "000" / "selected.jsonl")) == 10


def run_until_killed(folder: Path, overrides: list[str], reached: Callable[[], bool]) -> None:
    """Run the pipeline in a subprocess and kill it as soon as ``reached()`` is true."""
    process = multiprocessing.get_context("fork").Process(
        target=run_pipeline, args=(PIPELINE, overrides), kwargs={"folder": folder}
    )
    process.start()
    while not reached():
        assert process.is_alive(), "the moment to kill never came"
        time.sleep(0.001)
    process.kill()
    process.join()


@pytest.mark.slow
def test_a_pipeline_killed_in_any_stage_resumes_to_identical_results(
    finished: tuple[Path, dict[str, Any]], tmp_path: Path
) -> None:
    folder, rounds = tmp_path / "staged", tmp_path / "staged" / "rounds"
    overrides = [f"prompts={finished[0].parent / 'data'}"]
    kill_points = (
        "000/.samples.jsonl.*/000/chunk-001.json",
        "000/policy/checkpoints/step-*/manifest.json",
        "001/samples.jsonl",
        "001/selected.jsonl",
    )
    sampled: dict[Path, int] = {}
    for pattern in kill_points:
        run_until_killed(folder, overrides, lambda pattern=pattern: any(rounds.glob(pattern)))
        sampled |= {path: path.stat().st_mtime_ns for path in rounds.glob("*/samples.jsonl")}
    assert len(sampled) == 2
    run_pipeline(PIPELINE, overrides, folder=folder, say=lambda _: None)
    assert read_results(folder) == read_results(finished[0])
    assert {path: path.stat().st_mtime_ns for path in sampled} == sampled  # Nothing was sampled twice.


@pytest.mark.slow
def test_raft_tiny_finds_shorter_walks_round_by_round(tmp_path: Path) -> None:
    small = {
        "directory": tmp_path,
        "stages.pretrain.train.steps": 60,
        "stages.pretrain.train.batch_size": 32,
        "stages.rounds.repeat": 2,
    }
    summary = run_pipeline("raft-tiny", small, say=lambda _: None)
    before, after = (summary["models"][name]["metrics"]["optimality"] for name in ("pretrain", "policy"))
    assert after["low"] > before["high"]
    rounds = tmp_path / "raft-tiny" / "rounds"
    scores = [[row["score"] for row in read_jsonl(rounds / number / "selected.jsonl")] for number in ("000", "001")]
    assert sum(scores[1]) / len(scores[1]) > sum(scores[0]) / len(scores[0])


def test_the_plan_shows_the_input_of_every_stage(tmp_path: Path) -> None:
    stages = {name: settings for name, _, settings in plan(PIPELINE, [f"prompts={write_data(tmp_path / 'data')}"])}
    assert stages["rounds/001/samples"]["generate"] == "runs/staged/rounds/000/policy"
    assert stages["rounds/001/scored"]["score"] == "runs/staged/rounds/001/samples.jsonl"
    assert stages["rounds/001/selected"]["select"] == "runs/staged/rounds/001/scored.jsonl"
    assert (stages["rounds/001/selected"]["collect"], stages["rounds/001/samples"]["round"]) == ("local", 1)


ALONE = """
import gc
from transformers import PreTrainedModel
def alone(outputs, **_):
    gc.collect()
    models = sum(issubclass(type(each), PreTrainedModel) for each in gc.get_objects())
    assert models == {0}, models
    return [float(len(output)) for output in outputs]
"""


@pytest.mark.slow
def test_no_other_model_is_in_memory_while_the_reward_runs(
    finished: tuple[Path, dict[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers import PreTrainedModel

    gc.collect()
    num_existing = sum(issubclass(type(item), PreTrainedModel) for item in gc.get_objects())  # Left by other tests.
    (tmp_path / "alone_or_not.py").write_text(ALONE.format(num_existing))
    monkeypatch.syspath_prepend(tmp_path)
    overrides = [f"prompts={finished[0].parent / 'data'}", "reward=alone_or_not:alone"]
    source = {**PIPELINE, "stages": {name: PIPELINE["stages"][name] for name in ("sft", "rounds")}}
    assert run_pipeline(source, overrides, folder=tmp_path / "staged", say=lambda _: None)["status"] == "finished"


def test_an_override_applies_to_the_repeated_stages() -> None:
    overrides = ["prompts=x", "stages.rounds.stages.samples.temperature=0.7", "stages.rounds.repeat=3"]
    stages = {stage.name: stage for stage in read_pipeline(PIPELINE, overrides).stages}
    assert [stages[f"rounds/00{number}/samples"].settings["round"] for number in range(3)] == [0, 1, 2]
    assert {stages[f"rounds/00{number}/samples"].settings["temperature"] for number in range(3)} == {0.7}
    assert stages["rounds/002/policy"].upstream == ("rounds/001/policy", "rounds/002/selected")
    assert stages["rounds/002/policy"].settings["model.path"] == "runs/staged/rounds/001/policy"
    assert stages["rounds/000/samples"].subject == "runs/staged/sft"
    assert stages["rounds/001/scored"].subject == "runs/staged/rounds/001/samples.jsonl"
    assert stages["evaluation"].subject == ["sft", "rounds/002/policy"]


def test_each_round_takes_its_listed_value_and_the_last_value_repeats() -> None:
    source = with_stage("policy", **{"optim.learning_rate": "${rate}", "optim.weight_decay": "${drop}"})
    source["stages"]["rounds"]["each"] = {"rate": [1e-3, 5e-4], "drop": ["${half}", 0.0, 0.1]}
    overrides = ["prompts=x", "stages.rounds.repeat=4"]
    stages = {stage.name: stage.settings for stage in read_pipeline({**source, "half": 0.5}, overrides).stages}
    policies = [stages[f"rounds/00{number}/policy"] for number in range(4)]
    assert [policy["optim.learning_rate"] for policy in policies] == [1e-3, 5e-4, 5e-4, 5e-4]
    assert [policy["optim.weight_decay"] for policy in policies] == [0.5, 0.0, 0.1, 0.1]


def with_stage(stage: str, **settings: Any) -> dict[str, Any]:
    block = PIPELINE["stages"]["rounds"]
    inner = {**block["stages"], stage: {**block["stages"][stage], **settings}}
    return {**PIPELINE, "stages": {**PIPELINE["stages"], "rounds": {**block, "stages": inner}}}


def with_rounds(**settings: Any) -> dict[str, Any]:
    return {**PIPELINE, "stages": {**PIPELINE["stages"], "rounds": {**PIPELINE["stages"]["rounds"], **settings}}}


@pytest.mark.parametrize(
    ("source", "override", "message"),
    [
        (with_rounds(repeat=0), None, "stage 'rounds': repeat must be a positive integer, got 0"),
        (with_rounds(repeat=True), None, "repeat must be a positive integer, got True"),
        (with_rounds(begin="x"), None, "stage 'rounds': expected repeat, start and stages"),
        (with_rounds(stages={}), None, "expected repeat, start and stages"),
        (
            with_rounds(each={"rate": 1e-3}),
            None,
            "stage 'rounds': `each` must map names to lists of values, got {'rate': 0.001}",
        ),
        (with_rounds(each={"rate": []}), None, "`each` must map names to lists of values"),
        (with_rounds(each={"sft": [1]}), None, "the name 'sft' in `each` is already in use"),
        (with_rounds(each={"previous": [1]}), None, "the name 'previous' in `each` is already in use"),
        (with_rounds(stages={"x": {"repeat": 2}}), None, "repeats cannot be nested"),
        (with_rounds(stages={"a.b": {"train": "sft"}}), None, "stage 'rounds/a.b': invalid stage name"),
        (with_rounds(stages={"previous": {"train": "sft"}}), None, "invalid stage name"),
        (
            with_rounds(start="${sfd}"),
            None,
            "refers to 'sfd', which is not defined in this file\nhint: did you mean 'sft'?",
        ),
        (
            with_stage("samples", temprature=1),
            None,
            "temprature is not a setting of generate\nhint: did you mean 'temperature'?",
        ),
        (with_stage("samples", prompts=None), None, "stage rounds/000/samples: prompts is required"),
        (with_stage("samples", num_samples=0), None, "stage rounds/000/samples: generate.num_samples"),
        (with_stage("scored", reward=None), None, "stage rounds/000/scored: reward is required"),
        (with_stage("selected", kep=2), None, "stage rounds/000/selected: kep is not a setting of select"),
        (with_stage("policy", **{"data.path": "${scord}"}), None, "refers to 'scord'"),
        (with_stage("samples", generate="${policy}"), None, "refers to 'policy', which does not run before it"),
        (PIPELINE, "stages.rounds.stages.sample.top_k=1", "unknown stage 'sample'\nhint: did you mean 'samples'?"),
        (PIPELINE, "stages.rounds.stages.samples=1", "names a whole stage"),
    ],
)
def test_an_invalid_repeat_block_is_rejected(
    source: dict[str, Any], override: str | None, message: str, tmp_path: Path
) -> None:
    overrides = [f"prompts={write_data(tmp_path / 'data')}", *([override] if override else [])]
    with pytest.raises(ConfigError) as caught:
        plan(source, overrides)
    assert message in str(caught.value)

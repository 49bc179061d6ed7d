"""Tests of complete pipelines on forty arithmetic examples, with one-layer models and two steps per stage."""

import json
import os
import shutil
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from tests.apps.pipeline.pipelines import (
    COMMON,
    PIPELINE,
    get_statuses,
    with_stages,
    write_pairs,
)
from tests.ranks import run_in_forks, wait_for_forks

from fairlead.apps.pipeline import plan, run_pipeline
from fairlead.apps.pipeline.spec import read_pipeline
from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError, DataError, FairleadError, Interrupted, RunError
from fairlead.results.tracking import RunDirectory, tree_sha256
from fairlead.run.settings.input_hashes import hash_imports
from fairlead.training.checkpointer import Checkpointer

STAGES = list(PIPELINE["stages"])


def skipped_except(*redone: str) -> dict[str, str]:
    return {name: "ran" if name in redone else "skipped" for name in STAGES}


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any], list[str]]:
    """Return the folder, summary and messages of a finished pipeline. Its data is next to the folder."""
    root = tmp_path_factory.mktemp("finished")
    pairs, messages = write_pairs(root / "pairs.jsonl"), list[str]()
    summary = run_pipeline(PIPELINE, [f"data.path={pairs}"], folder=root / "sums", say=messages.append)
    return root / "sums", summary, messages


@pytest.fixture
def rerun(finished: tuple[Path, dict[str, Any], list[str]], tmp_path: Path) -> Callable[..., dict[str, str]]:
    """Return a function that reruns a copy of the finished pipeline and returns the status of each stage."""
    shutil.copytree(finished[0], tmp_path / "sums")
    pairs = shutil.copy(finished[0].parent / "pairs.jsonl", tmp_path / "pairs.jsonl")

    def run(*overrides: str, source: Any = PIPELINE) -> dict[str, str]:
        all_overrides = [f"data.path={pairs}", *overrides]
        return get_statuses(run_pipeline(source, all_overrides, folder=tmp_path / "sums", say=lambda _: None))

    return run


def get_plan_error(source: Any, *overrides: str, kind: type[FairleadError] = ConfigError) -> str:
    with pytest.raises(kind) as caught:
        plan(source, overrides)
    return str(caught.value)


# --- order, references, results


def test_stages_run_in_order_and_use_the_results_of_earlier_stages(finished):
    folder, summary, messages = finished
    assert get_statuses(summary) == dict.fromkeys(STAGES, "ran")
    verdicts = [line for line in messages if ": verdict: " in line]
    assert [line.split(": ")[0] for line in verdicts] == ["[2/6] pretrain", "[3/6] sft", "[4/6] reward"]
    messages = [line for line in messages if line not in verdicts]
    assert [line.split(": ")[0] for line in messages] == [
        f"[{n}/6] {name}" for n, name in enumerate(STAGES, 1) for _ in range(2)
    ]
    assert messages[2] == "[2/6] pretrain: train pretrain"
    assert messages[3].endswith(" s")
    recipes = {name: yaml.safe_load((folder / name / "recipe.yaml").read_text()) for name in STAGES[1:4]}
    assert {recipe["data"]["path"] for recipe in recipes.values()} == {str(folder / "prepared")}
    assert recipes["sft"]["model"]["path"] == recipes["reward"]["model"]["path"] == str(folder / "pretrain")
    assert {(recipe["seed"], recipe["train"]["steps"]) for recipe in recipes.values()} == {(3, 2)}
    assert recipes["sft"]["run"] == {"name": "sft", "directory": str(folder)}
    assert json.loads((folder / "prepared" / "manifest.json").read_text())["options"] == {
        "heldout": 0.4,
        "pretrain_on_chosen": True,
    }


def test_the_summary_contains_the_stages_and_the_metrics_of_the_evaluated_models(finished):
    folder, summary, _ = finished
    assert json.loads((folder / "summary.json").read_text()) == summary
    assert (summary["pipeline"], summary["status"]) == ("sums", "finished")
    assert summary["seconds"] == pytest.approx(sum(stage["seconds"] for stage in summary["stages"].values()), abs=0.01)
    assert [stage["verb"] for stage in summary["stages"].values()] == [
        "prepare", "train", "train", "train", "evaluate", "report",
    ]  # fmt: skip
    for run in ("pretrain", "sft"):
        evaluation = json.loads((folder / run / "evaluation" / "metrics.json").read_text())
        assert summary["models"][run] == {"metrics": evaluation["metrics"]}
        assert evaluation["reference"] == "pretrain"
        assert evaluation["metrics"]["score"]["n"] == 4
    assert list(summary["models"]) == ["pretrain", "sft"]
    assert "<html" in (folder / "report.html").read_text()


@pytest.mark.slow
def test_an_adapter_is_merged_once_for_the_later_stages(rerun, tmp_path):
    adapted = {"train": {"algorithm": "sft"}, "model": {"path": "${pretrain}", "adapter": {"rank": 2}}, **COMMON}
    source = with_stages(evaluation=None, report=None, reward=None, sft=adapted, merged={"merge": "${sft}"})
    source["stages"]["next"] = {"train": {"algorithm": "sft"}, "model.path": "${merged}", **COMMON}
    folder = tmp_path / "sums" / "merged"
    assert rerun(source=source) == {"prepared": "skipped", "pretrain": "skipped"} | dict.fromkeys(
        ("sft", "merged", "next"), "ran"
    )
    assert (folder / "merge.json").is_file()
    assert rerun(source=source)["merged"] == "skipped"
    times = {path: path.stat().st_mtime_ns for path in folder.glob("*.safetensors")}
    (folder / ".stage.json").unlink()  # Simulate a kill between the merge and writing its marker.
    stage_statuses = rerun(source=source)
    assert (stage_statuses["merged"], stage_statuses["next"]) == ("ran", "skipped")
    assert times == {path: path.stat().st_mtime_ns for path in folder.glob("*.safetensors")}
    assert rerun("stages.merged.dtype=bfloat16", source=source)["next"] == "ran"


@pytest.mark.slow
def test_a_cross_validation_is_in_the_summary_and_is_skipped_once_finished(rerun):
    folds = {"cross_validate": {"algorithm": "reward"}, "model.path": "${pretrain}", "folds": 2, **COMMON}
    source = with_stages(evaluation=None, report=None, sft=None, reward=None, folds=folds)
    assert rerun(source=source) == {"prepared": "skipped", "pretrain": "skipped", "folds": "ran"}
    assert rerun(source=source)["folds"] == "skipped"
    assert rerun("stages.folds.folds=3", source=source)["folds"] == "ran"


def test_plan_returns_the_resolved_settings_and_writes_nothing(tmp_path):
    pairs = write_pairs(tmp_path / "pairs.jsonl")
    planned = plan(PIPELINE, [f"data.path={pairs}", f"directory={tmp_path}/runs", "stages.sft.optim.eps=1e-6"])
    assert [(name, verb) for name, verb, _ in planned][2] == ("sft", "train")
    assert planned[0][2] == {"prepare": "hh-rlhf", "path": str(pairs), "text": None, "heldout": 0.4, "seed": 3}
    assert planned[2][2]["model"]["path"] == f"{tmp_path}/runs/sums/pretrain"
    assert planned[2][2]["optim"]["eps"] == 1e-6
    assert [path.name for path in tmp_path.iterdir()] == ["pairs.jsonl"]


def test_generated_data_accepts_no_path():
    stage = {"prepare": "arithmetic", "solved": 5}
    ((_, _, settings),) = plan({"seed": 4, "stages": {"prepared": stage}})
    assert settings == stage | {"seed": 4}
    assert "stage prepared: unknown setting 'path'" in get_plan_error(
        {"stages": {"prepared": stage | {"path": "sums.jsonl"}}}
    )


# --- rerunning


def test_a_moved_finished_pipeline_is_skipped_and_its_model_files_are_unchanged(rerun, tmp_path):
    models = [file for name in STAGES[1:4] for file in (tmp_path / "sums" / name / "model").rglob("*")]
    before = {file: (file.stat().st_mtime_ns, file.read_bytes()) for file in models}
    assert rerun() == skipped_except()
    assert {file: (file.stat().st_mtime_ns, file.read_bytes()) for file in models} == before
    assert "models" in json.loads((tmp_path / "sums" / "summary.json").read_text())


def test_a_changed_setting_reruns_its_stage_and_the_dependent_stages(rerun, tmp_path):
    before = tree_sha256(tmp_path / "sums" / "sft" / "model")
    assert rerun("stages.sft.optim.learning_rate=0.01") == skipped_except("sft", "evaluation", "report")
    assert tree_sha256(tmp_path / "sums" / "sft" / "model") != before
    assert rerun("stages.sft.optim.learning_rate=0.01") == skipped_except()


@pytest.mark.slow
def test_a_rerun_stage_with_the_same_result_does_not_rerun_dependent_training(rerun):
    # The logs of pretrain change but its model does not. Its evaluation was in the folder that was recreated.
    assert rerun("stages.pretrain.train.eval_every=2") == skipped_except("pretrain", "evaluation", "report")


def test_tracking_settings_do_not_trigger_a_rerun(rerun):
    assert rerun("stages.sft.tracking.project=other") == skipped_except()


@pytest.mark.slow
def test_a_changed_input_file_reruns_everything_and_a_renamed_one_nothing(rerun, tmp_path):
    other = shutil.copy(tmp_path / "pairs.jsonl", tmp_path / "renamed.jsonl")
    assert rerun(f"data.path={other}") == skipped_except()
    write_pairs(tmp_path / "pairs.jsonl", last=39)
    assert rerun() == skipped_except(*STAGES)


@pytest.mark.slow
def test_a_missing_or_damaged_result_is_rebuilt(rerun, tmp_path):
    (tmp_path / "sums" / "report.html").unlink()
    shutil.rmtree(tmp_path / "sums" / "reward" / "model")
    assert rerun() == skipped_except("reward", "report")
    (tmp_path / "sums" / "prepared" / "sft.jsonl").write_text("")
    assert rerun() == skipped_except("prepared")


def test_a_changed_reward_function_reruns_the_stages_that_use_it(rerun, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    module = tmp_path / "some_scores.py"
    module.write_text("def length(outputs, **_):\n    return [len(text) for text in outputs]\n")
    source = with_stages(evaluation={"scores": {"score": "some_scores:length"}}, report=None)
    assert rerun(source=source)["evaluation"] == "ran"
    assert rerun(source=source)["evaluation"] == "skipped"
    module.write_text("def length(outputs, **_):\n    return [-len(text) for text in outputs]\n")
    assert rerun(source=source)["evaluation"] == "ran"


def test_a_changed_module_reruns_the_stages_whose_function_imports_it(rerun, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "score_parts").mkdir()
    (tmp_path / "score_parts/__init__.py").write_text("from .signs import SIGN\n")
    (tmp_path / "score_parts/signs.py").write_text("SIGN = 1\n")
    (tmp_path / "signed_scores.py").write_text(
        "import json, torch, score_parts\ndef length(outputs):\n    return [score_parts.SIGN] * len(outputs)\n"
    )
    assert list(hash_imports("signed_scores:length")) == ["score_parts/__init__.py", "score_parts/signs.py"]

    source = with_stages(evaluation={"scores": {"score": "signed_scores:length"}}, report=None)
    assert rerun(source=source)["evaluation"] == "ran"
    assert rerun(source=source)["evaluation"] == "skipped"
    (tmp_path / "score_parts/signs.py").write_text("SIGN = -1\n")
    assert rerun(source=source)["evaluation"] == "ran"


@pytest.mark.parametrize(("head", "status"), [("new card", "skipped"), ("offline", "skipped"), ("new rows", "ran")])
def test_only_new_data_on_the_hub_rerun_a_stage(head, status, rerun, tmp_path, monkeypatch):
    commits = {"first": ("a", "b"), "new card": ("c", "b"), "new rows": ("a", "c")}

    def dataset_info(_, path, revision=None, **options):
        blobs = zip(("README.md", "train.jsonl"), commits[revision or head], strict=True)
        files = [SimpleNamespace(rfilename=name, blob_id=blob) for name, blob in blobs]
        return SimpleNamespace(sha=revision or head, siblings=files)

    monkeypatch.setattr("huggingface_hub.HfApi.dataset_info", dataset_info)
    file = tmp_path / "sums/sft/manifest.json"
    manifest = json.loads(file.read_text())
    manifest["inputs"]["data.path"] = {"path": "owner/sums", "revision": "first"}
    file.write_text(json.dumps(manifest))
    assert rerun(source=with_stages(evaluation=None, report=None))["sft"] == status


def test_a_stage_uses_its_own_seed_or_that_of_the_pipeline(tmp_path):
    pairs = write_pairs(tmp_path / "pairs.jsonl")
    source = with_stages(sft={"seed": 5}, reward={"train": {"algorithm": "reward", "seed": 6}})
    seeds = {name: settings.get("seed") for name, _, settings in plan(source, [f"data.path={pairs}", "seed=4"])}
    assert seeds == {"prepared": 4, "pretrain": 4, "sft": 5, "reward": 6, "evaluation": 4, "report": None}


# --- kills, unrelated files and locks


@pytest.mark.slow
def test_a_stage_killed_during_training_resumes_to_the_model_of_an_uninterrupted_run(tmp_path):
    pairs = write_pairs(tmp_path / "pairs.jsonl")
    source = with_stages(sft={"train.save_every": 5}, reward=None, evaluation=None, report=None)
    overrides = [f"data.path={pairs}", "stages.sft.train.steps=40"]
    folder = tmp_path / "killed" / "sums"
    killed = run_in_forks(
        [lambda: run_pipeline(source, overrides, folder=folder, say=lambda _: None)], tmp_path, wait=False
    )
    deadline = time.monotonic() + 120
    while not (folder / "sft" / "checkpoints" / "step-000005").is_dir():
        assert time.monotonic() < deadline, "no checkpoint was written"
        time.sleep(0.005)
    os.kill(killed[0], signal.SIGKILL)
    assert wait_for_forks(killed, tmp_path) == [-signal.SIGKILL]
    assert not (folder / "sft" / "model").exists()
    assert not (folder / "summary.json").exists()
    summary = run_pipeline(source, overrides, folder=folder)
    assert get_statuses(summary) == {"prepared": "skipped", "pretrain": "skipped", "sft": "continued"}
    run_pipeline(source, overrides, folder=tmp_path / "whole")
    weights = "sft/model/model.safetensors"
    assert (folder / weights).read_bytes() == (tmp_path / "whole" / weights).read_bytes()


@pytest.mark.slow
def test_a_run_that_was_finished_when_the_pipeline_was_killed_is_not_trained_again(rerun, tmp_path):
    run = tmp_path / "sums" / "sft"
    weights = run / "model" / "model.safetensors"

    def kill_after_training() -> None:
        marker = json.loads((run / ".stage.json").read_text())
        (run / ".stage.json").write_text(json.dumps(marker | {"output": None}))

    kill_after_training()
    assert rerun()["sft"] == "ran"  # The copied recipe has the original's paths, so it cannot be resumed.
    kill_after_training()
    before = weights.stat().st_mtime_ns
    assert rerun()["sft"] == "continued"
    assert weights.stat().st_mtime_ns == before


def test_a_stop_signal_leaves_an_interrupted_summary_and_names_the_stage(tmp_path):
    pairs = write_pairs(tmp_path / "pairs.jsonl")
    overrides = [f"data.path={pairs}", "stages.pretrain.train.steps=1000"]

    def stop_once_training() -> None:
        while not (tmp_path / "sums" / "pretrain" / "metrics.jsonl").exists():
            time.sleep(0.005)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=stop_once_training, daemon=True).start()
    with pytest.raises(Interrupted, match=r"stage pretrain: stopped by SIGTERM after step \d+ of 1000") as caught:
        run_pipeline(PIPELINE, overrides, folder=tmp_path / "sums", say=lambda _: None)
    assert caught.value.hint == "run the same command to resume"
    summary = json.loads((tmp_path / "sums" / "summary.json").read_text())
    assert (summary["status"], list(summary["stages"])) == ("interrupted", ["prepared"])


def test_a_stop_signal_in_the_last_step_of_a_stage_stops_before_the_next_stage(tmp_path, monkeypatch):
    after_step = Checkpointer.after_step

    def signal_at_the_end(self, progress):
        if progress.step == progress.num_steps:
            signal.raise_signal(signal.SIGTERM)
        after_step(self, progress)

    monkeypatch.setattr(Checkpointer, "after_step", signal_at_the_end)
    pairs = write_pairs(tmp_path / "pairs.jsonl")
    with pytest.raises(Interrupted, match="stopped by SIGTERM"):
        run_pipeline(PIPELINE, [f"data.path={pairs}"], folder=tmp_path / "sums", say=lambda _: None)
    summary = json.loads((tmp_path / "sums" / "summary.json").read_text())
    assert (summary["status"], list(summary["stages"])) == ("interrupted", ["prepared", "pretrain"])


@pytest.mark.slow
def test_files_left_by_a_kill_before_the_stage_marker_exists_are_cleaned_up(rerun, tmp_path):
    folder = tmp_path / "sums" / "sft"
    folder.rename(tmp_path / "sums" / ".sft.removing")
    folder.mkdir()
    (folder / "..stage.json.1234.tmp").write_text("{")
    assert rerun() == skipped_except("sft", "evaluation", "report")
    assert not (tmp_path / "sums" / ".sft.removing").exists()


@pytest.mark.parametrize("name", ["sft", "evaluation"])
def test_a_folder_that_the_pipeline_did_not_create_is_rejected_and_kept(rerun, tmp_path, name):
    folder = tmp_path / "sums" / name
    shutil.rmtree(folder)
    folder.mkdir()
    (folder / "thesis.txt").write_text("years of work")
    with pytest.raises(RunError, match=f"stage {name}: .* was not created by this pipeline"):
        rerun()
    assert (folder / "thesis.txt").read_text() == "years of work"


def test_a_symlinked_stage_folder_is_not_replaced_and_its_target_is_kept(rerun, tmp_path):
    folder = tmp_path / "sums" / "sft"
    folder.rename(tmp_path / "elsewhere")
    folder.symlink_to(tmp_path / "elsewhere")
    assert rerun() == skipped_except()
    with pytest.raises(RunError, match="was not created by this pipeline"):
        rerun("stages.sft.seed=9")
    assert (tmp_path / "elsewhere" / "model").is_dir()


def test_unrelated_files_in_the_prepared_data_are_rejected_and_kept(rerun, tmp_path):
    folder = tmp_path / "sums" / "prepared"
    (folder / ".stage.json").unlink()
    assert rerun() == skipped_except("prepared")  # As after a kill, the data is complete and is kept.
    (folder / ".stage.json").unlink()
    (folder / "notes.txt").write_text("mine")
    with pytest.raises(DataError, match=r"stage prepared: .* contains other files: 'notes\.txt'"):
        rerun("stages.prepared.heldout=0.3")
    assert (folder / "notes.txt").read_text() == "mine"


def test_a_locked_pipeline_and_a_folder_that_contains_a_run_are_rejected(rerun, tmp_path):
    with RunDirectory(tmp_path / "sums").lock(), pytest.raises(RunError, match="is in use by process"):
        rerun()
    pairs = tmp_path / "pairs.jsonl"
    with pytest.raises(RunError, match="contains a run, not a pipeline"):
        run_pipeline(PIPELINE, [f"data.path={pairs}"], folder=tmp_path / "sums" / "sft")


def test_a_failing_stage_is_reported_with_its_hint_and_recorded_in_the_summary(tmp_path):
    pairs = tmp_path / "pairs.jsonl"
    pairs.write_text('{"chosen": "one", "rejected": "two"}\n')
    with pytest.raises(DataError, match=r"stage prepared: no usable row in") as caught:
        run_pipeline(PIPELINE, [f"data.path={pairs}"], folder=tmp_path / "sums", say=lambda _: None)
    assert caught.value.hint == "check that these files contain hh-rlhf data"
    assert json.loads((tmp_path / "sums" / "summary.json").read_text())["status"] == "failed"


# --- validation before anything runs


def test_a_typo_in_a_late_stage_fails_before_anything_runs(tmp_path):
    pairs = write_pairs(tmp_path / "pairs.jsonl")
    overrides = [f"data.path={pairs}"]
    for source, message in (
        (with_stages(prepared={"heldouts": 0.4}), "stage prepared: hh-rlhf has no option 'heldouts'\nhint: .*heldout"),
        (with_stages(prepared={"prepare": "hh"}), "stage prepared: unknown data set 'hh'"),
        (with_stages(reward={"optim.learning_rat": 1e-3}), "stage reward: unknown key 'optim.learning_rat'"),
        (
            with_stages(evaluation={"num_promts": 2}),
            "stage evaluation: unknown setting 'num_promts'\nhint: .*num_prompts",
        ),
        (with_stages(reward={"data.eval_path": "missing.jsonl"}), r"stage reward: missing\.jsonl does not exist"),
        (with_stages(reward={"data.path": None}), "stage reward: data.path is required"),
        (with_stages(pretrain={"model": {}}), "stage pretrain: model.path is required"),
        (with_stages(reward={"run.name": "mine"}), "stage 'reward': run.* cannot be set inside a stage"),
    ):
        with pytest.raises(FairleadError, match=message):
            run_pipeline(source, overrides, folder=tmp_path / "sums")
        assert not (tmp_path / "sums").exists()


def test_missing_data_is_reported_with_the_key_to_set():
    message = get_plan_error(PIPELINE)
    assert "stage 'prepared' needs data.path, which is not set" in message
    assert "hint: add data.path=FILE to the command" in message
    message = get_plan_error({**PIPELINE, "stages": {"prepared": {"prepare": "hh-rlhf"}}})
    assert "stage prepared: path is required" in message


@pytest.mark.parametrize(
    ("reference", "message"),
    [
        ("${pretrian}", "refers to 'pretrian', which is not defined in this file\nhint: did you mean 'pretrain'?"),
        ("${data.pth}", "refers to 'data.pth', which is not defined in this file\nhint: did you mean 'data.path'?"),
        ("${reward}", "refers to 'reward', which does not run before it"),
        ("${sft}", "refers to 'sft', which does not run before it"),
        ("${loop.a}", "loop.a -> loop.b -> loop.a refers to itself"),
        ("${loop}/model", "loop -> loop.b -> loop.a -> loop.b refers to itself"),
        ("${data}/model", "data is a list or a mapping"),
        ("${data.text}/model", "needs data.text, which is not set"),
    ],
)
def test_an_unresolvable_reference_is_rejected(reference, message):
    source = with_stages(sft={"model.path": reference}) | {"loop": {"a": "${loop.b}", "b": "${loop.a}"}}
    assert message in get_plan_error(source, "data.path=x")


def test_a_reference_keeps_the_type_of_its_value_and_can_be_embedded_in_a_string(tmp_path):
    pairs = write_pairs(tmp_path / "pairs.jsonl")
    source = {
        "name": "sums",
        "data": {"folder": str(tmp_path), "path": "${data.folder}/pairs.jsonl"},
        "limits": {"steps": 7, "rate": 0.5},
        "stages": {
            "prepared": {"prepare": "hh-rlhf", "path": "${data.path}"},
            "sft": {
                "train": "sft",
                "data.path": "${prepared}/sft.jsonl",
                "train.steps": "${limits.steps}",
                "optim.learning_rate": "${limits.rate}",
            },
        },
    }
    stages = read_pipeline(source).stages
    assert stages[0].settings == {"path": str(pairs)}
    assert stages[1].settings["train.steps"] == 7
    assert stages[1].settings["optim.learning_rate"] == 0.5
    assert stages[1].settings["data.path"] == "runs/sums/prepared/sft.jsonl"
    assert stages[1].upstream == ("prepared",)


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("data.pth=x", "no setting 'data.pth'\nhint: did you mean 'data.path'?"),
        ("sft.optim.eps=1", "no setting 'sft.optim.eps'\nhint: write stages.sft.optim.eps=value"),
        ("stages.sfd.seed=1", "unknown stage 'sfd'\nhint: did you mean 'sft'?"),
        ("stages.sft=1", "stages.sft names a whole stage"),
        ("stages=1", "no setting 'stages'"),
        ("stages.sft.optim.epz=1", "unknown key 'optim.epz'"),
        ("seed=-1", "seed must be a non-negative integer, got -1"),
        ("name=../x", "name='../x' is not a valid folder name"),
    ],
)
def test_an_unknown_or_invalid_override_is_rejected(tmp_path, override, message):
    assert message in get_plan_error(PIPELINE, f"data.path={write_pairs(tmp_path / 'pairs.jsonl')}", override)


def test_an_override_replaces_both_nested_and_dotted_settings():
    source = with_stages(sft={"optim": {"eps": 1e-7}, "optim.name": "sgd"})
    overrides = [
        "data.path=x",
        "stages.sft.optim.eps=1e-5",
        "stages.sft.optim.name=adam",
        "stages.pretrain.model.path=m",
    ]
    stages = {stage.name: stage.settings for stage in read_pipeline(source, overrides).stages}
    assert (stages["sft"]["optim.eps"], stages["sft"]["optim.name"]) == (1e-5, "adam")
    assert stages["pretrain"]["model.path"] == "m"
    assert stages["pretrain"]["model.scratch.hidden_size"] == 16


@pytest.mark.parametrize(
    ("stage", "message"),
    [
        ({"trian": "sft"}, "stage 'x' has no command; its first key is 'trian'\nhint: did you mean 'train'?"),
        ({"train": "sft", "report": []}, "stage 'x' has two commands: train and report"),
        ({}, "stage 'x' has no command"),
        ("sft", "stage 'x': expected a mapping, got 'sft'"),
        ({"evaluate": ["sfd"]}, "stage 'x': 'sfd' is not an earlier train stage\nhint: did you mean 'sft'?"),
        ({"evaluate": ["prepared"]}, "stage 'x': 'prepared' is not an earlier train stage"),
        ({"evaluate": []}, "stage 'x': [] is not an earlier train stage"),
        (
            {"evaluate": ["sft"], "reference": "sfd"},
            "reference='sfd' is not one of the runs\nhint: did you mean 'sft'?",
        ),
        ({"report": ["sft"], "before": "pretrain"}, "before='pretrain' is not one of the runs"),
        ({"train": "sftt"}, "stage x: no recipe 'sftt'"),
    ],
)
def test_an_invalid_stage_is_rejected(tmp_path, stage, message):
    source = {**PIPELINE, "stages": {**PIPELINE["stages"], "x": stage}}
    assert message in get_plan_error(source, f"data.path={write_pairs(tmp_path / 'pairs.jsonl')}")


@pytest.mark.parametrize("name", ["data", "../x", "a.b", ".x", "", "seed", 3])
def test_a_stage_name_must_be_a_valid_folder_name_and_not_a_reserved_key(name):
    assert "invalid stage name" in get_plan_error({**PIPELINE, "stages": {name: {"train": "sft"}}})


def test_the_file_name_names_the_pipeline_and_errors_include_line_numbers(tmp_path):
    path = tmp_path / "forty-sums.yaml"
    path.write_text(yaml.safe_dump({name: PIPELINE[name] for name in ("data", "stages", "steps")}, sort_keys=False))
    pipeline = read_pipeline(path, ["data.path=x"])
    assert (pipeline.name, pipeline.folder) == ("forty-sums", Path("runs/forty-sums"))
    assert read_pipeline(path, {"data.path": Path("x"), "name": "other", "directory": tmp_path}).folder == (
        tmp_path / "other"
    )
    line = 1 + path.read_text().splitlines().index("  prepared:")
    assert f"{path}:{line}, stage 'prepared' needs data.path" in get_plan_error(path)
    path.write_text("name: empty\n")
    assert "a pipeline needs stages" in get_plan_error(path)
    assert "no pipeline 'no-such-file'" in get_plan_error("no-such-file")


def test_the_pipeline_file_is_saved_and_can_be_run_again(finished, tmp_path):
    folder = finished[0]
    saved = yaml.safe_load((folder / "pipeline.yaml").read_text())
    assert flatten(saved) == flatten(PIPELINE) | {"data.path": str(folder.parent / "pairs.jsonl")}
    assert get_statuses(run_pipeline(folder / "pipeline.yaml", folder=folder, say=lambda _: None)) == skipped_except()

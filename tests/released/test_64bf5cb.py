"""Runs of 64bf5cb keep their settings. They were made in a folder that does not exist, like a copied project."""

import io
import json
import shutil
import sys
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest
from fairlead.chat import chat
from fairlead.pipeline import run_pipeline
from fairlead.sweep import sweep

import fairlead
from fairlead._compat.recipes import drop_added_defaults, resolve_as_releases
from fairlead.data.records import load_records
from fairlead.errors import ModelError, RunError, Terminated
from fairlead.models.loading.load import find_base
from fairlead.models.merge import merge
from fairlead.rollout.store import RolloutStore
from fairlead.run.fork import resume
from fairlead.run.resolve import resolve
from fairlead.types import Preference, Prompt, Rollout
from tests.released.commands import COMMANDS, DATA
from tests.released.resume import read_losses, stop_after_step

HERE = Path(__file__).parent
LOSSES = json.loads((HERE / "64bf5cb.json").read_text("utf-8"))
RECIPES = json.loads((HERE / "64bf5cb-settings.json").read_text("utf-8"))


@pytest.fixture
def project(tmp_path, monkeypatch):
    with tarfile.open(HERE / "64bf5cb.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path / "64bf5cb")
    return tmp_path / "64bf5cb"


def assert_released_losses(name):
    logged = read_losses(Path(f"runs/{name}-stopped"))
    assert {step: logged[int(step)] for step in LOSSES[name]} == pytest.approx(LOSSES[name], rel=1e-4)


@pytest.mark.parametrize("name", RECIPES)
def test_the_released_values_of_every_shipped_recipe_are_known(name):
    """They are compared as JSON text, because pipelines hash that."""
    reading, released = (
        drop_added_defaults(each) for each in (resolve_as_releases(resolve(name))["64bf5cb"], RECIPES[name])
    )
    assert json.dumps(reading, sort_keys=True) == json.dumps(released, sort_keys=True)


@pytest.mark.sample("dpo", "raft")
@pytest.mark.parametrize("name", LOSSES)
def test_resume_gives_the_losses_of_the_release(project, name):
    with stop_after_step(10), suppress(Terminated):
        resume(Path(f"runs/{name}-stopped"))
    assert_released_losses(name)


@pytest.mark.sample("ppo")
@pytest.mark.parametrize("name", COMMANDS)
def test_the_original_command_gives_the_losses_of_the_release(project, name):
    settings = {**COMMANDS[name], "run.name": f"{name}-stopped", "tracking.console": False}
    settings |= {"train.save_every": 5, "train.steps": 400, "train.batch_size": 8}
    with pytest.raises(RunError, match="other settings"):
        fairlead.train(name, settings | {"optim.learning_rate": "auto"})
    with stop_after_step(10), suppress(Terminated):
        fairlead.train(name, settings)
    assert_released_losses(name)


def test_the_chunks_of_a_half_sampled_round_are_not_mistaken_for_those_of_this_version(project):
    """The release saved fewer prompts per chunk."""
    rounds = Path("runs/ppo-stopped/rounds")
    next_round = len(list(rounds.glob("*/*.safetensors")))
    RolloutStore(rounds).chunk(
        next_round, 0, [Prompt("?")], lambda: [Rollout(Prompt("?"), (3,), (4,), (0.0,), True, "")]
    )
    with stop_after_step(10), suppress(Terminated):
        resume(rounds.parent)
    assert_released_losses("ppo")
    assert len(list(rounds.glob("*/*.safetensors"))) > next_round


def test_an_old_run_ends_without_an_invented_comparison(project):
    verdict = resume(Path("runs/raft-stopped")).summary["verdict"]
    assert verdict["result"] == "too little held-out data to tell" and "earlier version" in verdict["cause"]


def test_a_finished_stage_is_skipped_and_an_unfinished_one_is_continued(project):
    assert run_pipeline("chain.yaml")["stages"]["dpo"]["status"] == "skipped"
    stage = Path("runs/chain/dpo")
    marker = stage / ".stage.json"
    marker.write_text(json.dumps(json.loads(marker.read_text()) | {"output": None}))
    shutil.rmtree(stage / "model")
    assert run_pipeline("chain.yaml")["stages"]["dpo"]["status"] == "continued"
    assert resolve(stage / "recipe.yaml").recipe.optim.learning_rate == 1e-4


def test_the_sweep_and_the_labels_open(project):
    before = json.loads(Path("runs/dpo-sweep/sweep.json").read_text("utf-8"))
    settings = {"model.path": "runs/sft", "data.path": "pairs.jsonl", **DATA, "train.steps": 5}
    arguments = [*(f"{key}={value}" for key, value in settings.items()), "tracking.console=false"]
    assert sweep("dpo", "space.yaml", arguments)["trials"] == before["trials"]
    assert len(load_records("studio:runs/kitchen", Preference)[0]) == 11


def test_a_copied_project_merges_and_chats(project, monkeypatch, capsys):
    merge("runs/chain/dpo", Path("again"))
    replies = []
    for model in ("runs/chain/dpo", "again"):
        monkeypatch.setattr(sys, "stdin", io.StringIO("The lamp hums. What helps?\n"))
        capsys.readouterr()
        chat(model, settings={"top_k": 1, "max_new_tokens": 8})
        replies.append(capsys.readouterr().out)
    assert replies[0].strip() and replies[0] == replies[1]


def test_a_base_is_found_from_a_windows_path_but_only_with_the_recorded_weights(project):
    adapter, base = Path("runs/reward/model"), project / "runs/pretrain/model"
    for file in (adapter / "adapter_config.json", adapter / "fairlead.json"):
        windows_path = json.dumps(r"C:\Users\me\project\runs\pretrain\model")
        file.write_text(file.read_text().replace('"/home/user/project/runs/pretrain/model"', windows_path))
    assert find_base(adapter) == str(base)
    shutil.copy("merged/model.safetensors", base)
    with pytest.raises(ModelError, match="does not exist"):
        find_base(adapter)


@pytest.mark.slow
@pytest.mark.parametrize("by_command", [False, True])
def test_a_run_with_absolute_paths_resumes_after_its_project_is_renamed(project, monkeypatch, by_command):
    def train(home, name):
        settings = {"run.directory": str(home / "runs"), "run.name": name, "train.steps": 3, "data.max_length": 128}
        settings |= {"ppo.max_new_tokens": 4, "ppo.rollout_size": 4}
        paths = {"model": home / "runs/sft", "data": home / "prompts.jsonl", "reward": home / "runs/reward"}
        return fairlead.train("ppo", settings, **paths)

    expected = read_losses(train(project, "whole").path)
    with stop_after_step(1), pytest.raises(Terminated):
        train(project, "stopped")
    monkeypatch.chdir(project.parent)
    renamed = project.rename(project.with_name("renamed"))
    result = train(renamed, "stopped") if by_command else resume(renamed / "runs/stopped")
    assert read_losses(result.path) == expected

"""Stored runs that were moved, stopped at an awkward moment, or stopped under rules that no longer exist."""

import io
import json
import shutil
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import fairlead
from fairlead.errors import ModelError, Terminated
from fairlead.inference.chat import chat
from fairlead.models.loading.folders import find_base
from fairlead.models.loading.location import was_trained_on_reasoning
from fairlead.models.merge import merge
from fairlead.rollout.store import RolloutStore
from fairlead.run.afterwards.fork import resume
from fairlead.types import Prompt, Rollout
from tests.released import stopping_rules
from tests.released.archives import read_notices, read_released_losses, unpack
from tests.released.resume import read_losses, stop_after_step


@pytest.fixture
def project(tmp_path, monkeypatch):
    """These runs were made in a folder that does not exist, like those of a copied project."""
    monkeypatch.chdir(unpack("64bf5cb", tmp_path))
    return tmp_path / "64bf5cb"


def assert_released_losses(release, name, run):
    expected, logged = read_released_losses(release, name), read_losses(run)
    assert {step: logged[step] for step in expected} == pytest.approx(expected, rel=1e-4)


def test_a_run_with_relative_paths_resumes_from_another_folder(tmp_path, monkeypatch):
    (unpack("22ddf60", tmp_path) / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    run = Path("../runs/ppo-stopped")
    with stop_after_step(10), pytest.raises(Terminated):
        resume(run)
    assert_released_losses("22ddf60", "ppo", run)


def test_a_moved_adapter_finds_its_base_model(tmp_path, monkeypatch):
    """The adapter stores the path of its base model relative to the project folder."""
    monkeypatch.chdir(tmp_path)
    runs = unpack("22ddf60", tmp_path / "moved") / "runs"
    assert Path(find_base(runs / "sft" / "model")) == runs / "pretrain" / "model"


@pytest.mark.whole_runs
@pytest.mark.sample("patience")
@pytest.mark.parametrize("name", ["budget", "patience", "harm"])
def test_a_run_that_a_removed_rule_would_have_ended_takes_all_its_steps(tmp_path, monkeypatch, name):
    monkeypatch.chdir(unpack("f1f64bb-stops", tmp_path))
    run = Path("runs", name)
    assert stopping_rules.train(name)["steps"] == json.loads((run / "manifest.original.json").read_text())["steps"]
    (notice,) = read_notices(run)
    assert all(rule in notice for rule in ("stop_at_budget", "stop_at_plateau", "stop_on_harm"))


def test_the_chunks_of_a_half_sampled_round_are_not_mistaken_for_those_of_this_version(project):
    """The release saved fewer prompts per chunk."""
    rounds = Path("runs/ppo-stopped/rounds")
    next_round = len(list(rounds.glob("*/*.safetensors")))
    RolloutStore(rounds).chunk(
        next_round, 0, [Prompt("?")], lambda: [Rollout(Prompt("?"), (3,), (4,), (0.0,), True, "")]
    )
    with stop_after_step(10), suppress(Terminated):
        resume(rounds.parent)
    assert_released_losses("64bf5cb", "ppo", rounds.parent)
    assert len(list(rounds.glob("*/*.safetensors"))) > next_round


def test_an_old_run_ends_without_an_invented_comparison(project):
    verdict = resume(Path("runs/raft-stopped")).summary["verdict"]
    assert verdict["result"] == "too little held-out data to tell" and "earlier version" in verdict["cause"]


def test_a_reward_model_reads_reasoning_if_only_its_run_shows_that_it_was_trained_on_some(project):
    model = Path("runs/reward/model")
    assert not was_trained_on_reasoning(model)
    (model.parent / "preferred.json").write_text(json.dumps([["?", "<think>Well.</think>No."]]), "utf-8")
    assert was_trained_on_reasoning(model)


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

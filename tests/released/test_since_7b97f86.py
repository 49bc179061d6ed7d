"""Runs of 7b97f86 and later releases resume with the stored calibration of their safeguards, and keep their meaning."""

import json
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest
from fairlead.diagnostics.verdict import build_verdict
from fairlead.pipeline.run import plan
from fairlead.sweep import sweep

import fairlead
from fairlead._compat.recipes import is_equivalent_recipe, resolve_as_releases
from fairlead.data.records import load_records
from fairlead.errors import Terminated
from fairlead.run.fork import resume
from fairlead.run.resolve import resolve
from fairlead.types import Preference
from tests.released.commands import COMMANDS, DATA
from tests.released.resume import read_losses, stop_after_step

HERE = Path(__file__).parent


@pytest.fixture(params=["7b97f86", "2a63dc1", "f1f64bb"])
def release(request):
    return request.param


@pytest.fixture
def project(release, tmp_path, monkeypatch):
    with tarfile.open(HERE / f"{release}.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path / release)


def assert_released_losses(release, name):
    expected = json.loads((HERE / f"{release}.json").read_text("utf-8"))[name]
    logged = read_losses(Path(f"runs/{name}-stopped"))
    assert {step: logged[int(step)] for step in expected} == pytest.approx(expected, rel=1e-3, abs=1e-5)


def test_every_shipped_recipe_of_the_release_is_recognised(release):
    recipes = json.loads((HERE / f"{release}-settings.json").read_text("utf-8"))
    assert [name for name, released in recipes.items() if not is_equivalent_recipe(released, resolve(name))] == []


@pytest.mark.sample("7b97f86-ppo", "f1f64bb-ppo")
@pytest.mark.parametrize("name", ["dpo", "ppo", "raft", "pretrain"])
def test_resume_gives_the_losses_of_the_release(project, release, name):
    run = Path(f"runs/{name}-stopped")
    recipe = (run / "recipe.yaml").read_bytes()
    with stop_after_step(10), suppress(Terminated):
        resume(run)
    assert_released_losses(release, name)
    assert (run / "recipe.yaml").read_bytes() == recipe


@pytest.mark.sample("2a63dc1-dpo", "7b97f86-raft")
@pytest.mark.parametrize("name", COMMANDS)
def test_the_original_command_gives_the_losses_of_the_release(project, release, name):
    settings = {**COMMANDS[name], "run.name": f"{name}-stopped", "tracking.console": False}
    settings |= {"train.save_every": 5, "train.steps": 400, "train.batch_size": 8}
    with stop_after_step(10), suppress(Terminated):
        fairlead.train(name, settings)
    assert_released_losses(release, name)


def test_the_pipeline_the_sweep_the_labels_and_the_finished_runs_open(project):
    assert fairlead.run_pipeline("chain.yaml")["stages"]["dpo"]["status"] == "skipped"
    before = json.loads(Path("runs/dpo-sweep/sweep.json").read_text("utf-8"))
    settings = {"model.path": "runs/sft", "data.path": "pairs.jsonl", **DATA, "train.steps": 5}
    arguments = [*(f"{key}={value}" for key, value in settings.items()), "tracking.console=false"]
    assert sweep("dpo", "space.yaml", arguments)["trials"] == before["trials"]
    assert len(load_records("studio:runs/kitchen", Preference)[0]) == 11
    verdict = json.loads(Path("runs/sft/summary.json").read_text("utf-8"))["verdict"]
    assert build_verdict(Path("runs/sft")) == verdict
    assert verdict["result"] in fairlead.build_report(["runs/sft"], "report.html").read_text("utf-8")


@pytest.mark.parametrize(
    "name",
    [
        "demo",
        "hh-tiny",
        "imdb-sentiment",
        "parts-and-memory",
        "stack-exchange-rlhf",
        "stack-exchange-tiny",
        "stack-llama-tiny",
    ],
)
def test_the_built_in_pipelines_still_sample_one_response_per_prompt_with_ppo(name):
    inputs = ["data.path=rows", "data.second=rows"] if name == "imdb-sentiment" else ["data.path=rows"]
    stages = [settings for _, _, settings in plan(name, inputs) if settings.get("algorithm") == "ppo"]
    assert {settings["ppo"]["num_samples"] for settings in stages} == {1}


@pytest.mark.parametrize(("rollout_size", "is_same"), [(32, True), ("auto", False)])
def test_one_sample_equals_the_automatic_number_only_if_the_round_was_fixed(rollout_size, is_same):
    settings = {"ppo.reward": "rule:repetition", "ppo.rollout_size": rollout_size}
    stored = resolve_as_releases(resolve("ppo", settings))["7b97f86"]
    assert is_equivalent_recipe(stored, resolve("ppo", settings | {"ppo.num_samples": 1})) == is_same

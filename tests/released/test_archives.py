"""Everything that a release has stored opens, and its stopped runs continue from their own state."""

import json
import shutil
from contextlib import suppress
from pathlib import Path
from statistics import fmean

import pytest
import torch
import yaml
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

import fairlead
from fairlead.apps.studio.runs import list_runs, read_details
from fairlead.data.reading.records import load_records
from fairlead.data.splitting.heldout import split_records
from fairlead.errors import Interrupted, RunError, Terminated
from fairlead.results.tracking import RunDirectory, tree_sha256
from fairlead.training.checkpoint import RunState
from fairlead.types import Preference
from tests.released.archives import (
    COMMANDS,
    DATA,
    RELEASES,
    read_json,
    read_notices,
    read_released_losses,
    run_command,
    unpack,
)
from tests.released.resume import read_losses, stop_after_step

WITH_PRESETS = ("7b97f86", "2a63dc1", "f1f64bb")
"""The recipes of these releases had `train.safeguards=true`."""
REMOVED = {"dpo": ["protected_endings"], "ppo": ["length_penalty", "preferred_imitation"], "raft": ["length_penalty"]}
"""What that value applied to the stopped runs."""
ALIGN_BY_DEFAULT = (
    "align model.path=runs/sft data.path=pairs.jsonl run.name=align-stopped "
    "ppo.max_new_tokens=24 ppo.train.steps=400 ppo.train.save_every=5 data.max_length=128"
)


@pytest.fixture(params=RELEASES)
def release(request, tmp_path, monkeypatch):
    monkeypatch.chdir(unpack(request.param, tmp_path))
    return request.param


@pytest.fixture
def loaded(monkeypatch):
    """Check the state of a run after it has loaded a checkpoint, and list the names of those checkpoints."""
    load = RunState.load
    names = []

    def load_and_check(state, folder):
        notice = load(state, folder)
        for stem, tensors in (("model", state.parameters), ("optimizer", state.optimizer.tensors())):
            stored = load_file(folder / f"{stem}.safetensors")
            assert stored.keys() == tensors.keys()
            assert all(torch.equal(tensor, tensors[name]) for name, tensor in stored.items())

        # The source has the position in the data.
        stored, position = read_json(folder / "state.json")["source"], state.parts["source"].state_dict()
        assert stored["step"] == position["step"]
        assert all(stored.get(name) == position.get(name) for name in ("round", "position", "rollout"))
        names.append(folder.name)
        return notice

    monkeypatch.setattr(RunState, "load", load_and_check)
    return names


def find_last_checkpoint(run):
    return max(path.name for path in (run / "checkpoints").iterdir())


def assert_released_losses(release, name, run):
    expected, logged = read_released_losses(release, name), read_losses(run)
    assert logged.keys() >= expected.keys()
    if release not in WITH_PRESETS or name in ("dpo", "pretrain"):  # The others have lost a term of their objective.
        assert {step: logged[step] for step in expected} == pytest.approx(expected, rel=1e-3, abs=1e-5)


@pytest.mark.sample("22ddf60-ppo", "64bf5cb-raft", "5a49e98-ppo", "7b97f86-dpo", "f1f64bb-ppo", "d1458a4-ppo")
@pytest.mark.parametrize("name", ["dpo", "ppo", "raft", "pretrain"])
def test_a_stopped_run_resumes_from_its_own_state_with_at_most_one_notice(release, name, loaded):
    run = Path(f"runs/{name}-stopped")
    checkpoint = find_last_checkpoint(run)
    last_step = max(read_released_losses(release, name))
    for step in (last_step - 1, last_step):
        if not (run / "model").exists():  # Some of the RAFT runs end by themselves.
            with stop_after_step(step), suppress(Terminated):
                run_command(f"resume {run}")

    assert loaded[0] == checkpoint
    assert_released_losses(release, name, run)
    notices = read_notices(run)
    if name == "pretrain" or release in ("22ddf60", "64bf5cb", "b662426", "d1458a4"):
        assert notices == []
    else:
        removed = ["kl_steering", *(REMOVED[name] if release in WITH_PRESETS else ())]
        assert len(notices) == 1 and all(mechanism in notices[0] for mechanism in removed)


@pytest.mark.sample("22ddf60-dpo", "64bf5cb-ppo", "2a63dc1-dpo", "b662426-dpo", "b662426-raft")
@pytest.mark.parametrize("name", COMMANDS)
def test_the_original_command_resumes_its_run_and_another_one_is_refused(release, name):
    with pytest.raises(RunError, match="seed was 0 and is now 1"):
        run_command(f"train {name}", COMMANDS[name] | {"seed": 1})
    with stop_after_step(max(read_released_losses(release, name))), suppress(Terminated):
        run_command(f"train {name}", COMMANDS[name])
    assert_released_losses(release, name, Path(f"runs/{name}-stopped"))


@pytest.mark.sample("22ddf60-dpo", "f1f64bb-ppo")
@pytest.mark.parametrize("name", ["dpo", "ppo", "raft", "pretrain"])
def test_a_stopped_run_can_be_forked_without_being_changed(release, name, loaded):
    run = Path(f"runs/{name}-stopped")
    checkpoint, before = find_last_checkpoint(run), tree_sha256(run)
    step = int(checkpoint.removeprefix("step-"))
    with stop_after_step(step + 1), suppress(Terminated):
        run_command(f"fork {run} at={step} optim.learning_rate=1e-4 run.name=child")

    assert loaded[0] == checkpoint and find_last_checkpoint(Path("runs/child")) > checkpoint
    assert tree_sha256(run) == before
    if release in WITH_PRESETS and name in REMOVED:
        (notice,) = read_notices(Path("runs/child"))
        assert REMOVED[name][0] in notice


@pytest.mark.whole_runs
@pytest.mark.parametrize("release", ["f1f64bb", "b662426", "d1458a4"], indirect=True)
@pytest.mark.sample("command-b662426", "resume-f1f64bb")
@pytest.mark.parametrize("command", [ALIGN_BY_DEFAULT, "resume runs/align-stopped"], ids=["command", "resume"])
def test_align_continues_its_stored_plan_without_training_a_finished_stage(release, command, loaded):
    # A reward model and PPO were the default for pairs then, but today's default plan has other stages.
    file = Path("runs/align-stopped/pipeline.yaml")
    plan = yaml.safe_load(file.read_text("utf-8"))
    del plan["about"]["settings"]["method"], plan["about"]["settings"]["sft"]
    file.write_text(yaml.safe_dump(plan, sort_keys=False), "utf-8")

    model = tree_sha256(Path("runs/align-stopped/reward/model"))
    run = Path("runs/align-stopped/ppo")
    with stop_after_step(max(read_released_losses(release, "align"))), pytest.raises(Interrupted):
        run_command(command)

    assert loaded == ["step-000001"] and yaml.safe_load(file.read_text("utf-8")) == plan
    assert_released_losses(release, "align", run)
    assert read_json("runs/align-stopped/summary.json")["stages"]["reward"]["status"] == "skipped"
    assert tree_sha256(Path("runs/align-stopped/reward/model")) == model


@pytest.mark.parametrize("release", ["b662426"], indirect=True)
@pytest.mark.parametrize("num_writes", range(5))
def test_a_run_with_presets_gets_one_notice_wherever_its_upgrade_is_killed(release, num_writes, loaded, monkeypatch):
    run = RunDirectory(Path("runs/presets-stopped"))
    originals = {file.with_suffix(f".original{file.suffix}"): file.read_bytes() for file in (run.recipe, run.manifest)}
    recipe, manifest = run.read_recipe(), run.read_manifest()
    replace, allowed = RunDirectory.write_bytes, iter(range(num_writes))

    def replace_until_killed(directory, *args):
        next(allowed)
        replace(directory, *args)

    with monkeypatch.context() as patch, suppress(StopIteration):
        patch.setattr(RunDirectory, "write_bytes", replace_until_killed)
        run.store_upgrade()
    assert (run.read_recipe(), run.read_manifest()) == (recipe, manifest)

    with stop_after_step(12), pytest.raises(Terminated):
        run_command(f"resume {run.path}")
    (notice,) = read_notices(run.path)
    removed = ("length_penalty", "preferred_imitation", "earlier_weights", "scaled_update", "grpo.pace=heldout")
    assert loaded == ["step-000011"] and all(name in notice for name in removed)
    assert {file: file.read_bytes() for file in originals} == originals


def test_a_second_upgrade_changes_nothing(release):
    for run in (RunDirectory(file.parent) for file in list(Path("runs").rglob("recipe.yaml"))):
        run.store_upgrade()
        upgraded = tree_sha256(run.path)
        run.store_upgrade()
        assert tree_sha256(run.path) == upgraded


def test_all_runs_appear_in_a_report_and_in_the_studio_without_being_changed(release):
    runs = [file.parent for file in sorted(Path("runs").glob("*/recipe.yaml"))]
    before = list(map(tree_sha256, runs))
    run_command(f"report {' '.join(map(Path.as_posix, runs))} --out report.html")
    page = Path("report.html").read_text("utf-8")
    listed = {entry["name"] for entry in list_runs(Path("runs"))}
    for run in runs:
        assert run.name in page and run.name in listed
        assert read_details(run)["curves"] or not read_losses(run)

    if verdict := read_json("runs/sft/summary.json").get("verdict"):
        assert verdict["result"] in page
    assert list(map(tree_sha256, runs)) == before


@pytest.mark.sample("22ddf60", "b662426")
def test_a_finished_model_merges_to_the_weights_that_the_release_merged(release):
    run_command("merge runs/sft --out again")
    torch.testing.assert_close(load_file("again/model.safetensors"), load_file("merged/model.safetensors"))


@pytest.mark.sample("22ddf60", "b662426")
def test_a_finished_policy_responds_as_transformers_does_with_the_weights_that_the_release_merged(release):
    run_command("generate runs/sft prompts.jsonl data.limit=1 temperature=0 max_new_tokens=8 --out samples.jsonl")
    sample = read_json("samples.jsonl")

    tokenizer = AutoTokenizer.from_pretrained("merged")
    prompt = tokenizer(f"Question: {sample['prompt']}\n\nAnswer:", return_tensors="pt")
    ids = AutoModelForCausalLM.from_pretrained("merged").generate(**prompt, max_new_tokens=8, do_sample=False)
    assert sample["response"] == tokenizer.decode(ids[0, prompt["input_ids"].shape[1] :]).strip()


@pytest.mark.sample("22ddf60", "b662426")
def test_a_finished_reward_model_gives_the_heldout_pairs_the_scores_that_the_release_logged(release):
    _, heldout = split_records(load_records("pairs.jsonl", Preference)[0], DATA["data.eval_fraction"], seed=0)
    prompts = {pair.prompt for pair in heldout}
    rows = [json.loads(line) for line in run_command("score runs/reward pairs.jsonl").splitlines()]

    logged = read_json("runs/reward/summary.json")["metrics"]["eval/rewards/margins"]["mean"]
    margins = [row["chosen_score"] - row["rejected_score"] for row in rows if row["prompt"] in prompts]
    assert fmean(margins) == pytest.approx(logged, rel=1e-4)


@pytest.mark.whole_runs
@pytest.mark.sample("64bf5cb")
@pytest.mark.parametrize("release", RELEASES[1:], indirect=True)  # The first lacks the checkpoints of finished runs.
def test_a_stopped_run_resumes_after_its_starting_model_was_checked(release, loaded):
    card = Path("runs/sft/model/README.md").read_bytes()
    run_command("check runs/sft")
    assert Path("runs/sft/model/README.md").read_bytes() != card

    checkpoint = find_last_checkpoint(Path("runs/dpo-stopped"))
    with stop_after_step(1), pytest.raises(Terminated):
        run_command("resume runs/dpo-stopped")
    assert loaded == [checkpoint]


def test_a_finished_pipeline_is_skipped_until_a_setting_changes(release):
    sources = ("chain.yaml", "chain.yaml", "runs/chain/pipeline.yaml")
    for command in (*(f"pipeline {source}" for source in sources), "resume runs/chain"):
        ((name, stage),) = json.loads(run_command(f"{command} --json"))["stages"].items()
        assert stage["status"] == "skipped"
    with pytest.raises(RunError, match=r"train\.steps"):
        fairlead.run_pipeline("chain.yaml", {f"stages.{name}.train.steps": 1}, overwrite=False)


@pytest.mark.sample("64bf5cb")
@pytest.mark.parametrize("release", RELEASES[1:], indirect=True)  # The first has no checkpoint of its stage.
def test_an_unfinished_stage_continues_with_its_own_settings(release):
    (marker,) = Path("runs/chain").glob("*/.stage.json")
    stage = RunDirectory(marker.parent)
    optimizer = stage.read_recipe()["optim"]
    stage.write_json(marker.name, read_json(marker) | {"output": None})
    shutil.rmtree(stage.path / "model")

    summary = json.loads(run_command("pipeline chain.yaml --json"))
    assert summary["stages"][stage.path.name]["status"] == "continued"
    assert stage.read_recipe()["optim"] == optimizer


def test_a_finished_sweep_runs_no_new_trials(release):
    settings = {"model.path": "runs/sft", "data.path": "pairs.jsonl", **DATA, "train.steps": 5}
    settings |= {"tracking.console": False}
    if release == "22ddf60":
        settings = {"model.path": "runs/pretrain", "data.path": "pairs.jsonl", "data.max_length": 128}
        settings |= {"data.eval_fraction": 0, "train.steps": 2, "train.batch_size": 4, "train.num_samples": 0}
        space = Path("space.yaml")  # This is the user's own file, in which a former name is unknown.
        space.write_text(space.read_text().replace("goal: min", "direction: minimize"))

    trials = read_json("runs/dpo-sweep/sweep.json")["trials"]
    assert json.loads(run_command("sweep dpo space.yaml --json", settings))["trials"] == trials
    with pytest.raises(RunError, match=r"recipe\.seed"):
        run_command("sweep dpo space.yaml seed=1", settings)


@pytest.mark.parametrize("release", RELEASES[1:], indirect=True)
def test_no_label_is_lost(release):
    assert len(load_records("studio:runs/kitchen", Preference)[0]) == 11

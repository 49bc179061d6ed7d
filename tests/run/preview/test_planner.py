"""The plan of a dry run is the run's own, needs no weights, and fails where the run would."""

import json
from pathlib import Path

import pytest
from tests.apps.align.files import COLD, KIND, prefer_kind, save_model, write_rows
from typer.testing import CliRunner

import fairlead
from fairlead.algorithms import REGISTRY
from fairlead.apps.cli import app
from fairlead.apps.inspection import inspect
from fairlead.errors import ConfigError, DataError
from fairlead.results.tracking import RunDirectory
from fairlead.run.memory import sizes
from fairlead.run.memory.bundled import list_bundled_configs
from fairlead.run.preview.gpus import read_hardware
from fairlead.run.preview.planner import Planner

pytestmark = pytest.mark.whole_runs
QUIET = {"tracking.console": False, "train.check_prompts": 0, "train.num_samples": 0}
ONLINE = ("ppo", "grpo", "rloo", "reinforce", "raft", "rft", "online_dpo")


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))
    write_rows(Path("pairs.jsonl"), prefer_kind, 40)


def save_large_configuration(name="qwen3-1.7b"):
    """Return a folder with a configuration and a tokenizer, but no weights."""
    Path("chat/model.safetensors").unlink()
    Path("chat/config.json").write_bytes((list_bundled_configs()[name] / "config.json").read_bytes())
    return "chat"


def list_settings(algorithm):
    settings = QUIET | {"model.path": "chat", "data.path": "pairs.jsonl"}
    if algorithm in ONLINE:
        return settings | {f"{algorithm}.reward": "rule:length", f"{algorithm}.max_new_tokens": 16, "train.epochs": 1}
    if algorithm == "distill":
        return settings | {"distill.teacher": "chat", "distill.max_new_tokens": 16, "train.epochs": 1}
    if algorithm == "pretrain":
        Path("texts.txt").write_text("\n\n".join(f"{number} {KIND}" * 40 for number in range(40)))
        return settings | {"data.path": "texts.txt", "data.max_length": 64, "train.epochs": 1}
    return settings | {"data.read_as": "preference"} if algorithm == "sft" else settings


def compare_with_run(algorithm, settings):
    recipe = algorithm.replace("_", "-")
    plan = Planner().plan(recipe, settings)
    run = RunDirectory(fairlead.train(recipe, settings).path)
    manifest, stored = run.read_manifest(), run.read_recipe()

    assert plan.recipe.data.max_length == stored["data"]["max_length"]
    assert plan.recipe.train.batch_size == stored["train"]["batch_size"]
    assert plan.work.num_steps == pytest.approx(manifest["steps"], rel=0.15 if algorithm in ("pretrain", "rft") else 0)
    assert plan.memory.micro_batch_tokens == manifest["micro_batch_tokens"]
    assert {name: getattr(plan.memory, name) for name in manifest["recovery"]} == manifest["recovery"]
    assert plan.work.disk_bytes >= sum(file.stat().st_size for file in run.path.rglob("*.safetensors"))
    return plan, run


@pytest.mark.sample("dpo", "grpo")
@pytest.mark.parametrize("algorithm", sorted(REGISTRY))
def test_the_plan_has_the_lengths_steps_and_memory_savers_of_the_real_run(algorithm):
    compare_with_run(algorithm, list_settings(algorithm))


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["sft", "dpo", "reward", "grpo"])
def test_long_responses_raise_the_limit_and_need_the_same_savers(algorithm, monkeypatch):
    free_bytes = 7 * 10**6 if algorithm == "reward" else 9 * 10**6  # A reward model has no logits.
    monkeypatch.setattr(sizes, "read_available_memory", lambda _: (free_bytes,) * 2)
    write_rows(Path("pairs.jsonl"), lambda _: {"chosen": KIND * 1500, "rejected": COLD}, 40)
    settings = list_settings(algorithm) | {"train.steps": 1}
    settings.pop("train.epochs", None)
    if algorithm == "grpo":
        settings["grpo.max_new_tokens"] = 1500

    plan, _ = compare_with_run(algorithm, settings)
    assert plan.recipe.data.max_length > 1500 and plan.memory.step.length >= 1500 and plan.memory.checkpointing


def test_the_tokens_are_those_that_the_run_counts():
    plan, run = compare_with_run("sft", list_settings("sft"))
    assert plan.work.num_tokens == pytest.approx(run.read_json("summary.json")["tokens"], rel=0.05)


@pytest.mark.slow
def test_train_align_and_inspect_show_the_same_plan_without_weights():
    paths = [f"model.path={save_large_configuration()}", "data.path=pairs.jsonl"]
    commands = (["train", "dpo", "--dry-run"], ["align", "method=dpo", "--dry-run"], ["inspect", "dpo"])
    outputs = [CliRunner().invoke(app, [*command, *paths, "--gpu", "L4"]).output for command in commands]

    tables = {output[output.index("on one L4") :].strip() for output in outputs}
    assert len(tables) == 1 and "assume" in tables.pop() and "lm_head" not in outputs[2]
    assert not Path("runs").exists()


@pytest.mark.slow
def test_a_saved_plan_can_be_inspected_and_marks_the_stages_that_may_be_omitted():
    command = ["align", f"model.path={save_large_configuration()}", "data.path=pairs.jsonl", "--dry-run", "--gpu", "T4"]
    costs = json.loads(CliRunner().invoke(app, [*command, "--save-plan", "plan.yaml", "--json"]).stdout)["costs"]
    stages = inspect("plan.yaml", gpu="T4").stages

    assert [(each["stage"], each["is_optional"]) for each in costs] == [
        ("sft", False),
        *((name, True) for name in ("dpo", "reward", "ppo")),
    ]
    assert [each.memory.peak_bytes for each in stages] == [each["peak_bytes"] for each in costs]
    # The reward model is an adapter on the policy's base, and later stages continue the adapter of the first.
    assert 0 < stages[-1].memory.others["reward"] < stages[-1].memory.parts[0].weights / 10
    assert stages[1].recipe.model.adapter.rank == stages[0].recipe.model.adapter.rank


@pytest.mark.slow
@pytest.mark.parametrize("data", [["data.path=pairs.jsonl"], []])
def test_the_memory_covers_a_response_of_the_whole_limit(data):
    settings = [f"model.path={save_large_configuration()}", "grpo.max_new_tokens=16384", "grpo.reward=rule:length"]
    plan = inspect("grpo", [*settings, *data], memory="24GB").plan
    assert plan.step.length > 16384 and plan.checkpointing and plan.decoding.length > 16384


@pytest.mark.slow
def test_the_time_is_never_below_what_the_card_allows():
    write_rows(Path("pairs.jsonl"), lambda _: {"response": KIND * 900}, 4000)
    settings = {"model.path": save_large_configuration(), "data.path": "pairs.jsonl"}
    slow, fast = (Planner(read_hardware(name)).plan("sft", settings).work for name in ("A100", "H100"))

    least = 4 * 1.7e9 * slow.num_tokens / 312e12
    assert least < slow.seconds[0] < 4 * least and fast.seconds[0] < slow.seconds[0] < slow.seconds[1]


@pytest.mark.parametrize(
    ("settings", "error", "message"),
    [
        ({"data.path": "missing.jsonl"}, DataError, "missing.jsonl"),
        ({"train.metric": "tests.apps.align.files:prefer_knid"}, ConfigError, "prefer_knid"),
    ],
)
def test_a_mistake_fails_the_plan(settings, error, message):
    with pytest.raises(error, match=message):
        Planner().plan("dpo", list_settings("dpo") | settings)


@pytest.mark.parametrize(("text", "name"), [("h100", "H100"), ("NVIDIA RTX 4090", "RTX4090"), ("A100-80GB", "A100")])
def test_common_spellings_of_a_card_are_known(text, name):
    assert read_hardware(text).gpu.name == name


def test_an_unknown_card_or_one_without_a_dry_run_is_refused():
    with pytest.raises(ConfigError, match="'X9' is unknown"):
        read_hardware("X9")
    with pytest.raises(ConfigError, match="only plans a run"):
        fairlead.align(model="chat", data="pairs.jsonl", gpu="H100")

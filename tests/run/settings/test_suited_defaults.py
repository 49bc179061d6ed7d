"""The generic recipes adapt their length limit to the data, and GRPO its adapter to the model."""

import json
from pathlib import Path

import pytest
import transformers
from tests.census.models import build_tokenizer, save_checkpoint
from tests.devices.rehearsals.models import describe
from tests.released.resume import stop_after_step, store_as_version

import fairlead
from fairlead.apps.inspection import inspect
from fairlead.data.sources.write import write_jsonl
from fairlead.errors import RunError, Terminated
from fairlead.results.tracking.upgrade import upgrade_recipe
from fairlead.run.inputs.data_length import list_length_limits
from fairlead.run.memory import sizes
from fairlead.run.settings.identity import find_changes
from fairlead.run.settings.resolve import resolve
from fairlead.types import Demonstration, Prompt

pytestmark = pytest.mark.whole_runs

SHORT = {
    "train.steps": 2,
    "train.batch_size": 1,
    "train.retention": False,
    "data.eval_fraction": 0,
    "train.num_samples": 0,
}
LONG_ROWS = [{"prompt": "a" * 500, "response": "b" * 1401}, {"prompt": "a" * 500, "response": "b" * 505}]
"""With the template, they have 1,920 and 1,024 tokens."""


def list_limits(name, records, context=32768, settings=()):
    recipes = list_length_limits(resolve(name, settings).recipe, build_tokenizer(), "chat", records, context)
    return [recipe.data.max_length for recipe in recipes]


@pytest.mark.parametrize(
    ("lengths", "context", "expected"),
    [
        ([50] * 10, 32768, [1024]),
        ([50] * 97 + [2000] * 3, 32768, [2048, 1536, 1152, 1024]),
        ([50] * 499 + [9000], 32768, [1024]),
        ([3000] * 10, 1500, [1500, 1024]),
    ],
)
def test_the_limit_covers_nearly_all_records_within_the_context(lengths, context, expected):
    assert list_limits("sft", [Demonstration("Hi", "a" * length) for length in lengths], context) == expected


def test_an_online_run_gets_room_for_its_prompts_and_its_responses():
    assert list_limits("grpo", [Prompt("a" * 600)])[0] == 640 + 512
    assert list_limits("grpo", [Prompt("a" * 50)], settings=["grpo.max_new_tokens=4096"]) == [128 + 4096]


def test_a_resumed_run_keeps_the_derived_limit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    inputs = {"model": save_checkpoint("qwen3", "base"), "data": LONG_ROWS}
    with stop_after_step(1), pytest.raises(Terminated):
        fairlead.train("sft", SHORT, **inputs)
    with pytest.raises(RunError, match=r"other settings: data.cut_conversations was True and is now False\n"):
        fairlead.train("sft", SHORT | {"data.cut_conversations": False}, **inputs)
    assert fairlead.train("sft", SHORT, **inputs).summary["tokens"] == 1920 + 1024
    assert (
        fairlead.train("sft", SHORT | {"data.max_length": 1024, "run.name": "typed"}, **inputs).summary["tokens"]
        == 2048
    )


@pytest.mark.slow
def test_a_run_that_began_with_the_recipes_own_limit_keeps_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    inputs = {"model": save_checkpoint("qwen3", "base"), "data": LONG_ROWS}
    with stop_after_step(1), pytest.raises(Terminated):
        fairlead.train("sft", SHORT | {"data.max_length": 1024, "data.cut_conversations": False}, **inputs)
    store_as_version(Path("runs/sft"), 2)
    assert fairlead.train("sft", SHORT, **inputs).summary["tokens"] == 2048


@pytest.mark.slow
def test_the_limit_is_raised_only_as_far_as_memory_allows(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sizes, "read_available_memory", lambda _: (10 * 10**6,) * 2)
    result = fairlead.train("sft", SHORT, model=save_checkpoint("qwen3", "base"), data=LONG_ROWS)
    assert 2 * 1024 <= result.summary["tokens"] < 1920 + 1024
    assert "the records need data.max_length=1920, but memory allows only" in capsys.readouterr().err


@pytest.mark.slow
def test_conversations_that_are_all_cut_still_get_previews_and_a_check(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [
        {"messages": [{"role": "user", "content": f"{number}?"}, {"role": "assistant", "content": "Yes."}] * 9}
        for number in range(30)
    ]
    result = fairlead.train(
        "sft", {"train.steps": 2, "data.max_length": 100}, model=save_checkpoint("qwen3", "base"), data=rows
    )
    counts = json.loads((result.path / "manifest.json").read_text("utf-8"))["data"]["train"]
    assert counts["cut"] == counts["kept"] == 24
    assert (result.path / "samples.jsonl").is_file()
    assert "not checked" not in (result.path / "train.log").read_text("utf-8")


@pytest.mark.parametrize(
    ("path", "settings", "has_adapter"),
    [
        ("qwen2.5-0.5b", [], False),
        ("qwen2.5-0.5b", ["model.quantize=4bit"], True),
        *((path, [], True) for path in ("qwen3-1.7b", "opt-1.3b", "gpt-neo-2.7b", "llama-2-7b")),
        *(
            ("llama-2-7b", [each], False)
            for each in ("model.adapter=null", "train.shard=full", "model.num_layers_unfrozen=2")
        ),
    ],
)
def test_grpo_uses_lora_unless_the_model_is_small_or_the_user_decides(path, settings, has_adapter):
    assert (resolve("grpo", [f"model.path={path}", *settings]).recipe.model.adapter is not None) == has_adapter


def test_the_size_of_a_mixture_includes_its_experts(tmp_path):
    transformers.GraniteMoeConfig(**describe(1024, 512, 24, 16, 8, 49155, 4096, num_local_experts=32)).save_pretrained(
        tmp_path
    )
    assert resolve("grpo", [f"model.path={tmp_path}"]).recipe.model.adapter is not None


def test_a_stored_grpo_run_of_all_weights_and_a_recipe_of_the_user_stay_as_they_are():
    stored = json.loads((Path(__file__).parents[2] / "released" / "2a63dc1-settings.json").read_text("utf-8"))["grpo"]
    stored["model"]["path"] = "llama-2-7b"
    stored = upgrade_recipe(stored)
    assert find_changes(stored, resolve("grpo", ["model.path=llama-2-7b"]), {}) == []
    assert resolve(stored).recipe.model.adapter is None
    assert resolve({"algorithm": "grpo", "model": {"path": "llama-2-7b"}}).recipe.model.adapter is None


@pytest.mark.slow
def test_inspect_shows_the_limit_that_a_run_would_use(tmp_path):
    write_jsonl(tmp_path / "rows.jsonl", LONG_ROWS)
    paths = [f"model.path={save_checkpoint('qwen3', tmp_path / 'base')}", f"data.path={tmp_path / 'rows.jsonl'}"]
    assert inspect("sft", [*paths, "data.eval_fraction=0"]).plan.step.length == 1920

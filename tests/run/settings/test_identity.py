"""A resumed run may change what cannot affect its result, and a refusal names what else has changed."""

import shutil
import sys
from pathlib import Path

import pytest
import yaml
from tests.apps.align.files import KIND, QUICK, prefer_kind, save_model, write_rows
from tests.released.resume import stop_after_step
from transformers import AutoModelForSequenceClassification, AutoTokenizer
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli import app
from fairlead.errors import FairleadError, RunError, Terminated
from fairlead.run.settings.code_hashes import hash_code
from fairlead.run.settings.identity import find_changes
from fairlead.run.settings.input_hashes import (
    identify_input,
    identify_named_inputs,
    list_changed_inputs,
    list_edited_functions,
)
from fairlead.run.settings.resolve import resolve

SHORT = QUICK | {"train.steps": 2, "train.check_prompts": 0}


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))
    write_rows(Path("rows.jsonl"), prefer_kind)


def read_recipe(run):
    return yaml.safe_load(Path(run, "recipe.yaml").read_text())


@pytest.mark.parametrize(
    ("reward", "keys"),
    [
        ([{"function": "my:score", "timeout": 30, "workers": 2}], []),
        ([{"function": "my:score", "timeout": 30, "timeout_score": 0}], ["grpo.reward"]),
        ("my:other", ["grpo.reward"]),
    ],
)
def test_a_timeout_is_free_unless_it_decides_a_score(reward, keys):
    stored = resolve("grpo", {"grpo.reward": "my:score"}).as_dict()
    changes = find_changes(stored, resolve("grpo", {"grpo.reward": reward, "train.keep_checkpoints": 9}), {})
    assert [change.key for change in changes] == keys


def test_a_changed_model_is_named_by_its_file_and_other_files_do_not_count():
    before = {"model.path": identify_input("chat")}
    for name in ("README.md", ".DS_Store", "rows.jsonl"):
        Path("chat", name).write_text("stray")
    assert list_changed_inputs(before, {"model.path": identify_input("chat")}) == []

    Path("chat/generation_config.json").write_text("{}")
    changed = list_changed_inputs(before, {"model.path": identify_input("chat")})
    assert changed == ["model.path (generation_config.json in chat)"]


def test_a_corrected_function_and_renamed_data_continue_with_a_notice(monkeypatch):
    source = "def score(outputs, trainer_state):\n    return [len(text) / {} for text in outputs]\n"
    Path("my_rewards.py").write_text(source.format("(trainer_state.global_step != 1)"))
    monkeypatch.syspath_prepend(Path.cwd())
    settings = SHORT | {"grpo.reward": "my_rewards:score", "grpo.max_new_tokens": 4, "train.save_every": 1}
    with pytest.raises(FairleadError, match="division by zero"):
        fairlead.train("grpo", settings, model="chat", data="rows.jsonl")

    Path("my_rewards.py").write_text(source.format("10"))
    del sys.modules["my_rewards"]
    shutil.move("rows.jsonl", "renamed.jsonl")
    run = fairlead.train("grpo", settings | {"train.keep_checkpoints": 1}, model="chat", data="renamed.jsonl")
    del sys.modules["my_rewards"]

    log = (run.path / "train.log").read_text()
    assert "my_rewards:score was edited after the run began" in log
    assert "the run continues with data.path=renamed.jsonl, train.keep_checkpoints=1" in log
    assert read_recipe(run)["train"]["keep_checkpoints"] == 1


def test_all_stages_read_the_rows_that_the_first_one_read():
    def edit_after_first_stage(message):
        if message.startswith("[1/2] first: ") and message.endswith(" s"):
            write_rows(Path("rows.jsonl"), prefer_kind, 200)

    stage = SHORT | {"train": "dpo", "model.path": "chat", "data.path": "rows.jsonl"}
    original = Path("rows.jsonl").read_bytes()
    fairlead.run_pipeline({"stages": {"first": stage, "second": stage}}, say=edit_after_first_stage)

    (copy,) = {read_recipe(f"runs/pipeline/{name}")["data"]["path"] for name in ("first", "second")}
    assert Path(copy).read_bytes() == original != Path("rows.jsonl").read_bytes()

    fairlead.run_pipeline({"stages": {"first": stage, "second": stage}})
    assert not Path("runs/pipeline/.inputs").exists()


@pytest.mark.parametrize("model", ["runs/align", "runs/align/model", "runs/adapter"])
def test_align_never_replaces_the_model_that_it_starts_from(model):
    fairlead.align(SHORT | {"model.adapter": None}, model="chat", data="rows.jsonl", method="sft")
    fairlead.train("sft", SHORT | {"run.name": "adapter"}, model="runs/align", data="rows.jsonl")
    shutil.rmtree("runs/align/sft")

    with pytest.raises(RunError, match=r"this run would replace .*runs/align/model\nhint: set run\.name=align-2"):
        fairlead.align(SHORT, model=model, data="rows.jsonl", method="dpo")


def test_text_and_names_reach_the_stages_of_align_unchanged():
    data = write_rows(Path("cost ${x}.jsonl"), lambda _: {"response": KIND})
    text = "Dear ${name}, ${sft} costs $5 or ${$}."
    result = fairlead.align(SHORT | {"data.system_prompt": text, "run.name": "Übung 2.5"}, model="chat", data=data)
    assert read_recipe(result.path / "sft")["data"]["system_prompt"] == text


@pytest.mark.parametrize("command", [["select"], ["score", "rule:length"]])
def test_a_command_never_writes_over_the_file_that_it_reads(command):
    rows = Path("rows.jsonl").read_bytes()
    result = CliRunner().invoke(app, [*command, "rows.jsonl", "--out", "./rows.jsonl"])
    assert "already exists" in str(result.exception)
    assert Path("rows.jsonl").read_bytes() == rows


def test_the_hash_of_a_function_follows_its_code_and_constants_but_not_its_state():
    source = (
        "SCALE, calls, log = 2, 0, []\n"
        "def measure(text): return len(text) * SCALE\n"
        "def score(outputs, offset=5):\n"
        "    global calls\n"
        "    calls += 1\n"
        "    log.append(calls)\n"
        "    return [measure(text) + offset for text in outputs]\n"
    )

    def hash_after_calls(text, num_calls=0):
        exec(text, namespace := {})
        for _ in range(num_calls):
            namespace["score"](["a"])
        return hash_code([{"function": namespace["score"]}])

    assert hash_after_calls(source) == hash_after_calls(f"# A comment.\n{source}", 3)
    for old, new in (("= 2", "= 3"), ("len(", "ord("), ("=5", "=6"), ("+ offset", "- offset")):
        assert hash_after_calls(source.replace(old, new)) != hash_after_calls(source)


def test_a_hash_that_an_earlier_version_did_not_record_is_no_edit():
    new = {"reward": {"path": "my:score", "source": "a", "imports": {"helper.py": "b"}}}
    for recorded in ({}, {"source": "a"}):
        assert list_edited_functions({"reward": {"path": "my:score", **recorded}}, new) == []
    assert list_edited_functions({"reward": new["reward"] | {"imports": {"helper.py": "c"}}}, new) == ["my:score"]


def test_a_resumed_call_notices_other_objects():
    def train(reward, tokenizer, function):
        settings = SHORT | {"grpo.max_new_tokens": 4}
        return fairlead.train(
            "grpo", settings, model="chat", tokenizer=tokenizer, data="rows.jsonl", reward=[reward, function]
        )

    def count(outputs):
        return [len(text) for text in outputs]

    reward, other_reward = (AutoModelForSequenceClassification.from_pretrained("chat", num_labels=1) for _ in range(2))
    tokenizer, other_tokenizer = (AutoTokenizer.from_pretrained("chat") for _ in range(2))
    other_tokenizer.chat_template = "{# edited #}" + other_tokenizer.chat_template
    with stop_after_step(1), pytest.raises(Terminated):
        train(reward, tokenizer, count)

    with pytest.raises(RunError, match="different content of reward"):
        train(other_reward, tokenizer, count)
    with pytest.raises(RunError, match="its vocabulary or chat template"):
        train(reward, other_tokenizer, count)
    run = train(reward, tokenizer, lambda outputs: [-len(text) for text in outputs])
    assert "the reward argument was edited during the run" in " ".join(run.summary["verdict"]["warnings"])


def test_a_text_that_looks_like_a_path_is_not_an_input(tmp_path):
    settings = {"grpo": {"stop": [str(tmp_path)]}, "data": {"system_prompt": str(tmp_path)}}
    assert identify_named_inputs(settings) == {}

"""`fairlead.train` with loaded models and rows in memory: resuming, changed data and mistaken arguments."""

import copy

import datasets
import pandas
import peft
import pytest
import torch
from tests.end_to_end.rows import PAIRS, PROMPTS, SCRATCH, brevity, build_run_settings, write_jsonl_rows
from tests.tiny import build_tiny_base, build_tiny_tokenizer
from transformers import TrainerCallback

import fairlead
from fairlead.errors import DataError, ModelError, RunError
from fairlead.run.afterwards.fork import resume
from fairlead.run.inputs.in_memory import INITIAL_WEIGHTS, _fingerprint
from fairlead.types import Prompt

LORA = {"model.adapter": {"rank": 2}}


def train(folder, model, data=PAIRS, callbacks=(), **more):
    overrides = build_run_settings("dpo", folder, **{"train.save_every": 1, "train.num_samples": 0, **more})
    return fairlead.train(
        {"algorithm": "dpo"}, overrides, model=model, tokenizer=build_tiny_tokenizer(), data=data, callbacks=callbacks
    )


def press_ctrl_c(event):
    if event.step == 3:
        raise KeyboardInterrupt


def interrupt(folder, model, **more):
    with pytest.raises(KeyboardInterrupt):
        train(folder, model, callbacks=press_ctrl_c, **more)


def new_model(kind="full"):
    model = build_tiny_base().model
    return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM")) if kind == "peft" else model


def assert_same_weights(one, other):
    torch.testing.assert_close(one.model.state_dict(), other.model.state_dict(), rtol=0, atol=0)


@pytest.mark.sample("full-more0-True")
@pytest.mark.parametrize("is_same_object", [True, False])
@pytest.mark.parametrize(("kind", "more"), [("full", {}), ("lora", LORA), ("peft", {})])
def test_a_resumed_call_ends_with_the_weights_of_an_uninterrupted_one(tmp_path, caplog, kind, more, is_same_object):
    expected, model = train(tmp_path / "whole", new_model(kind), **more), new_model(kind)
    interrupt(tmp_path, model, **more)
    result = train(tmp_path, model if is_same_object else new_model(kind), **more)
    assert f"continuing {result.path} after step 2 of 4" in caplog.messages
    assert_same_weights(result, expected)
    assert not (result.path / INITIAL_WEIGHTS).exists()


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, LORA])
def test_another_run_starts_from_the_weights_before_the_interrupted_one(tmp_path, caplog, more):
    expected, model = train(tmp_path / "whole", new_model(), **more), new_model()
    interrupt(tmp_path, model, **more)
    assert_same_weights(train(tmp_path, model, **more, **{"run.name": "second"}), expected)
    assert f"the model is reset to its state before the unfinished run {tmp_path / 'dpo'}" in caplog.messages


@pytest.mark.slow
def test_any_changed_row_or_another_model_is_refused_and_the_run_can_still_resume(tmp_path):
    model = new_model()
    interrupt(tmp_path, model)
    for index in range(0, len(PAIRS), 4):  # One row per prompt, so held-out rows are among them.
        rows = copy.deepcopy(PAIRS)
        rows[index]["rejected"] += "!"
        with pytest.raises(RunError, match="was started with different content of data"):
            train(tmp_path, model, rows)
    with pytest.raises(RunError, match="was started with different content of model"):
        train(tmp_path, build_tiny_base(seed=1).model)
    with pytest.raises(RunError, match=r"given Python objects for model and data, .*\nhint: repeat the call"):
        resume(tmp_path / "dpo")
    assert train(tmp_path, model, datasets.Dataset.from_list(PAIRS)).summary["steps"] == 4


@pytest.mark.slow
def test_a_run_with_a_reward_function_never_resumes_with_the_recipes_reward(tmp_path):
    more = {"model.scratch": SCRATCH, "grpo.reward": "rule:length", "train.save_every": 1}
    arguments = {"algorithm": "grpo"}, build_run_settings("grpo", tmp_path, **more)
    data = write_jsonl_rows(tmp_path / "prompts.jsonl", PROMPTS)
    with pytest.raises(KeyboardInterrupt):
        fairlead.train(*arguments, data=data, reward=brevity, callbacks=press_ctrl_c)
    with pytest.raises(RunError, match="was given Python objects for reward, and cannot continue without them"):
        resume(tmp_path / "grpo")
    with pytest.raises(RunError, match=r"grpo\.reward was None and is now rule:length"):
        fairlead.train(*arguments, data=data)
    assert fairlead.train(*arguments, data=data, reward=brevity).summary["steps"] == 4


def test_the_hash_of_rows_depends_on_content_and_not_on_memory_addresses():
    def hash_of(value):
        return _fingerprint([Prompt("why?", columns={"extra": value})])["sha256"]

    first, second, long = object(), object(), torch.zeros(5000)
    assert hash_of(first) == hash_of(second)
    assert hash_of(long) != hash_of(long.index_fill(0, torch.tensor(2500), 1))  # repr() omits the middle.


@pytest.mark.sample("full")
@pytest.mark.parametrize("kind", ["full", "peft"])
def test_a_model_with_a_finished_adapter_is_trained_further(tmp_path, kind):
    model = new_model(kind)
    model.set_attn_implementation("sdpa")  # The tiny base is prepared for packed rows, unlike a user's model.
    ids = torch.arange(5, 15)[None]
    trained = train(tmp_path, model, **LORA).model(ids).logits
    seen = []

    class Recorder(TrainerCallback):
        def on_train_begin(self, *_, model, **__):
            seen.append(model(ids).logits)

    result = train(tmp_path, model, callbacks=[Recorder], **{"run.name": "next"})
    assert torch.equal(seen[0], trained) and not torch.equal(model(ids).logits, trained)
    torch.testing.assert_close(fairlead.load(result.path)[0](ids).logits, model(ids).logits)


@pytest.mark.slow
def test_a_data_frame_and_a_list_of_paths_train_like_rows(tmp_path):
    expected = train(tmp_path / "rows", new_model())
    assert_same_weights(train(tmp_path / "frame", new_model(), pandas.DataFrame(PAIRS)), expected)
    files = [write_jsonl_rows(tmp_path / "a.jsonl", PAIRS[:16]), write_jsonl_rows(tmp_path / "b.jsonl", PAIRS[16:])]
    assert_same_weights(train(tmp_path / "files", new_model(), files), expected)


def test_arguments_of_the_wrong_type_are_explained(tmp_path):
    splits = datasets.DatasetDict(train=datasets.Dataset.from_list(PAIRS))
    with pytest.raises(DataError, match=r"a DatasetDict with the keys \['train'\]\nhint: select a split"):
        train(tmp_path, new_model(), splits)
    with pytest.raises(DataError, match="data cannot be of type int"):
        train(tmp_path, new_model(), 3)
    with pytest.raises(ModelError, match="model cannot be of type tuple"):
        train(tmp_path, (new_model(), build_tiny_tokenizer()))
    assert not list(tmp_path.iterdir())


def test_the_tokenizer_is_the_given_one_or_else_the_one_saved_with_the_model(tmp_path, caplog):
    new_model().save_pretrained(tmp_path / "base")
    build_tiny_tokenizer().save_pretrained(tmp_path / "base")
    overrides, own = build_run_settings("dpo", tmp_path, **{"train.steps": 1}), build_tiny_tokenizer()
    result = fairlead.train({"algorithm": "dpo"}, overrides, model=tmp_path / "base", tokenizer=own, data=PAIRS)
    assert result.tokenizer is own
    loaded = type(result.model).from_pretrained(tmp_path / "base")
    overrides["run.name"] = "loaded"
    result = fairlead.train({"algorithm": "dpo"}, overrides, model=loaded, data=PAIRS, reward=brevity)
    assert result.tokenizer.get_vocab() == own.get_vocab()
    assert "reward= has no effect: dpo does not use a reward" in caplog.messages

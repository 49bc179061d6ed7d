"""Callbacks see every step, may use the model without changing the run, and can stop all ranks."""

import json
import os

import pytest
import torch
import transformers
from tests.end_to_end.rows import ROWS, SCRATCH, brevity, build_run_settings
from tests.ranks import launch_ranks

import fairlead
from fairlead.errors import ConfigError


def train(folder, callbacks, algorithm="sft", **more):
    overrides = build_run_settings(algorithm, folder, **{"model.scratch": SCRATCH, **more})
    reward = brevity if algorithm == "grpo" else None
    return fairlead.train({"algorithm": algorithm}, overrides, data=ROWS[algorithm], reward=reward, callbacks=callbacks)


def read_rows(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def stop_at(step):
    return lambda event: event.stop() if event.step == step else None


def test_a_function_receives_the_metrics_of_every_step(tmp_path):
    events = []
    result = train(tmp_path, events.append)
    assert [(event.step, event.num_steps) for event in events] == [(step, 4) for step in range(5)]
    for event, row in zip(events, read_rows(result.path / "metrics.jsonl"), strict=True):
        assert event.metrics == {name: row[name] for name in event.metrics}
        assert ("loss" in event.metrics, "eval/loss" in event.metrics) == (event.step > 0, event.step in (0, 4))
        assert event.model is result.model and event.path == result.path and event.is_main_process


@pytest.mark.sample("dpo")
@pytest.mark.parametrize("algorithm", ["dpo", "grpo"])
def test_generating_in_a_callback_does_not_change_the_run(tmp_path, algorithm):
    lengths = []

    def sample(event):
        inputs = event.tokenizer("why does the lamp", return_tensors="pt")
        output = event.model.generate(**inputs, do_sample=True, min_new_tokens=3, max_new_tokens=3)
        lengths.append(output.shape[1] - inputs.input_ids.shape[1])

    plain, watched = train(tmp_path / "a", (), algorithm), train(tmp_path / "b", [sample], algorithm)
    assert lengths == [3] * 5
    torch.testing.assert_close(watched.model.state_dict(), plain.model.state_dict(), rtol=0, atol=0)


@pytest.mark.sample("more1")
@pytest.mark.parametrize("more", [{}, {"train.log_every": 10}, {"train.eval_every": 2, "train.sample_every": 2}])
def test_a_stopped_run_is_evaluated_sampled_and_saved_once(tmp_path, more):
    result = train(tmp_path, [stop_at(2)], **more)
    summary = result.summary
    assert (summary["status"], summary["steps"], summary["ended"]) == ("finished", 2, "a callback ended the run")
    assert None not in [metric["mean"] for metric in summary["metrics"].values()]
    rows = read_rows(result.path / "metrics.jsonl")
    assert [row["step"] for row in rows if "eval/loss" in row] == [0, 2]
    assert [row["step"] for row in rows if "loss" in row][-1] == 2
    assert [row["step"] for row in read_rows(result.path / "samples.jsonl")] == [0, 2]
    assert summary["verdict"]["step"] == 2
    assert (result.path / "checkpoints" / "step-000002").is_dir() and (result.path / "model").is_dir()


def test_a_run_can_be_stopped_before_its_first_step(tmp_path):
    summary = train(tmp_path, [stop_at(0)]).summary
    assert (summary["status"], summary["steps"]) == ("finished", 0)


def test_a_trainer_callback_gets_its_events_and_can_stop_the_run(tmp_path, caplog):
    calls = []

    class Recorder(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **kwargs):
            calls.append(("begin", args.output_dir, state.max_steps))
            with pytest.raises(AttributeError, match=r"Fairlead has no TrainingArguments\.fp16"):
                _ = args.fp16

        def on_step_end(self, args, state, control, **kwargs):
            calls.append(("step", state.global_step))
            control.should_training_stop = state.global_step == 2

        def on_evaluate(self, args, state, control, metrics, **kwargs):
            calls.append(("evaluate", "eval_loss" in metrics))

        def on_train_end(self, args, state, control, **kwargs):
            calls.append(("end", state.global_step))

        def on_substep_end(self, args, state, control, **kwargs): ...

    path = train(tmp_path, [Recorder]).path
    assert calls == [("begin", str(path), 4), ("evaluate", True), ("step", 1), ("step", 2), ("end", 2)]
    assert "warning: Recorder: Fairlead never calls on_substep_end" in caplog.messages


def test_something_that_is_not_a_callback_is_refused_before_any_work(tmp_path):
    with pytest.raises(ConfigError, match="'print' is not a callback"):
        train(tmp_path, ["print"])
    assert not list(tmp_path.iterdir())


@pytest.mark.sample("dpo-none")
@pytest.mark.parametrize(("algorithm", "shard"), [("dpo", "none"), ("grpo", "none"), ("sft", "full")])
def test_a_callback_on_one_rank_stops_both_ranks_cleanly(tmp_path, algorithm, shard):
    def work():
        callbacks = [stop_at(2)] if os.environ["RANK"] == "1" else []
        summary = train(tmp_path / "runs", callbacks, algorithm, **{"train.shard": shard}).summary
        return summary["status"], summary["steps"], summary["ended"]

    assert launch_ranks(2, tmp_path / "forks", work) == [("finished", 2, "a callback ended the run")] * 2
    run = tmp_path / "runs" / algorithm
    assert [row["step"] for row in read_rows(run / "heldout.jsonl")] == [0, 2]
    assert (run / "model" / "model.safetensors").is_file()

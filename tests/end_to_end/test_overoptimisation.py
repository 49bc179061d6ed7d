"""Runs whose second reward peaks at a known step can go back to that step, and every command can use the model."""

from __future__ import annotations

import io
import json
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from openai import OpenAI
from safetensors.torch import load_file
from tests.end_to_end.rows import DEMONSTRATIONS, FAULTS, ONLINE, SCRATCH, TOPICS, build_run_settings, write_jsonl_rows
from tests.inference.serving.servers import free_port
from tests.ranks import launch_ranks

import fairlead
from fairlead.apps.studio.runs import list_runs
from fairlead.errors import Interrupted, RunError
from fairlead.inference.chat import chat
from fairlead.results.report.ending import format_run_summary
from fairlead.run.afterwards.fork import fork, resume
from fairlead.run.ending import save

PEAK = 2
PROMPTS = [{"prompt": f"is the {fault} of the {topic} loose?"} for topic in TOPICS for fault in FAULTS]


def rising(outputs, trainer_state, **_):
    return [trainer_state.global_step + sum(map(ord, output)) % 7 / 10 for output in outputs]


def peaking(outputs, trainer_state, **_):
    return [len(output) / 1000 - abs(trainer_state.global_step - PEAK) for output in outputs]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    write_jsonl_rows(folder / "prompts.jsonl", PROMPTS[8:])
    write_jsonl_rows(folder / "heldout.jsonl", PROMPTS[:8])
    overrides = build_run_settings("sft", folder, **{"model.scratch": SCRATCH, "train.steps": 1})
    return fairlead.train({"algorithm": "sft"}, overrides, data=DEMONSTRATIONS).path


def train(base, folder, overrides=(), *, algorithm="grpo", callbacks=()):
    common = {
        "model.path": str(base),
        "model.adapter": "lora",
        "data.path": str(base.parent / "prompts.jsonl"),
        "data.eval_path": str(base.parent / "heldout.jsonl"),
        "data.eval_fraction": 0,
        "train.steps": 6,
        "train.eval_every": 1,
        "train.keep_checkpoints": 1,
        f"{algorithm}.max_new_tokens": 4,
        f"{algorithm}.generation_batch_size": 64,
        f"{algorithm}.reward": f"{__name__}:rising",
        f"{algorithm}.eval_rewards": {"second": f"{__name__}:peaking"},
    }
    recipe = build_run_settings(algorithm, folder, **common | dict(overrides))
    return fairlead.train({"algorithm": algorithm}, recipe, callbacks=callbacks)


def read_stored_verdict(run):
    return json.loads((run / "summary.json").read_text())["verdict"]


def read_weights(run):
    return next((run / "model").glob("*.safetensors")).read_bytes()


@pytest.fixture(scope="module")
def run(base, tmp_path_factory):
    result = train(base, tmp_path_factory.mktemp("runs"))
    fairlead.salvage(result)
    return result


@pytest.fixture(scope="module")
def peak_weights(base, tmp_path_factory):
    """Return the weights of the same run, stopped at the peak by a callback."""
    callback = lambda event: event.step == PEAK and event.stop()  # noqa: E731
    return read_weights(train(base, tmp_path_factory.mktemp("short"), callbacks=callback).path)


def test_the_model_of_the_peak_is_salvaged_next_to_the_last_one(run, peak_weights):
    assert run.summary["verdict"]["salvage"] == f"fairlead salvage {run.path}"
    verdict = read_stored_verdict(run.path)
    assert verdict["result"] == "over-optimised after step 2"
    assert verdict["overoptimised"] == {"step": 2, "metric": "second", "folder": "best", "result": "improved"}
    assert str(run.path / "best") in verdict["cause"] and verdict["next"] == f"fairlead chat {run.path / 'best'}"
    assert read_weights(run.path / "best") == peak_weights != read_weights(run.path)
    assert sorted(path.name for path in (run.path / "checkpoints").iterdir()) == ["step-000002", "step-000006"]
    last = load_file(run.path / "checkpoints" / "step-000006" / "model.safetensors")
    in_memory = [weight for name, weight in run.model.named_parameters() if "lora_B" in name]
    assert in_memory and all(any(torch.equal(weight, other) for other in last.values()) for weight in in_memory)


@pytest.mark.sample("grpo.stop_when_overoptimised-3")
@pytest.mark.parametrize(("setting", "steps"), [("grpo.stop_when_overoptimised", 3), ("train.save_best", 6)])
def test_a_setting_makes_the_peak_the_final_model(base, tmp_path, peak_weights, setting, steps):
    result = train(base, tmp_path, {setting: True})
    assert result.summary["steps"] == steps and result.summary["verdict"]["step"] == PEAK
    assert result.summary["verdict"]["overoptimised"]["folder"] == "model"
    assert read_weights(result.path) == peak_weights and not (result.path / "best").exists()
    assert result.summary.get("ended") == ("the reward was over-optimised after step 2" if steps == 3 else None)


@pytest.mark.slow
def test_an_interrupted_run_keeps_the_same_model(base, run, tmp_path, peak_weights):
    def interrupt(event):
        if event.step == 5:
            raise Interrupted("interrupted")

    with pytest.raises(Interrupted):
        train(base, tmp_path, callbacks=interrupt)
    resumed = resume(tmp_path / "grpo")
    assert read_weights(fairlead.salvage(resumed)) == peak_weights
    assert read_weights(resumed.path) == read_weights(run.path)


def read_drift(run):
    rows = map(json.loads, (run.path / "metrics.jsonl").read_text().splitlines())
    return [row[f"eval/{name}"] for row in rows if "eval/score" in row for name in ("kl", "reference_perplexity")]


@pytest.mark.slow
def test_the_starting_adapter_replaces_a_missing_reference_also_after_a_resume(run, base, tmp_path):
    def interrupt(event):
        if event.step == 1:
            raise Interrupted("interrupted")

    continued = {"model.path": str(run.path), "model.adapter": "lora", "train.steps": 2, "optim.learning_rate": 0.02}
    with_reference = train(base, tmp_path / "with", continued | {"raft.measure_kl": True}, algorithm="raft")
    with pytest.raises(Interrupted):
        train(base, tmp_path, continued, algorithm="raft", callbacks=interrupt)
    without = resume(tmp_path / "raft")
    assert read_weights(without.path) == read_weights(with_reference.path)
    assert read_drift(without) == pytest.approx(read_drift(with_reference), rel=1e-4, abs=1e-5)
    assert read_drift(without)[0] == 0 and abs(read_drift(without)[-2]) > 1e-3


@pytest.mark.slow
def test_the_kept_model_works_in_every_command(run, tmp_path, monkeypatch, capsys):
    best, prompts = run.path / "best", ["is the fuse loose?"]
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    fairlead.merge(best, tmp_path / "merged")
    greedy = {"top_k": 1, "max_new_tokens": 4}
    [row] = fairlead.generate(best, prompts, **greedy)
    [merged] = fairlead.generate(tmp_path / "merged", prompts, {"data.max_length": 48}, **greedy)
    assert row["response"] == merged["response"]
    monkeypatch.setattr(sys, "stdin", io.StringIO(f"{prompts[0]}\n"))
    capsys.readouterr()
    chat(str(best), settings={"temperature": 0, "max_new_tokens": 4})
    assert capsys.readouterr().out.strip() == row["response"].strip()
    fairlead.evaluate(best, max_new_tokens=4)
    assert json.loads((best / "evaluation" / "metrics.json").read_text())["prompts"] == 8
    assert Path(fairlead.export(best, to="gguf", out=tmp_path / "export")["file"]).read_bytes()[:4] == b"GGUF"
    overrides = build_run_settings("sft", tmp_path, **{"train.steps": 1, "optim.learning_rate": 1e-30})
    later = fairlead.train({"algorithm": "sft"}, overrides, model=best, data=DEMONSTRATIONS)
    assert fairlead.generate(later, prompts, **greedy)[0]["response"] == row["response"]


@pytest.mark.slow
def test_the_kept_model_is_compared_with_its_start_if_the_run_is_named_after_that(base, tmp_path, monkeypatch):
    monkeypatch.chdir(base.parent)
    best = fairlead.salvage(train(base, tmp_path, {"model.path": base.name, "run.name": base.name}))
    messages = []
    fairlead.evaluate(best, reference="beginning", max_new_tokens=4, say=messages.append)
    assert f"compared with {base}, the model that training started from" in messages


@pytest.mark.slow
def test_a_fork_continues_from_the_peak_or_inherits_it(run, tmp_path, peak_weights):
    location = f"run.directory={tmp_path}"
    assert read_weights(fork(run.path, ["at=2", location]).path) == read_weights(run.path)
    assert read_weights(fairlead.salvage(fork(run.path, ["at=6", "train.steps=7", location]))) == peak_weights
    other_reward = fork(run.path, ["at=6", "train.steps=7", "grpo.reward=rule:length", "run.name=other", location])
    assert "overoptimised" not in other_reward.summary["verdict"]


@pytest.mark.slow
def test_the_report_and_the_studio_show_the_overoptimisation(run, tmp_path):
    page = Path(fairlead.build_report(run.path, tmp_path / "report.html")).read_text()
    assert "over-optimised after step 2" in page and 'id="overoptimisation"' in page
    assert f"fairlead merge {run.path / 'best'} " in format_run_summary(run.path)
    verdicts = {entry["name"]: entry["verdict"]["result"] for entry in list_runs(run.path.parent)}
    assert verdicts == {"grpo": "over-optimised after step 2", "grpo/best": "improved"}


@pytest.mark.slow
def test_a_model_that_cannot_be_written_leaves_the_run_as_it_was(base, tmp_path, monkeypatch):
    result = train(base, tmp_path)
    monkeypatch.setattr(save, "_write_model", Mock(side_effect=OSError("no space left")))
    with pytest.raises(RunError, match="no space left"):
        fairlead.salvage(result)
    assert not (result.path / "best").exists()
    assert read_stored_verdict(result.path) == result.summary["verdict"]


@pytest.mark.slow
def test_a_saved_model_whose_checkpoint_is_damaged_cannot_be_checked_again(base, tmp_path):
    result = train(base, tmp_path, {"train.save_best": True})
    (result.path / "checkpoints" / "step-000002" / "model.safetensors").write_bytes(b"damaged")
    with pytest.raises(RunError, match="step 2"):
        fairlead.check(result)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ONLINE)
def test_overoptimisation_is_detected_for_every_online_algorithm(base, tmp_path, algorithm):
    result = train(base, tmp_path, {"model.adapter": None}, algorithm=algorithm)
    assert result.summary["verdict"]["result"] == "over-optimised after step 2"
    assert read_weights(fairlead.salvage(result)) != read_weights(result.path)


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["none", "full"])
def test_two_ranks_keep_the_model_of_the_peak(base, tmp_path, shard):
    def train_rank():
        overrides = {"model.adapter": None, "train.shard": shard, "train.timeout": "60s"}
        result = train(base, tmp_path, overrides)
        fairlead.salvage(result)
        return result.summary["verdict"]["result"]

    assert list(launch_ranks(2, tmp_path / "forks", train_rank)) == ["over-optimised after step 2"] * 2
    assert read_weights(tmp_path / "grpo" / "best") != read_weights(tmp_path / "grpo")


@pytest.mark.slow
def test_the_kept_model_can_be_served(run, tmp_path):
    port, log = free_port(), tmp_path / "log"
    command = [sys.executable, "-m", "fairlead", "serve", str(run.path / "best"), "--port", str(port)]
    with (
        log.open("w") as file,
        subprocess.Popen([*command, "--engine", "transformers"], stderr=file, stdout=file) as server,
    ):
        try:
            while server.poll() is None and "the server is ready" not in log.read_text():
                time.sleep(0.1)
            assert server.poll() is None, log.read_text()
            with OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="unused") as client:
                messages = [{"role": "user", "content": "is the fuse loose?"}]
                reply = client.chat.completions.create(model="best", messages=messages, temperature=0, max_tokens=4)
        finally:
            server.terminate()
    [row] = fairlead.generate(run.path / "best", ["is the fuse loose?"], top_k=1, max_new_tokens=4)
    assert reply.choices[0].message.content.strip() == row["response"].strip()

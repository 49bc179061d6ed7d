"""A rank that works alone is not taken for a hung one, and a sharded run survives a lack of memory."""

import os
import time

import pytest
import torch
from tests.end_to_end.runs import make_train_fn, read_metrics
from tests.ranks import launch_ranks, run_on_ranks

from fairlead.models.roles import Models
from fairlead.run.loading.sharding import find_obstacle
from fairlead.run.settings.resolve import resolve
from fairlead.training import launch


def test_ranks_wait_beyond_the_timeout_for_one_that_is_busy(tmp_path):
    def work(ranks):
        with ranks.allow_delays():
            time.sleep(3 if ranks.rank else 0.7)
            inside = ranks.gather("x" * 5000 * ranks.rank)
        return list(map(len, inside)), ranks.broadcast(lambda: time.sleep(3) or "late")

    assert run_on_ranks(2, tmp_path, work, timeout=2) == [([0, 5000], "late")] * 2


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["none", "full"])
def test_every_slow_phase_of_the_main_rank_is_announced(shard, tmp_path, monkeypatch):
    import fairlead.run.ending.save
    import fairlead.run.loading.build
    import fairlead.run.train
    import fairlead.training.checkpoint

    phases = [
        (fairlead.run.train, "fingerprint_inputs"),
        (fairlead.run.train, "check_saveable"),
        (fairlead.run.loading.build, "load_splits"),
        (fairlead.run.loading.build, "load_start"),
        (fairlead.training.checkpoint, "file_sha256"),
        (fairlead.run.ending.save, "save_model"),
    ]
    train = make_train_fn("sft", tmp_path, **{"train.timeout": "5s", "train.shard": shard, "train.steps": 1})

    def delay_once(function):
        delays = [6]
        return lambda *args, **kwargs: time.sleep(delays.pop() if delays else 0) or function(*args, **kwargs)

    def work():
        for module, name in phases if os.environ["RANK"] == "0" else ():
            monkeypatch.setattr(module, name, delay_once(getattr(module, name)))
        return train()["status"]

    assert launch_ranks(2, tmp_path / "ranks", work) == ["finished"] * 2


@pytest.mark.sample("3")
@pytest.mark.whole_runs
@pytest.mark.parametrize("step", [1, 3])
def test_the_same_command_continues_a_sharded_run_that_ran_out_of_memory(step, tmp_path, monkeypatch):
    settings = {"train.shard": "full", "train.steps": 3, "train.batch_size": 8, "train.micro_batch_tokens": 256}
    train = make_train_fn("sft", tmp_path, **settings, **{"train.check_prompts": 0, "train.num_samples": 0})
    forward = Models.forward

    def limit_memory(models, batch, *args, **kwargs):
        has_begun = step == 1 or (tmp_path / "sft/checkpoints/step-000002").is_dir()
        if has_begun and torch.is_grad_enabled() and os.environ["RANK"] == "1" and batch.num_sequences > 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return forward(models, batch, *args, **kwargs)

    monkeypatch.setattr(Models, "forward", limit_memory)
    failures = []
    while isinstance(result := launch_ranks(2, tmp_path / "ranks", train)[1], str) and len(failures) < 4:
        failures.append(result)

    assert result["status"] == "finished"
    assert failures and all(f"step {step}" in each and "run the same command again" in each for each in failures)
    assert [row["step"] for row in read_metrics(tmp_path / "sft") if row["step"]] == [1, 2, 3]


@pytest.mark.parametrize(("version", "is_refused"), [("2.8.0+cu126", True), ("2.11.0", True), ("2.13.0+cpu", False)])
def test_sharded_quantisation_is_refused_where_torch_cannot_run_it(version, is_refused, monkeypatch):
    monkeypatch.setattr(launch, "version", lambda _: version)
    settings = {"model.path": "some/model", "model.adapter": "lora", "train.shard": "full"}
    assert find_obstacle(resolve({"algorithm": "sft"}, settings).recipe) is None

    obstacle = find_obstacle(resolve({"algorithm": "sft"}, settings | {"model.quantize": "4bit"}).recipe)
    assert (obstacle is not None and f"needs torch 2.12 or later, but {version}" in obstacle.message) == is_refused

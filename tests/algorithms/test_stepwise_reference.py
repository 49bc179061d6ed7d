"""A long run with an adapter computes its reference step by step, and gets the result of computing it first."""

import shutil

import pytest
from safetensors.torch import load_file
from tests.census.models import save_checkpoint
from tests.released.resume import stop_after_step
from torch.testing import assert_close

import fairlead
from fairlead.algorithms.shared.offline import reference
from fairlead.errors import Terminated

ADAPTER = "adapter_model.safetensors"
PAIRS = [{"prompt": f"{number}?", "chosen": "yes" * (1 + number % 3), "rejected": "no"} for number in range(10)]
SETTINGS = {
    "train.epochs": 2,
    "train.batch_size": 4,
    "train.num_samples": 0,
    "train.retention": False,
    "data.eval_fraction": 0,
    "data.cache": "none",
    "optim.name": "sgd",
    "optim.learning_rate": 0.05,
}


@pytest.mark.sample("dpo-10-True", "kto-40-False")
@pytest.mark.parametrize("is_saved", [True, False])
@pytest.mark.parametrize(("algorithm", "num_trees"), [("dpo", 10), ("kto", 40), ("bco", 20)])
def test_each_text_is_computed_once_when_its_step_begins(tmp_path, monkeypatch, algorithm, num_trees, is_saved):
    def train(name):
        path = fairlead.train(algorithm, SETTINGS | {"run.name": name}, model=base, data=PAIRS).path
        return load_file(path / "model" / ADAPTER)

    monkeypatch.chdir(tmp_path)
    base = save_checkpoint("qwen3", "base")
    precomputed = train("precomputed")
    sizes, measure = [], reference.measure
    monkeypatch.setattr(reference, "measure", lambda *args: sizes.append(len(args[2])) or measure(*args))
    monkeypatch.setattr(reference, "MAX_PRECOMPUTED", 4)
    monkeypatch.setattr(reference, "MIN_CACHED_FLOPS", 0 if is_saved else float("inf"))
    stepwise = train("stepwise")
    assert sum(sizes) == num_trees
    assert_close(stepwise, precomputed, atol=1e-6, rtol=0)

    sizes.clear()
    with stop_after_step(1), pytest.raises(Terminated):
        train("resumed")
    assert sizes == [8 if algorithm == "kto" else 4]
    assert_close(train("resumed"), stepwise, atol=0, rtol=0)
    assert sum(sizes) == num_trees + (0 if is_saved else sizes[0])


@pytest.mark.slow
def test_a_run_that_has_precomputed_its_reference_resumes_step_by_step(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(reference, "MIN_CACHED_FLOPS", 0)
    inputs = {"model": save_checkpoint("qwen3", "base"), "data": PAIRS}
    with stop_after_step(1), pytest.raises(Terminated):
        fairlead.train("dpo", SETTINGS, **inputs)
    monkeypatch.setattr(reference, "MAX_PRECOMPUTED", 4)
    resumed = fairlead.train("dpo", SETTINGS, **inputs)
    whole = fairlead.train("dpo", SETTINGS | {"run.name": "whole"}, **inputs)
    assert resumed.summary["steps"] == 6
    assert_close(*(load_file(run.path / "model" / ADAPTER) for run in (resumed, whole)), atol=1e-6, rtol=0)


@pytest.mark.parametrize("is_killed", [False, True], ids=["Ctrl-C", "killed"])
def test_an_interrupted_reference_pass_continues_after_its_last_micro_batch(tmp_path, monkeypatch, is_killed):
    def train(name):
        settings = SETTINGS | {"run.name": name, "train.micro_batch_tokens": 32, "train.epochs": 1}
        return load_file(fairlead.train("dpo", settings, model=base, data=PAIRS).path / "model" / ADAPTER)

    def measure_until_interrupted(models, batches, trees):
        if len(sizes) == num_passes:
            if is_killed:  # A killed process cannot save anything at the end.
                shutil.copytree("runs/stopped", "runs/at-the-kill")
            raise KeyboardInterrupt
        sizes.append(len(trees))
        return measure(models, batches, trees)

    monkeypatch.chdir(tmp_path)
    base = save_checkpoint("qwen3", "base")
    expected = train("whole")

    sizes, measure, num_passes = [], reference.measure, 2
    monkeypatch.setattr(reference, "measure", measure_until_interrupted)
    monkeypatch.setattr(reference, "MIN_CACHED_FLOPS", 0)
    monkeypatch.setattr(reference, "SAVE_SECONDS", 0 if is_killed else 3600)
    with pytest.raises(KeyboardInterrupt):
        train("stopped")
    if is_killed:
        shutil.rmtree("runs/stopped")
        shutil.move("runs/at-the-kill", "runs/stopped")

    num_passes = None
    assert_close(train("stopped"), expected, atol=0, rtol=0)
    assert len(sizes) > 2 and sum(sizes) == len(PAIRS)

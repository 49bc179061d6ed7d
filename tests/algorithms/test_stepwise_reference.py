"""A long run with an adapter computes its reference step by step, and gets the result of computing it first."""

import pytest
from safetensors.torch import load_file
from tests.census.models import save_checkpoint
from tests.released.resume import stop_after_step
from torch.testing import assert_close

import fairlead
from fairlead.algorithms.shared.offline import reference
from fairlead.errors import Terminated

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
        return load_file(path / "model" / "adapter_model.safetensors")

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
def test_a_run_that_has_precomputed_its_reference_resumes_with_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(reference, "MIN_CACHED_FLOPS", 0)
    inputs = {"model": save_checkpoint("qwen3", "base"), "data": PAIRS}
    with stop_after_step(1), pytest.raises(Terminated):
        fairlead.train("dpo", SETTINGS, **inputs)
    monkeypatch.setattr(reference, "MAX_PRECOMPUTED", 4)
    monkeypatch.setattr(reference, "measure", lambda *_: pytest.fail("the reference was computed again"))
    assert fairlead.train("dpo", SETTINGS, **inputs).summary["steps"] == 6

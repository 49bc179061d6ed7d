"""`generation_batch_size=auto` follows the free memory, and a run keeps the value that it chose."""

import pytest
import torch
import yaml
from tests.end_to_end.rows import PROMPTS, SCRATCH, build_run_settings

from fairlead import train
from fairlead.apps.inspection import inspect
from fairlead.run.memory import plan
from fairlead.run.memory.decoding import Decoding, choose_rows

pytestmark = pytest.mark.whole_runs

AUTO = "ppo.generation_batch_size=auto"


@pytest.mark.parametrize(
    ("device", "room", "num_responses", "expected"),
    [
        ("cpu", 10**9, 512, 128),
        ("cuda", 10**9, None, 1024),
        ("cuda", 10**9, 200, 256),
        ("cuda", 10**9, 8, 64),
        ("cuda", 4000, 512, 32),
        ("cpu", 0, 512, 1),
    ],
)
def test_rows_are_limited_by_the_device_the_round_and_the_memory(device, room, num_responses, expected):
    ten_rows = Decoding(rows=10, length=5, cache=800, prompts=200, copies=0, setting="")
    assert choose_rows(ten_rows, room, num_responses, torch.device(device)) == expected


@pytest.mark.slow
def test_a_larger_gpu_gets_more_rows_and_an_explicit_value_is_kept():
    small, large = (inspect("stack-llama/ppo", [AUTO], memory=size).plan for size in ("24GB", "80GB"))
    assert 1 < small.generation_batch_size < large.generation_batch_size
    assert all(each.static_bytes + each.decoding.bytes <= each.free for each in (small, large))
    explicit = inspect("stack-llama/ppo", ["ppo.generation_batch_size=5"], memory="80GB").plan
    assert explicit.generation_batch_size is None and explicit.decoding.rows == 5


def test_the_run_stores_its_choice(tmp_path, monkeypatch):
    monkeypatch.setattr(plan, "choose_rows", lambda *_: 2)
    overrides = {"model.path": None, "model.adapter": None, "model.scratch": SCRATCH, "train.steps": 1}
    overrides |= {"ppo.generation_batch_size": "auto", "ppo.reward": "tests.algorithms.letters:score_letter"}
    run = train("ppo", build_run_settings("ppo", tmp_path, **overrides), data=PROMPTS)
    stored = yaml.safe_load((run.path / "recipe.yaml").read_text())
    assert stored["ppo"]["generation_batch_size"] == stored["auto"]["ppo.generation_batch_size"] == 2


@pytest.mark.slow
def test_an_explicit_batch_that_does_not_fit_is_lowered_and_named():
    settings = ["ppo.rollout_size=20000", "ppo.generation_batch_size=20000"]
    lowered = inspect("stack-llama/ppo", settings, memory="80GB").plan
    assert 1 < lowered.adjusted["ppo.generation_batch_size"] == lowered.sampling_slots < 20000
    assert lowered.peak_bytes <= lowered.free

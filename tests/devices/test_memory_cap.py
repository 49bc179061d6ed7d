"""A run on a device with a memory cap gives the same model, however wrong its forecast is."""

import json
import os
import shlex
from dataclasses import astuple
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from peft import LoraConfig

import fairlead
from fairlead.algorithms.shared.offline import reference
from fairlead.data.sources.write import write_jsonl
from fairlead.errors import MemoryLimitError, Terminated
from fairlead.models.roles import Models
from fairlead.rollout.sampling.slots import SlotCache
from fairlead.run.memory import sizes, trace
from fairlead.trl import DPOConfig, DPOTrainer
from fairlead.utils import devices
from tests.census.models import save_checkpoint
from tests.devices.weights import assert_same_weights
from tests.ranks import launch_ranks
from tests.released.resume import stop_after_step

pytestmark = pytest.mark.whole_runs

MB = 10**6
PAIRS = [{"prompt": f"{number}?", "chosen": "yes " * 60, "rejected": "no " * 70} for number in range(15)]
PAIRS.append({"prompt": "And?", "chosen": "yes", "rejected": "no"})
SETTINGS = {
    "train.steps": 3,
    "train.batch_size": 8,
    "train.save_every": 1,
    "train.retention": False,
    "train.check_prompts": 0,
    "train.num_samples": 0,
    "optim.name": "sgd",
    "optim.learning_rate": 0.01,
    "data.max_length": 512,
    "data.eval_fraction": 0,
}
GRPO = {
    "grpo.max_new_tokens": 24,
    "grpo.min_new_tokens": 24,
    "grpo.rollout_size": 8,
    "grpo.generation_batch_size": 64,
    "model.adapter": "lora",
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_checkpoint("llama", tmp_path_factory.mktemp("base"))


@pytest.fixture(autouse=True)
def _enter_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_jsonl("my pairs.jsonl", PAIRS)


def score(completions, **_):
    return [float(len(set(str(each)))) for each in completions]


def train(base, name, algorithm="dpo", settings=None, **options):
    if algorithm == "grpo":
        settings, options = GRPO | (settings or {}), options | {"reward": score}
    return fairlead.train(
        algorithm, SETTINGS | {"run.name": name} | (settings or {}), model=base, data="my pairs.jsonl", **options
    ).path


def cap_memory(monkeypatch, limit, forecast_factor=1.0):
    """Limit the bytes of the sampler's cache, and of the tensors that a forward pass really allocates.

    The planner is told the limit, but its activations and cache are multiplied by ``forecast_factor``.
    """
    cap = SimpleNamespace(limit=limit, failures=0)
    forward, write, training_peaks, cache_bytes = (
        Models.forward,
        SlotCache.write,
        trace.training_peaks,
        sizes.cache_bytes,
    )

    def require_room(size):
        if size > cap.limit:
            cap.failures += 1
            raise torch.OutOfMemoryError("CUDA out of memory")

    def limited_forward(models, *args, **kwargs):
        with trace._MemoryTracker(models) as tracker:
            outputs = forward(models, *args, **kwargs)
        # Here, the host and the device are the same memory, so what offloading would move is subtracted.
        require_room(tracker.peak - tracker.now * models.offloads_activations)
        return outputs

    def scale_peaks(*args, **kwargs):
        return trace.Peaks(*(round(forecast_factor * size) for size in astuple(training_peaks(*args, **kwargs))))

    monkeypatch.setattr(Models, "forward", limited_forward)
    monkeypatch.setattr(SlotCache, "write", lambda cache, *args: write(cache, *args) or require_room(cache.num_bytes))
    monkeypatch.setattr(trace, "training_peaks", scale_peaks)
    monkeypatch.setattr(
        sizes, "cache_bytes", lambda *args, **kwargs: round(forecast_factor * cache_bytes(*args, **kwargs))
    )
    monkeypatch.setattr(
        sizes, "read_available_memory", lambda _: (int(limit) + MB,) * 2
    )  # The weights take about 1 MB.
    monkeypatch.setattr("fairlead.run.memory.plan.CPU_TOKENS_PER_THREAD", 8192)
    return cap


def read_state(run, step):
    return json.loads((run / "checkpoints" / f"step-{step:06d}" / "state.json").read_text("utf-8"))


@pytest.mark.slow
@pytest.mark.parametrize("factor", [0.5, 2])
@pytest.mark.parametrize(("algorithm", "megabytes"), [("dpo", 5), ("dpo", 20), ("grpo", 4)])
def test_a_forecast_that_is_wrong_by_a_factor_of_two_changes_no_result(
    base, monkeypatch, capsys, algorithm, megabytes, factor
):
    expected = train(base, "free", algorithm)
    cap = cap_memory(monkeypatch, megabytes * MB, factor)
    assert_same_weights(train(base, "capped", algorithm), expected)
    output = capsys.readouterr().err
    assert bool(cap.failures) == (factor < 1)
    place = {"dpo": "out of memory in step", "grpo": "out of memory while sampling"}[algorithm]
    assert (place in output) == (factor < 1)


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["checkpointing", "offloading"])
def test_a_step_goes_through_the_remedies_and_a_resumed_run_remembers_them(base, monkeypatch, capsys, remedy):
    expected = train(base, "free")
    monkeypatch.setattr(devices, "has_own_memory", lambda _: True)
    cap = cap_memory(monkeypatch, 200 * MB)

    def lose_memory(event):
        cap.limit = {"checkpointing": 5 * MB, "offloading": 1.2 * MB}[remedy]

    with stop_after_step(2), pytest.raises(Terminated):
        train(base, "capped", callbacks=lose_memory)
    assert capsys.readouterr().err.count("out of memory") == 1
    state = read_state(Path("runs/capped"), 2)
    assert state["recovery"] == {"checkpointing": True, "tiles": False, "offloading": remedy == "offloading"}
    assert state["budget"]["tokens"] >= 512
    cap.limit = 200 * MB
    run = train(base, "capped")
    assert all(read_state(run, 3)[name] == state[name] for name in ("recovery", "budget"))
    assert_same_weights(run, expected)


def test_a_run_that_nothing_helps_ends_with_a_command_that_fits(base, monkeypatch):
    cap_memory(monkeypatch, 1.2 * MB, 0.5)
    with pytest.raises(MemoryLimitError, match="out of memory") as caught:
        train(base, "capped")
    program, verb, recipe, *settings = shlex.split(caught.value.hint.splitlines()[-1])
    assert (program, verb) == ("fairlead", "train")
    assert fairlead.train(recipe, settings).summary["steps"] == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "place", ["transformers.AutoModelForCausalLM.from_pretrained", "fairlead.training.optim.Optimizer.step"]
)
def test_memory_that_runs_out_in_loading_or_in_the_optimizer_gives_a_command_too(base, monkeypatch, place):
    def fail(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(place, fail)
    with pytest.raises(
        MemoryLimitError, match=r"(?s)CUDA out of memory.*fairlead train dpo .*'data.path=my pairs.jsonl'"
    ):
        train(base, "capped")


@pytest.mark.slow
def test_a_script_is_told_what_to_change_in_its_own_terms(base, monkeypatch):
    cap_memory(monkeypatch, 1.2 * MB, 0.5)
    trainer = DPOTrainer(base, args=DPOConfig("out", use_cpu=True), train_dataset=PAIRS, peft_config=LoraConfig())
    with pytest.raises(MemoryLimitError, match=r"pass max_length=\d+"):
        trainer.train()


@pytest.mark.slow
def test_checkpointing_can_begin_while_frozen_layers_are_cached(base, monkeypatch):
    settings = {"model.adapter": {"last_n_layers": 2}, "grpo.epochs": 3}
    expected = train(base, "free", "grpo", settings)
    forward, steps = Models.forward, []

    def limited_forward(models, *args, **kwargs):
        if steps and torch.is_grad_enabled() and not models.uses_checkpointing:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return forward(models, *args, **kwargs)

    monkeypatch.setattr(Models, "forward", limited_forward)
    assert_same_weights(train(base, "capped", "grpo", settings, callbacks=steps.append), expected)


@pytest.mark.slow
@pytest.mark.parametrize("first_failing_step", [0, 2])
def test_all_ranks_take_the_remedy_that_one_of_them_needs(base, tmp_path, monkeypatch, first_failing_step):
    expected = train(base, "alone")
    forward, steps = Models.forward, []

    def limited_forward(models, *args, **kwargs):
        is_short = os.environ["RANK"] == "1" and len(steps) + 1 >= first_failing_step
        if is_short and torch.is_grad_enabled() and not models.uses_checkpointing:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return forward(models, *args, **kwargs)

    monkeypatch.setattr(Models, "forward", limited_forward)
    monkeypatch.setattr(reference, "MAX_PRECOMPUTED", 4)
    monkeypatch.setattr(reference, "MIN_CACHED_FLOPS", 0)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    launch_ranks(2, tmp_path / "forks", lambda: str(train(base, "together", callbacks=steps.append)))
    assert read_state(Path("runs/together"), 3)["recovery"]["checkpointing"]
    assert_same_weights(Path("runs/together"), expected)

"""Tests that sharded training matches unsharded training, and that its checkpoints load on any number of ranks."""

from __future__ import annotations

import ctypes
import json
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from tests.end_to_end.rows import ROWS, SETTINGS, brevity
from tests.end_to_end.runs import make_train_fn, read_metrics
from tests.ranks import launch_ranks, run_on_ranks
from tests.tiny import TREES, build_tiny_base, build_tiny_models
from tests.training.gradients import measure_gradient_errors
from tests.training.parity import compute_step_gradients, gather_full_tensor
from torch.utils._python_dispatch import TorchDispatchMode

from fairlead.algorithms import find, sft
from fairlead.data.batching.pack import token_batch
from fairlead.errors import ConfigError
from fairlead.models.roles import Models
from fairlead.run.loading.build import PythonInputs, assemble
from fairlead.run.settings.resolve import resolve
from fairlead.training.fsdp import shard
from fairlead.training.gradient import backward
from fairlead.training.sharded_tensors import StoredTensors, get_local_rows, get_local_shard, write
from fairlead.types import Ranks

SHARDED = {"train.shard": "full"}
CASES: list[tuple[str, dict[str, Any]]] = [
    ("sft", {**SHARDED, "train.batch_size": 1}),
    ("reward", SHARDED),
    ("dpo", {**SHARDED, "dpo.loss": {"aot": 1.0, "sft": 0.5}}),
    ("ppo", SHARDED),
    ("ppo", {**SHARDED, "ppo.value": {"backbone": "layers", "num_layers": 1}, "model.gradient_checkpointing": True}),
]


def test_two_shards_give_the_same_gradients_and_samples_as_unsharded_weights(tmp_path: Path) -> None:
    errors = measure_gradient_errors(2, CASES, tmp_path)
    assert len(errors) == len(CASES) and max(errors.values()) <= 1e-12, errors


@pytest.mark.slow
def test_four_shards_give_the_same_gradients_and_samples_as_unsharded_weights(tmp_path: Path) -> None:
    assert max(measure_gradient_errors(4, CASES, tmp_path).values()) <= 1e-12


def test_each_rank_stores_about_half_of_the_weights(tmp_path: Path) -> None:
    def work(ranks: Ranks) -> list[int]:
        role_models = build_tiny_models(("policy",))
        total = sum(p.numel() for p in role_models.trainable.values())
        shard(role_models, ranks)
        local = sum(p.to_local().numel() for p in role_models.trainable.values())  # pyright: ignore
        with role_models.gathered_weights():
            gathered = sum(p.numel() for p in role_models.parameters())
            assert all(p.requires_grad for p in role_models.parameters())  # Otherwise, autocast recasts them per token.
        return [total, local, gathered]

    first, second = run_on_ranks(2, tmp_path, work)
    assert first[0] == second[0] == first[2] == first[1] + second[1]
    assert abs(first[1] - second[1]) < 0.02 * first[0]


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="needs Linux's count of a process's memory")
def test_a_rank_never_has_the_full_model_in_memory_while_loading(tmp_path: Path) -> None:
    """The policy and the reference have 11 M weights each, so the fp32 shards of one rank take 44 MB.

    On disk, the weights take 2 bytes each.
    """
    sizes = {"hidden_size": 384, "num_layers": 6, "intermediate_size": 1024}
    stored = build_tiny_base(dtype=torch.bfloat16, **sizes)
    stored.model.save_pretrained(tmp_path / "model")
    stored.tokenizer.save_pretrained(tmp_path / "model")
    settings = {**SHARDED, "model.scratch": None, "model.path": str(tmp_path / "model"), "model.dtype": "float32"}
    recipe = resolve({"algorithm": "ppo"}, {**SETTINGS, "ppo.max_new_tokens": 8, **settings}).recipe
    inputs = PythonInputs(data=ROWS["ppo"], objects={"reward": brevity})

    def work(ranks: Ranks) -> tuple[float, float]:
        with PeakMemory() as peak:
            stage, _ = assemble(recipe, find("ppo"), inputs, tmp_path / "run", ranks=ranks)
        return peak.bytes, sum(get_local_shard(p).nbytes for p in stage.models.parameters())

    for peak, shard_bytes in run_on_ranks(2, tmp_path, work):
        assert shard_bytes > 40e6
        assert peak < 2 * shard_bytes  # The unsharded models alone would take this much.


class PeakMemory:
    """Measures the peak growth of the process's anonymous memory inside the context."""

    bytes = 0

    def _now(self) -> int:
        return int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0]) * 1024

    def _watch(self) -> None:
        while not self._is_over.wait(0.0005):
            self.bytes = max(self.bytes, self._now() - self._before)

    def __enter__(self) -> PeakMemory:
        ctypes.CDLL(None).malloc_trim(0)  # Otherwise, freed memory would be reused and hide the growth.
        self._before, self._is_over = self._now(), threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()


@pytest.mark.slow
def test_sharded_training_of_a_saved_model_matches_a_single_process(tmp_path: Path) -> None:
    """The model is stored in bfloat16, and the run adds one token."""
    stored = build_tiny_base(dtype=torch.bfloat16)
    stored.model.save_pretrained(tmp_path / "model")
    stored.tokenizer.save_pretrained(tmp_path / "model")
    overrides = {"model.scratch": None, "model.path": str(tmp_path / "model"), "model.add_tokens": ["<new>"]}
    (alone,) = launch_ranks(1, tmp_path / "fork", make_train_fn("sft", tmp_path / "one", **overrides))
    results = launch_ranks(2, tmp_path / "forks", make_train_fn("sft", tmp_path / "two", **overrides, **SHARDED))
    assert [each["status"] for each in (alone, *results)] == ["finished"] * 3, results
    one, two = (tmp_path / name / "sft" / "model" for name in ("one", "two"))
    assert (one / "config.json").read_text() == (two / "config.json").read_text()
    weights, expected = load_file(two / "model.safetensors"), load_file(one / "model.safetensors")
    assert weights.keys() == expected.keys()
    assert max(float((weights[name] - expected[name]).abs().max()) for name in expected) < 1e-5


def test_ranks_with_different_models_are_refused(tmp_path: Path) -> None:
    def work(ranks: Ranks) -> None:
        shard(Models(build_tiny_base(hidden_size=32 + 32 * ranks.rank), ("policy",)), ranks)

    assert all("load the same model on every rank" in error for error in run_on_ranks(2, tmp_path, work))


@pytest.mark.slow
def test_a_model_in_bfloat16_is_sharded_with_its_head_in_float32(tmp_path: Path) -> None:
    def work(ranks: Ranks) -> float:
        overrides = {**SHARDED, "model.dtype": "bfloat16"}
        return compute_step_gradients("reward", ranks, tmp_path / f"{ranks.size}", overrides)["metrics"]["loss"]

    (alone,) = run_on_ranks(1, tmp_path / "one", lambda _: work(Ranks()))
    assert run_on_ranks(2, tmp_path / "two", work) == pytest.approx([alone, alone], rel=1e-4)


class DowncastRecorder(TorchDispatchMode):
    """Records the shapes of the tensors that are cast to bfloat16."""

    def __init__(self) -> None:
        super().__init__()
        self.shapes: set[tuple[int, ...]] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is torch.ops.aten._to_copy.default and result.dtype == torch.bfloat16:
            self.shapes.add(tuple(result.shape))
        return result


def test_weights_are_gathered_in_the_autocast_dtype(tmp_path: Path) -> None:
    """Casting after the gather would keep all weights on each rank until the backward pass.

    The gradients and log-probabilities match those of a single process bit for bit.
    """

    def work(ranks: Ranks) -> tuple[Any, ...]:
        role_models = build_tiny_models(("policy",), autocast=torch.bfloat16)
        linear = {tuple(p.shape) for name, p in role_models.trainable.items() if "proj" in name}
        if ranks.size > 1:
            shard(role_models, ranks)
        batch = token_batch(TREES, packed=True, pad_id=0)
        with DowncastRecorder() as cast:
            metrics = backward(role_models, sft.passes(sft.Settings()), [batch] * (2 // ranks.size), ranks)
        with role_models.gathered_weights(), torch.no_grad():
            logprobs = role_models(batch, frozenset({"logprobs"})).logprobs
        gradients = {name: gather_full_tensor(p.grad).clone() for name, p in role_models.trainable.items()}
        return metrics, logprobs, gradients, len(cast.shapes & linear), len(linear)

    (alone,) = run_on_ranks(1, tmp_path / "one", lambda _: work(Ranks()))
    assert alone[3] == alone[4] > 0
    for metrics, logprobs, gradients, casts, _ in run_on_ranks(2, tmp_path / "two", work):
        assert casts == 0
        assert metrics == alone[0] and torch.equal(logprobs, alone[1])
        assert all(torch.equal(gradient, alone[2][name]) for name, gradient in gradients.items())


def test_activations_of_sharded_weights_can_be_offloaded(tmp_path: Path) -> None:
    def work(ranks: Ranks) -> list[float]:
        norms: list[float] = []
        for offloads in (False, True):
            role_models = build_tiny_models(("policy",), offload_activations=offloads)
            shard(role_models, ranks)
            backward(role_models, sft.passes(sft.Settings()), [token_batch(TREES, packed=True, pad_id=0)], ranks)
            norms.append(sum(float(p.grad.full_tensor().norm()) for p in role_models.trainable.values()))  # pyright: ignore
        return norms

    (plain, offloaded), _ = run_on_ranks(2, tmp_path, work)
    assert plain == offloaded > 0


@pytest.mark.slow
def test_a_checkpoint_with_two_shards_resumes_on_one_rank_and_on_three(tmp_path: Path) -> None:
    overrides = {"model.dtype": "float64", **SHARDED}
    launch_ranks(2, tmp_path / "forks", make_train_fn("ppo", tmp_path / "two", **overrides))
    two = tmp_path / "two" / "ppo"
    assert (two / "checkpoints" / "step-000002" / "optimizer-2-of-2.safetensors").exists()
    for size in (1, 3):
        folder = tmp_path / str(size)
        shutil.copytree(tmp_path / "two", folder)
        for name in ("checkpoints/step-000003", "checkpoints/step-000004", "model"):
            shutil.rmtree(folder / "ppo" / name)
        (folder / "ppo" / "summary.json").unlink()
        recipe = folder / "ppo" / "recipe.yaml"
        recipe.write_text(recipe.read_text().replace(str(tmp_path / "two"), str(folder)))
        results = launch_ranks(size, tmp_path / f"forks-{size}", make_train_fn("ppo", folder, **overrides))
        assert [each["status"] for each in results] == ["finished"] * size, results
        for actual, expected in zip(read_metrics(folder / "ppo"), read_metrics(two), strict=True):
            assert actual == pytest.approx(expected, rel=1e-7, abs=1e-9, nan_ok=True)
        weights, expected = (load_file(path / "model" / "model.safetensors") for path in (folder / "ppo", two))
        assert max(float((weights[name] - expected[name]).abs().max()) for name in expected) < 1e-7


def test_row_ranges_can_be_read_from_unsharded_tensors(tmp_path: Path) -> None:
    tensors = {"matrix": torch.arange(21.0).view(7, 3), "number": torch.tensor(5.0), "step": torch.tensor([3])}
    write(tmp_path, "model", tensors, Ranks())
    stored = StoredTensors(tmp_path, "model")
    assert stored.names == {"matrix", "number", "step"}
    assert torch.equal(stored.rows("matrix", 2, 5), tensors["matrix"][2:5])
    assert all(torch.equal(stored.read(name, tensor, Ranks()), tensor) for name, tensor in tensors.items())
    assert get_local_rows(tensors["matrix"], Ranks()) == (0, 7)


@pytest.mark.slow
def test_a_resumed_sharded_run_matches_an_uninterrupted_one_bit_for_bit(tmp_path: Path) -> None:
    launch_ranks(2, tmp_path / "forks", make_train_fn("sft", tmp_path / "whole", **SHARDED))
    first = tmp_path / "again"
    shutil.copytree(tmp_path / "whole", first)
    for name in ("checkpoints/step-000003", "checkpoints/step-000004", "model"):
        shutil.rmtree(first / "sft" / name)
    (first / "sft" / "summary.json").unlink()
    recipe = first / "sft" / "recipe.yaml"
    recipe.write_text(recipe.read_text().replace(str(tmp_path / "whole"), str(first)))
    launch_ranks(2, tmp_path / "more", make_train_fn("sft", first, **SHARDED))

    def shards(path: Path) -> dict[str, bytes]:
        last = max((path / "checkpoints").iterdir())
        return {file.name: file.read_bytes() for file in last.glob("*.safetensors")}

    assert shards(tmp_path / "whole" / "sft") == shards(first / "sft")
    assert json.dumps(read_metrics(tmp_path / "whole" / "sft")) == json.dumps(read_metrics(first / "sft"))


def test_an_optimizer_that_does_not_support_sharding_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"optim\.name=adafactor"):
        compute_step_gradients("sft", Ranks(), tmp_path, {**SHARDED, "optim.name": "adafactor"})

"""Weights in shards over ranks: gradients and runs of whole ones, and checkpoints that load on any number of ranks."""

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
from tests.end_to_end.test_ranks import rows, run
from tests.ranks import on_ranks, started
from tests.tiny import TREES, base, models
from tests.training.parity import step, whole
from tests.training.test_distributed import differences
from torch.utils._python_dispatch import TorchDispatchMode

from fairlead.algorithms import find, sft
from fairlead.data.pack import token_batch
from fairlead.errors import ConfigError
from fairlead.models.roles import Models
from fairlead.run.build import PythonInputs, assemble
from fairlead.run.resolve import resolve
from fairlead.training.fsdp import shard
from fairlead.training.loop import backward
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


def test_shards_have_the_gradients_and_texts_of_whole_weights(tmp_path: Path) -> None:
    found = differences(2, CASES, tmp_path)
    assert len(found) == len(CASES) and max(found.values()) <= 1e-12, found


@pytest.mark.slow
def test_so_have_four(tmp_path: Path) -> None:
    assert max(differences(4, CASES, tmp_path).values()) <= 1e-12


def test_a_rank_holds_its_share_of_every_weight(tmp_path: Path) -> None:
    def work(ranks: Ranks) -> list[int]:
        made = models(("policy",))
        total = sum(p.numel() for p in made.trainable.values())
        shard(made, ranks)
        held = sum(p.to_local().numel() for p in made.trainable.values())  # pyright: ignore
        with made.gathered_weights():
            whole = sum(p.numel() for p in made.parameters())
            assert all(p.requires_grad for p in made.parameters())  # else autocast casts them for every token
        return [total, held, whole]

    first, second = on_ranks(2, tmp_path, work)
    assert first[0] == second[0] == first[2] == first[1] + second[1]
    assert abs(first[1] - second[1]) < 0.02 * first[0]


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="needs Linux's count of a process's memory")
def test_a_rank_that_loads_never_holds_a_whole_model(tmp_path: Path) -> None:
    """Policy and reference of 11 M weights, in 2 bytes on disk and 4 in memory: a rank's shards take 44 MB."""
    sizes = {"hidden_size": 384, "num_layers": 6, "intermediate_size": 1024}
    stored = base(dtype=torch.bfloat16, **sizes)
    stored.model.save_pretrained(tmp_path / "model")
    stored.tokenizer.save_pretrained(tmp_path / "model")
    settings = {**SHARDED, "model.scratch": None, "model.path": str(tmp_path / "model"), "model.dtype": "float32"}
    recipe = resolve({"algorithm": "ppo"}, {**SETTINGS, "ppo.max_new_tokens": 8, **settings}).recipe
    given = PythonInputs(data=ROWS["ppo"], objects={"reward": brevity})

    def work(ranks: Ranks) -> tuple[float, float]:
        with Peak() as peak:
            stage, _ = assemble(recipe, find("ppo"), given, tmp_path / "run", ranks=ranks)
        return peak.bytes, sum(get_local_shard(p).nbytes for p in stage.models.parameters())

    for peak, own in on_ranks(2, tmp_path, work):
        assert own > 40e6
        assert peak < 2 * own  # what the whole models alone would take


class Peak:
    """The most that a process has of its own inside, above what it had before."""

    bytes = 0

    def _now(self) -> int:
        return int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0]) * 1024

    def _watch(self) -> None:
        while not self._is_over.wait(0.0005):
            self.bytes = max(self.bytes, self._now() - self._before)

    def __enter__(self) -> Peak:
        ctypes.CDLL(None).malloc_trim(0)  # what was freed and kept would serve first
        self._before, self._is_over = self._now(), threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()


def test_a_stored_model_is_trained_in_shards_as_by_one_process(tmp_path: Path) -> None:
    """In two bytes a weight on disk, and with a token more than it had."""
    stored = base(dtype=torch.bfloat16)
    stored.model.save_pretrained(tmp_path / "model")
    stored.tokenizer.save_pretrained(tmp_path / "model")
    more = {"model.scratch": None, "model.path": str(tmp_path / "model"), "model.add_tokens": ["<new>"]}
    (alone,) = started(1, tmp_path / "fork", run("sft", tmp_path / "one", **more))
    found = started(2, tmp_path / "forks", run("sft", tmp_path / "two", **more, **SHARDED))
    assert [each["status"] for each in (alone, *found)] == ["finished"] * 3, found
    one, two = (tmp_path / name / "sft" / "model" for name in ("one", "two"))
    assert (one / "config.json").read_text() == (two / "config.json").read_text()
    weights, wanted = load_file(two / "model.safetensors"), load_file(one / "model.safetensors")
    assert weights.keys() == wanted.keys()
    assert max(float((weights[name] - wanted[name]).abs().max()) for name in wanted) < 1e-5


def test_ranks_with_other_models_are_refused(tmp_path: Path) -> None:
    def work(ranks: Ranks) -> None:
        shard(Models(base(hidden_size=32 + 32 * ranks.rank), ("policy",)), ranks)

    assert all("load the same model on every rank" in found for found in on_ranks(2, tmp_path, work))


def test_a_model_in_bfloat16_is_sharded_with_its_head_in_float32(tmp_path: Path) -> None:
    def work(ranks: Ranks) -> float:
        more = {**SHARDED, "model.dtype": "bfloat16"}
        return step("reward", ranks, tmp_path / f"{ranks.size}", more)["metrics"]["loss"]

    (alone,) = on_ranks(1, tmp_path / "one", lambda _: work(Ranks()))
    assert on_ranks(2, tmp_path / "two", work) == pytest.approx([alone, alone], rel=1e-4)


class CastDown(TorchDispatchMode):
    """The shapes of what was cast to bfloat16."""

    def __init__(self) -> None:
        super().__init__()
        self.shapes: set[tuple[int, ...]] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        found = func(*args, **(kwargs or {}))
        if func is torch.ops.aten._to_copy.default and found.dtype == torch.bfloat16:
            self.shapes.add(tuple(found.shape))
        return found


def test_under_autocast_weights_are_gathered_in_the_type_of_the_products(tmp_path: Path) -> None:
    """Not cast when they are whole, which would leave each rank all of them until the backward pass; gradients and
    log-probabilities are those of one process, bit for bit."""

    def work(ranks: Ranks) -> tuple[Any, ...]:
        made = models(("policy",), autocast=torch.bfloat16)
        linear = {tuple(p.shape) for name, p in made.trainable.items() if "proj" in name}
        if ranks.size > 1:
            shard(made, ranks)
        batch = token_batch(TREES, packed=True, pad_id=0)
        with CastDown() as cast:
            metrics = backward(made, sft.passes(sft.Settings()), [batch] * (2 // ranks.size), ranks)
        with made.gathered_weights(), torch.no_grad():
            logprobs = made(batch, frozenset({"logprobs"})).logprobs
        gradients = {name: whole(p.grad).clone() for name, p in made.trainable.items()}
        return metrics, logprobs, gradients, len(cast.shapes & linear), len(linear)

    (alone,) = on_ranks(1, tmp_path / "one", lambda _: work(Ranks()))
    assert alone[3] == alone[4] > 0
    for metrics, logprobs, gradients, casts, _ in on_ranks(2, tmp_path / "two", work):
        assert casts == 0
        assert metrics == alone[0] and torch.equal(logprobs, alone[1])
        assert all(torch.equal(gradient, alone[2][name]) for name, gradient in gradients.items())


def test_activations_of_sharded_weights_can_be_offloaded(tmp_path: Path) -> None:
    def work(ranks: Ranks) -> list[float]:
        norms: list[float] = []
        for offloads in (False, True):
            made = models(("policy",), offload_activations=offloads)
            shard(made, ranks)
            backward(made, sft.passes(sft.Settings()), [token_batch(TREES, packed=True, pad_id=0)], ranks)
            norms.append(sum(float(p.grad.full_tensor().norm()) for p in made.trainable.values()))  # pyright: ignore
        return norms

    (plain, offloaded), _ = on_ranks(2, tmp_path, work)
    assert plain == offloaded > 0


def test_a_checkpoint_in_two_shards_continues_on_one_rank_and_on_three(tmp_path: Path) -> None:
    more = {"model.dtype": "float64", **SHARDED}
    started(2, tmp_path / "forks", run("ppo", tmp_path / "two", **more))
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
        ended = started(size, tmp_path / f"forks-{size}", run("ppo", folder, **more))
        assert [each["status"] for each in ended] == ["finished"] * size, ended
        for got, wanted in zip(rows(folder / "ppo"), rows(two), strict=True):
            assert got == pytest.approx(wanted, rel=1e-7, abs=1e-9, nan_ok=True)
        weights, wanted = (load_file(path / "model" / "model.safetensors") for path in (folder / "ppo", two))
        assert max(float((weights[name] - wanted[name]).abs().max()) for name in wanted) < 1e-7


def test_rows_of_whole_tensors_are_read_where_they_lie(tmp_path: Path) -> None:
    tensors = {"matrix": torch.arange(21.0).view(7, 3), "number": torch.tensor(5.0), "step": torch.tensor([3])}
    write(tmp_path, "model", tensors, Ranks())
    stored = StoredTensors(tmp_path, "model")
    assert stored.names == {"matrix", "number", "step"}
    assert torch.equal(stored.rows("matrix", 2, 5), tensors["matrix"][2:5])
    assert all(torch.equal(stored.read(name, tensor, Ranks()), tensor) for name, tensor in tensors.items())
    assert get_local_rows(tensors["matrix"], Ranks()) == (0, 7)


@pytest.mark.slow
def test_a_sharded_run_has_the_bytes_of_an_interrupted_one(tmp_path: Path) -> None:
    started(2, tmp_path / "forks", run("sft", tmp_path / "whole", **SHARDED))
    first = tmp_path / "again"
    shutil.copytree(tmp_path / "whole", first)
    for name in ("checkpoints/step-000003", "checkpoints/step-000004", "model"):
        shutil.rmtree(first / "sft" / name)
    (first / "sft" / "summary.json").unlink()
    recipe = first / "sft" / "recipe.yaml"
    recipe.write_text(recipe.read_text().replace(str(tmp_path / "whole"), str(first)))
    started(2, tmp_path / "more", run("sft", first, **SHARDED))

    def shards(path: Path) -> dict[str, bytes]:
        last = max((path / "checkpoints").iterdir())
        return {file.name: file.read_bytes() for file in last.glob("*.safetensors")}

    assert shards(tmp_path / "whole" / "sft") == shards(first / "sft")
    assert json.dumps(rows(tmp_path / "whole" / "sft")) == json.dumps(rows(first / "sft"))


def test_what_cannot_be_sharded_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"optim\.name=adafactor"):
        step("sft", Ranks(), tmp_path, {**SHARDED, "optim.name": "adafactor"})

"""Tests that several ranks compute the same results as one process, and stop together when one of them fails."""

from __future__ import annotations

import contextlib
import gc
import os
import random
import re
import signal
import time
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from tests.ranks import run_on_ranks
from tests.training.gradients import measure_gradient_errors

from fairlead.errors import RanksError, TrainingError
from fairlead.training import distributed, optimizers
from fairlead.training.distributed import SHORT_MESSAGE_BYTES, Group
from fairlead.types import Ranks


class FakeRank(Ranks):
    """One of several ranks. It can split work but cannot communicate."""

    def __init__(self, rank: int, size: int) -> None:
        self.rank, self.size = rank, size


@pytest.mark.parametrize("size", [1, 2, 3, 8])
def test_splits_contain_every_item_once_and_are_balanced(size: int) -> None:
    rng = random.Random(size)
    for number in (0, 1, 5, 40):
        sizes = [rng.randint(1, 100) for _ in range(number)]
        shares = [FakeRank(rank, size).split_by_size(sizes) for rank in range(size)]
        parts = [list(FakeRank(rank, size).split_range(number)) for rank in range(size)]
        assert sorted(i for share in shares for i in share) == list(range(number))
        assert [i for part in parts for i in part] == list(range(number))
        loads = [sum(sizes[i] for i in share) for share in shares]
        assert max(loads) - min(loads) <= max(sizes, default=0)
        assert max(map(len, parts)) - min(map(len, parts)) <= 1


def test_collectives_give_every_rank_the_same_result(tmp_path: Path) -> None:
    def communicate(ranks: Group) -> Any:
        long = "é" * (SHORT_MESSAGE_BYTES * ranks.rank)
        tensors = {"a": torch.arange(3.0), "b": torch.tensor(True)} if ranks.rank else {}
        return [
            ranks.gather([ranks.rank, float("inf"), long]),
            ranks.gather_tensors(tensors),
            ranks.broadcast(lambda: "leader"),
            ranks.sums({"both": 0.5, f"only {ranks.rank}": 2.0}),
            ranks.gather_concat([torch.full((2,), float(ranks.rank)), torch.tensor([7.0])] if ranks.rank else []),
        ]

    first, second = run_on_ranks(2, tmp_path, communicate)
    for gathered, tensors, leader, sums, concatenated in (first, second):
        assert gathered == [[0, float("inf"), ""], [1, float("inf"), "é" * SHORT_MESSAGE_BYTES]]
        assert tensors[0] == {} and tensors[1]["a"].tolist() == [0, 1, 2] and bool(tensors[1]["b"])
        assert leader == "leader" and sums == {"both": 1.0, "only 0": 2.0, "only 1": 2.0}
        assert concatenated.tolist() == [1, 1, 7]


OFFLINE: list[tuple[str, dict[str, Any]]] = [
    ("pretrain", {}),
    ("sft", {}),
    ("sft", {"train.batch_size": 1}),
    ("reward", {}),
    ("dpo", {}),
    ("dpo", {"dpo.loss": {"aot": 1.0, "sft": 0.5}, "train.batch_size": 5}),
    ("kto", {}),
    ("bco", {"train.batch_size": 3}),
]


ONLINE: list[tuple[str, dict[str, Any]]] = [
    ("ppo", {"ppo.reward_scaling": "running", "ppo.num_samples": 2}),
    ("grpo", {"grpo.use_kl_loss": True, "grpo.kl_coef": 0.1, "grpo.top_k": 40}),
    ("raft", {"raft.num_samples": 4, "raft.clean": ["strip"], "raft.discard": [{"contains": {"part": "b"}}]}),
    ("rft", {"rft.num_samples": 3}),
    ("online_dpo", {"online_dpo.generation_batch_size": 6}),
]


def test_two_ranks_give_the_same_gradients_as_one(tmp_path: Path) -> None:
    errors = measure_gradient_errors(2, OFFLINE, tmp_path)
    assert len(errors) == len(OFFLINE) and max(errors.values()) <= 1e-12, errors


@pytest.mark.slow
def test_two_ranks_give_the_same_samples_and_gradients_as_one(tmp_path: Path) -> None:
    errors = measure_gradient_errors(2, ONLINE, tmp_path)
    assert len(errors) == len(ONLINE) and max(errors.values()) <= 1e-12, errors


@pytest.mark.slow
def test_four_ranks_give_the_same_samples_and_gradients_as_one(tmp_path: Path) -> None:
    errors = measure_gradient_errors(4, OFFLINE + ONLINE, tmp_path)
    assert max(errors.values()) <= 1e-12, errors


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 4])
def test_fp32_gradients_agree_within_one_in_a_hundred_thousand(size: int, tmp_path: Path) -> None:
    errors = measure_gradient_errors(
        size, [(name, {**overrides, "model.dtype": "float32"}) for name, overrides in OFFLINE], tmp_path
    )
    assert max(errors.values()) <= 1e-5, errors


# --- rank failures ---------------------------------------------------------------------------------------------------


def test_an_error_on_one_rank_is_raised_on_all_ranks(tmp_path: Path) -> None:
    def work(ranks: Group) -> Any:
        messages = list[str]()
        for error in (TrainingError("no loss"), torch.OutOfMemoryError("CUDA out of memory")):
            try:
                with ranks.shared_errors():
                    if ranks.rank == 1:
                        raise error
                    ranks.gather("the others are still busy")
            except Exception as caught:
                messages.append(f"{type(caught).__name__}: {caught}")
        return [*messages, ranks.gather("and go on")]

    first, second = run_on_ranks(2, tmp_path, work)
    assert first[:2] == [
        "TrainingError: rank 1: no loss",
        "OutOfMemoryError: rank 1: CUDA out of memory",
    ]
    assert second[:2] == ["TrainingError: no loss", "OutOfMemoryError: CUDA out of memory"]
    assert first[2] == second[2] == ["and go on"] * 2


def test_a_step_that_runs_out_of_memory_frees_its_activations(tmp_path: Path) -> None:
    def work(ranks: Group) -> bool:
        references: list[Any] = []

        def fail() -> None:
            activations = torch.zeros(3)
            references.append(weakref.ref(activations))
            raise torch.OutOfMemoryError("CUDA out of memory")

        with contextlib.suppress(torch.OutOfMemoryError), ranks.shared_errors():
            fail()
        gc.collect()
        return references[0]() is None

    assert run_on_ranks(2, tmp_path, work) == [True, True]


@pytest.mark.sample("fails")
@pytest.mark.parametrize("failure", ["fails", "dies", "hangs"])
def test_when_a_rank_fails_the_others_stop_and_report_the_rank_and_step(failure: str, tmp_path: Path) -> None:
    def work(ranks: Group) -> None:
        ranks.gather(None)  # Rank 1 could otherwise exit while the others are still connecting.
        ranks.begin_step(7)
        if ranks.rank == 1:
            if failure == "fails":
                raise ValueError("the shelf is bare")
            if failure == "dies":
                os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(15)
            os.kill(os.getpid(), signal.SIGKILL)
        ranks.begin_step(8)
        ranks.gather(None)

    errors = run_on_ranks(3, tmp_path, work, timeout=5.0)
    patterns = {
        "fails": r"RanksError: rank 1 \(process \d+ on .*\) in step 7 failed: .*the shelf is bare",
        "dies": r"RanksError: rank 1 \(process \d+ on .*\) in step 7 died",
        "hangs": r"RanksError: rank 1 \(process \d+ on .*\) in step 7 did not respond for \d+ s",
    }
    for each in (errors[0], errors[2]):
        assert re.match(patterns[failure], each), each
    assert RanksError.exit_code == 8


@pytest.mark.slow
def test_a_rank_that_hangs_in_a_sharded_step_is_reported(tmp_path: Path) -> None:
    """With sharding, a device waits for the others inside its forward pass, which has no timeout of its own."""

    def work(ranks: Group) -> None:
        ranks.is_sharded = True
        ranks.begin_step(7)
        if ranks.rank == 1:
            time.sleep(12)
            os.kill(os.getpid(), signal.SIGKILL)
        with ranks.shared_errors():
            pass

    errors = run_on_ranks(2, tmp_path, work, timeout=4.0)
    assert re.match(r"RanksError: rank 1 \(.*\) in step 7 did not respond for \d+ s", errors[0]), errors[0]


def test_a_process_survives_a_failed_nccl_collective(monkeypatch: pytest.MonkeyPatch) -> None:
    """torchrun's default ends the process before it can report anything.

    The environment variable that controls this is read when the process group is created.
    """
    environment: dict[str, str] = {}
    for name in distributed.NCCL_ENVIRONMENT:
        monkeypatch.setenv(name, "1")
    monkeypatch.setattr(dist, "init_process_group", lambda *_, **__: environment.update(os.environ))
    group = Group(dist.HashStore(), 0, 2, device=torch.device("cuda"), timeout=5.0)
    assert environment["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "2"  # Abort the collective but not the process.

    class Device:
        ended = 0

        def abort(self) -> None:
            self.ended += 1

    device = Device()
    monkeypatch.setattr(distributed, "device_group", lambda _: device)
    group.leave_note("no room")
    assert device.ended == 1


def test_gradients_are_summed_in_buckets_of_bounded_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The parameters have 4, 6, 2 and 3 elements, and a bucket takes at most 8.

    Only the first rank has a gradient for the third parameter, and no rank has one for the last.
    """
    monkeypatch.setattr(optimizers, "BUCKET_ELEMENTS", 8)

    def work(ranks: Group) -> Any:
        sent, original = list[int](), ranks._all_reduce
        monkeypatch.setattr(ranks, "_all_reduce", lambda tensor: (sent.append(tensor.numel()), original(tensor)))
        parameters = [torch.nn.Parameter(torch.zeros(size)) for size in (4, 6, 2, 3)]
        for parameter in parameters[: 3 - ranks.rank]:
            parameter.grad = torch.full_like(parameter, 1.0 + ranks.rank)
        ranks.sum_gradients(parameters)
        return sent, [None if p.grad is None else p.grad.unique().tolist() for p in parameters]

    assert run_on_ranks(2, tmp_path, work) == [([4, 4, 8], [[3.0], [3.0], [1.0], None])] * 2

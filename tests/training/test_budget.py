"""Tests for out-of-memory recovery, the automatic micro-batch size and early stopping."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.end_to_end.rows import ROWS, SCRATCH, build_run_settings
from tests.tiny import build_tiny_models

import fairlead
from fairlead.algorithms import find
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import MemoryLimitError, TrainingError
from fairlead.models.roles import Models
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.plan import plan_run, with_budget
from fairlead.run.settings.resolve import resolve
from fairlead.training.budget import TokenBudget
from fairlead.training.early_stopping import EarlyStopping
from fairlead.training.recovery import Recovery
from fairlead.types import Progress, Ranks
from fairlead.utils.devices import is_out_of_memory

pytestmark = pytest.mark.whole_runs


def train_dpo(folder: Path, **overrides: Any) -> Path:
    run_settings = build_run_settings("dpo", folder, **{"model.scratch": SCRATCH, "data.eval_fraction": 0, **overrides})
    return fairlead.train({"algorithm": "dpo"}, run_settings, data=ROWS["dpo"]).path


def limit_forward_tokens(monkeypatch: pytest.MonkeyPatch, tokens: int, error: Exception) -> list[int]:
    """Make training forward passes raise ``error`` above ``tokens`` tokens, and record their sizes."""
    original, sizes = Models.forward, list[int]()

    def forward(self: Models, batch: Any, *args: Any, **kwargs: Any) -> Any:
        if torch.is_grad_enabled():
            sizes.append(batch.num_tokens)
            if batch.num_tokens > tokens:
                raise error
        return original(self, batch, *args, **kwargs)

    monkeypatch.setattr(Models, "forward", forward)
    return sizes


ERRORS = [
    torch.OutOfMemoryError("CUDA out of memory."),
    RuntimeError("[enforce] DefaultCPUAllocator: not enough memory"),
]


@pytest.mark.slow
@pytest.mark.parametrize("error", ERRORS)
def test_a_step_that_runs_out_of_memory_is_retried_with_smaller_micro_batches(
    error: Exception, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = train_dpo(tmp_path / "whole")
    sizes = limit_forward_tokens(monkeypatch, 100, error)
    actual = train_dpo(tmp_path / "halved")
    assert max(sizes) > 100 and max(sizes[-4:]) <= 100
    notes = json.loads((actual / "manifest.json").read_text())["notes"]
    (note,) = [note for note in notes if note.startswith("out of memory in step 1: continuing with forward passes of ")]
    tokens = int(re.findall(r"passes of (\d+) tokens", note)[0])
    assert tokens < 256
    losses = [
        [json.loads(line)["loss"] for line in (path / "metrics.jsonl").read_text().splitlines()]
        for path in (expected, actual)
    ]
    assert losses[1] == pytest.approx(losses[0], rel=1e-5)
    state = json.loads((actual / "checkpoints" / "step-000004" / "state.json").read_text())
    assert (state["budget"]["tokens"], set(state["budget"]["halved"])) == (tokens, {1})


def test_a_forward_pass_that_cannot_be_split_further_raises(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limit_forward_tokens(monkeypatch, 3, ERRORS[0])
    with pytest.raises(TrainingError, match=r"step 1: out of memory in a forward pass of \d+ tokens, which cannot be"):
        train_dpo(tmp_path)


def test_a_sharded_step_is_not_repeated_but_names_the_next_remedy_until_none_is_left():
    ranks = type("Sharded", (Ranks,), {"is_sharded": True, "rank": 1})()
    recovery = Recovery(build_tiny_models(("policy",)), TokenBudget(256), ranks)
    attempts = []

    def fail(*lengths):
        def accumulate(batches):
            attempts.append(batches)
            raise ERRORS[0]

        batch = token_batch([Tree((), ((5,) * length,)) for length in lengths], packed=True, pad_id=0)
        with pytest.raises(TrainingError, match="rank 1 ran out of memory") as caught:
            recovery.run(accumulate, [batch], None, 1)
        recovery.adopt(getattr(caught.value, "remedies", {}))
        return caught.value

    assert fail(100, 100).hint.endswith("continues with forward passes of 100 tokens")
    assert fail(3000).hint.endswith("100 tokens and gradient checkpointing")
    assert fail(3000).hint.endswith("gradient checkpointing and tiles")
    assert isinstance(fail(3000), MemoryLimitError)
    assert len(attempts) == 4


@pytest.mark.parametrize(
    "message",
    [
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "CUDA error: out of memory",
        "MPS backend out of memory (MPS allocated: 17.75 GB)",
    ],
)
def test_out_of_memory_errors_are_recognised_by_their_message(message: str) -> None:
    assert is_out_of_memory(RuntimeError(message))


def test_other_errors_are_not_mistaken_for_out_of_memory() -> None:
    assert not is_out_of_memory(RuntimeError("CUDA error: an illegal memory access was encountered"))
    assert not is_out_of_memory(RuntimeError("shape mismatch"))
    assert not is_out_of_memory(MemoryError())
    budget = TokenBudget(40)
    assert (budget.halve(3), budget.tokens, budget.halve(4), budget.halved) == (True, 20, False, [3])


@pytest.mark.slow
def test_auto_chooses_a_micro_batch_size_that_fits_the_memory_plan(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    recipe = resolve(
        {"algorithm": "sft", "model": {"scratch": {**SCRATCH, "context_length": 4096}}},
        {"train.micro_batch_tokens": "auto", "data.max_length": 128},
    ).recipe
    algorithm = find("sft")
    from fairlead.run.memory import sizes as memory

    for free in (200e6, 2e9):
        monkeypatch.setattr(memory, "read_available_memory", lambda _, free=free: (int(free), int(3e10)))
        plan = plan_run(recipe, algorithm, build_models)
        assert plan.micro_batch_tokens % 128 == 0
        assert plan.peak_bytes <= 0.85 * free
        double = plan_run(with_budget(recipe, 2 * plan.micro_batch_tokens), algorithm, build_models)
        assert not plan.tiles  # They cost time, so they are no way to a larger micro-batch.
        assert double.peak_bytes > 0.8 * free or double.tiles or plan.micro_batch_tokens == 65536
    run_settings = build_run_settings("sft", tmp_path, **{"model.scratch": SCRATCH, "train.micro_batch_tokens": "auto"})
    path = fairlead.train({"algorithm": "sft"}, run_settings, data=ROWS["sft"]).path
    assert json.loads((path / "manifest.json").read_text())["micro_batch_tokens"] >= 48


def test_a_run_stops_early_when_the_metric_stops_improving(tmp_path: Path) -> None:
    overrides = {"model.scratch": SCRATCH, "train.steps": 30, "train.eval_every": 1, "train.early_stopping_patience": 3}
    run_settings = build_run_settings(
        "sft", tmp_path, **{**overrides, "optim.learning_rate": 0.5, "optim.schedule": "constant"}
    )
    result = fairlead.train({"algorithm": "sft"}, run_settings, data=ROWS["sft"])
    rows = [json.loads(line) for line in (result.path / "metrics.jsonl").read_text().splitlines()]
    losses = [row["eval/loss"] for row in rows]
    best = losses.index(min(losses))
    assert len(losses) - 1 - best == 3 and result.summary["status"] == "finished"
    assert result.summary["steps"] == best + 3 < 30


def test_patience_resets_at_every_new_best_value() -> None:
    patience = EarlyStopping("eval/accuracy", 2)
    over: list[bool] = []
    for step, value in enumerate([0.5, 0.4, 0.6, 0.6, 0.5]):
        patience.after_step(Progress(step, 9, {"eval/accuracy": value}, 0, 0.0))
        over.append(patience.is_over)
    assert over == [False, False, False, False, True]
    restored = EarlyStopping("eval/accuracy", 2)
    restored.load_state_dict(patience.state_dict())
    assert restored.is_over

"""Tests the training loop's error checks, host synchronisation, per-step pacing and dropout."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest
import torch
from tests.tiny import CPU, TREES, HostSyncCounter, build_tiny_base, build_tiny_models, randomize_weights
from torch.multiprocessing.reductions import StorageWeakRef

from fairlead.algorithms.shared.likelihood import nll
from fairlead.config import AdapterSection, OptimSection
from fairlead.data.batching.pack import token_batch
from fairlead.errors import TrainingError
from fairlead.models.roles import Models
from fairlead.training.gradient import AddedPass, backward, evaluate
from fairlead.training.loop import Clock, run
from fairlead.training.optim import Optimizer
from fairlead.types import Mean, Metrics, Outputs, Pace, Pass, Progress, Term, TokenBatch

PASSES = (Pass("policy", (Term("nll", "token", nll),), frozenset({"logprobs"})),)


def test_a_fully_masked_batch_raises_with_the_step_number() -> None:
    batch = token_batch(TREES, packed=True, pad_id=0)
    masked = replace(batch, loss_mask=torch.zeros_like(batch.loss_mask), counts={**batch.counts, "token": 0.0})
    role_models = build_tiny_models(("policy",))
    with pytest.raises(TrainingError, match=r"step 7: .*no token in the batch contributes to the loss"):
        backward(role_models, PASSES, [masked], step=7)
    assert backward(role_models, PASSES, [masked, batch])["loss"] > 0


def test_the_progress_of_a_step_counts_every_pass():
    batch = token_batch(TREES, packed=True, pad_id=0)
    phases = []
    completed = []

    def show_progress(*phase):
        phases.append(phase)
        return nullcontext(completed.append)

    added = AddedPass(PASSES[0], [batch])
    backward(build_tiny_models(("policy",)), PASSES * 2, [batch] * 2, added=[added], progress=show_progress)
    assert phases == [("training", 5, "passes")]
    assert completed == [1] * 5


def test_the_host_does_not_synchronise_during_a_step() -> None:
    """Metrics are read only at the end of the step, and loss token positions are computed on the host."""
    role_models, batch = build_tiny_models(("policy",)), token_batch(TREES, packed=True, pad_id=0)

    def loss(outputs: Outputs, batch: TokenBatch) -> tuple[torch.Tensor, Metrics]:
        total = (outputs.logprobs**2).sum()
        return total, {"half": Mean(total / 2, torch.tensor(2))}

    passes = (Pass("policy", (Term("square", "token", loss),), frozenset({"logprobs"}), same_weight_per_token=False),)
    with HostSyncCounter() as read:
        one, four = (backward(role_models, passes, [batch] * number) for number in (1, 4))
    assert read.number <= 5  # The head's backward pass checks whether all tokens have the same weight.
    assert one["half"] == pytest.approx(one["loss/square"] * batch.counts["token"] / 4)
    assert four == pytest.approx(one)


def test_the_inputs_of_a_metric_are_not_kept_alive() -> None:
    role_models, references = build_tiny_models(("policy",)), list[StorageWeakRef]()

    def loss(outputs: Outputs, batch: TokenBatch) -> tuple[torch.Tensor, Metrics]:
        assert all(each.expired() for each in references)
        intermediate = outputs.logprobs.exp()
        references.append(StorageWeakRef(intermediate.untyped_storage()))
        return -outputs.logprobs.sum(), {"apart": Mean(intermediate.exp().sum(), 1.0)}

    passes = (Pass("policy", (Term("nll", "token", loss),), frozenset({"logprobs"})),)
    backward(role_models, passes, [token_batch(TREES, packed=True, pad_id=0)] * 3)
    assert len(references) == 3


def test_a_nan_loss_raises_and_names_its_forward_pass() -> None:
    def loss(outputs: Outputs, batch: TokenBatch) -> tuple[torch.Tensor, Metrics]:
        bad = float("nan") if batch.counts["token"] == 7 else 1.0
        return bad * outputs.logprobs.sum(), {}

    passes = (Pass("policy", (Term("odd", "token", loss),), frozenset({"logprobs"})),)
    batch = token_batch(TREES, packed=True, pad_id=0)
    bad = replace(batch, counts={**batch.counts, "token": 7})
    with pytest.raises(TrainingError, match=r"step 3: forward pass 1 has loss nan: .*loss/odd"):
        backward(build_tiny_models(("policy",)), passes, [batch, bad, batch], step=3)


def test_loss_token_positions_are_read_from_the_host_copy_of_the_batch() -> None:
    batch = token_batch(TREES, packed=True, pad_id=0)
    moved = batch.to(CPU)
    assert moved.host is batch and moved.to(CPU).host is batch
    fully_masked = replace(moved, host=replace(batch, loss_mask=torch.zeros_like(batch.loss_mask)))
    role_models = build_tiny_models(("policy",))
    assert role_models(moved, frozenset({"logprobs"})).logprobs.count_nonzero() == batch.counts["token"]
    assert role_models(fully_masked, frozenset({"logprobs"})).logprobs.count_nonzero() == 0


class PacedSource:
    """A source that yields the same batch with a different pace at each step."""

    ended = ""

    def __init__(self, *paces: Pace) -> None:
        self._paces, self.num_steps, self.pace = paces, len(paces), Pace()

    def __iter__(self) -> Iterator[list[TokenBatch]]:
        for pace in self._paces:
            self.pace = pace
            yield self.remake()

    def remake(self) -> list[TokenBatch]:
        return [token_batch(TREES, packed=True, pad_id=0)]

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        return {}

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None: ...


class Recorder:
    """An observer that records the losses, the learning rates and Adam's step count."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer, self.losses, self.rates, self.counts = optimizer, list[float](), list[float](), list[int]()

    def after_step(self, progress: Progress) -> None:
        self.losses.append(progress.metrics["loss"])
        self.rates.append(progress.metrics["learning_rate"])
        counted = {int(value) for key, value in self._optimizer.tensors().items() if key.endswith("|step")}
        self.counts += counted

    def close(self) -> None: ...


def _train(models: Models, *paces: Pace, rate: float = 0.01) -> Recorder:
    source = PacedSource(*paces)
    section = OptimSection(learning_rate=rate, schedule="constant", warmup_ratio=0.0)
    optimizer = Optimizer(section, models.trainable, source.num_steps)
    recorder = Recorder(optimizer)
    run(models, PASSES, source, optimizer, [recorder], Clock(), seed=0, measure=lambda _: {})
    return recorder


def test_a_source_can_scale_the_learning_rate_and_reset_the_optimizer() -> None:
    recorder = _train(build_tiny_models(("policy",)), Pace(), Pace(rate=0.5), Pace(rate=0.25, fresh=True), Pace())
    assert recorder.rates == pytest.approx([0.01, 0.005, 0.0025, 0.01])
    assert recorder.counts == [1, 2, 1, 2]


def _build_models_with_dropout() -> Models:
    models = Models(build_tiny_base(), ("policy",), adapter=AdapterSection(rank=4, dropout=0.5), compared=False)
    randomize_weights(models)
    return models


def test_dropout_differs_between_steps_but_not_between_runs() -> None:
    """The learning rate is too small to change any weight, so only dropout differs between steps."""
    first, second = (_train(_build_models_with_dropout(), Pace(), Pace(), Pace(), rate=1e-30).losses for _ in range(2))
    assert len(set(first)) == 3 and first == second


def test_evaluation_runs_without_dropout() -> None:
    batch = [token_batch(TREES, packed=True, pad_id=0)]
    metrics = evaluate(models := _build_models_with_dropout(), PASSES, batch)
    plain = Models(build_tiny_base(), ("policy",), adapter=AdapterSection(rank=4), compared=False)
    randomize_weights(plain)
    assert metrics["loss"] == backward(plain, PASSES, batch)["loss"] and models.training

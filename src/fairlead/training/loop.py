"""The training loop: run the passes over the micro-batches, take one optimizer step, and notify the observers."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from fairlead import devices
from fairlead.devices import is_out_of_memory
from fairlead.errors import TrainingError
from fairlead.models.roles import Models
from fairlead.ops.sampling import stream_key
from fairlead.training.budget import TokenBudget
from fairlead.training.gradient import SINGLE_PROCESS, AddedPass, backward
from fairlead.training.loss_scale import LossScale
from fairlead.training.optim import Optimizer
from fairlead.types import Observer, Pace, Pass, Progress, Ranks, Rounds, Source, TokenBatch


@dataclass(slots=True)
class Clock:
    """The progress of a run, accumulated across resumes."""

    step: int = 0
    tokens: int = 0
    seconds: float = 0.0

    def state_dict(self) -> dict[str, Any]:
        return {"step": self.step, "tokens": self.tokens, "seconds": self.seconds}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.step = int(state["step"])
        self.tokens = int(state["tokens"])
        self.seconds = float(state["seconds"])


class Regulariser(Protocol):
    """A pass over batches of its own, which a run adds to the passes of any algorithm while it is active."""

    def build_pass(self, step: int) -> AddedPass | None:
        """Return the pass with this rank's micro-batches for a step, or None while it is not active."""
        ...


def run(
    models: Models,
    passes: Sequence[Pass],
    source: Source,
    optimizer: Optimizer,
    observers: Sequence[Observer],
    clock: Clock,
    *,
    seed: int,
    measure: Callable[[int], dict[str, float]],
    scale: LossScale | None = None,
    budget: TokenBudget | None = None,
    stop: Callable[[], bool] = lambda: False,
    ranks: Ranks = SINGLE_PROCESS,
    regulariser: Regulariser | None = None,
) -> None:
    """Train from the current state of ``source`` and ``clock`` until the source is exhausted.

    Args:
        source: Yields this rank's micro-batches. Everything else is the same on all ranks.
        measure: Called at step 0 and after every step. Returns held-out metrics, or nothing if no evaluation is due.
        scale: With a loss scale, a step whose gradients overflow is skipped. Without one, it raises TrainingError.
        budget: A step that runs out of memory is retried with half of this budget.
        stop: Called before each step. Training ends when it returns True.
    """
    started = time.monotonic() - clock.seconds

    def notify(metrics: dict[str, float]) -> None:
        clock.seconds = time.monotonic() - started
        progress = Progress(clock.step, source.num_steps, metrics, clock.tokens, clock.seconds)
        for observer in observers:
            observer.after_step(progress)

    if clock.step == 0 and (initial_metrics := measure(0)):
        notify(initial_metrics)
    if stop():
        return
    for micro_batches in source:
        clock.step += 1
        ranks.begin_step(clock.step)
        factor = 1.0 if scale is None else scale.value

        def accumulate(micro_batches: Sequence[TokenBatch], factor: float = factor) -> dict[str, float]:
            added = None if regulariser is None else regulariser.build_pass(clock.step)
            rank_key = [ranks.rank] if ranks.rank else []  # Rank 0 has the dropout masks of a single process.
            torch.manual_seed(stream_key(seed, "dropout", clock.step, *rank_key))
            return backward(models, passes, micro_batches, ranks, step=clock.step, loss_scale=factor, added=added)

        metrics = _accumulate_within_memory(accumulate, micro_batches, source, optimizer, budget, clock.step, ranks)
        norm = float(optimizer.clip(factor))
        finite = math.isfinite(norm)
        if not finite and factor <= 1:
            raise TrainingError(
                f"step {clock.step}: the gradient norm is {norm}; losses {metrics}",
                hint="lower optim.learning_rate, or check the data in this step",
            )
        if scale is not None:
            scale.update(finite=finite)
            metrics |= {"loss_scale": scale.value, "skipped_steps": scale.skipped}
        pace = source.pace if isinstance(source, Rounds) else Pace()
        if pace.fresh:
            optimizer.reset_state()
        torch.manual_seed(stream_key(seed, "optimizer", clock.step))  # All ranks must round in the same way.
        if finite:
            metrics["learning_rate"] = optimizer.step(clock.step, pace.rate)
            metrics["grad_norm"] = norm
        else:
            metrics["learning_rate"] = optimizer.skip()
        local_tokens = sum(batch.num_tokens for batch in micro_batches)
        clock.tokens += int(ranks.sums({"tokens": local_tokens})["tokens"])
        metrics |= source.after_step(metrics)
        notify(metrics | measure(clock.step))
        if stop():
            break


def _accumulate_within_memory(
    accumulate: Callable[[Sequence[TokenBatch]], dict[str, float]],
    micro_batches: Sequence[TokenBatch],
    source: Source,
    optimizer: Optimizer,
    budget: TokenBudget | None,
    step: int,
    ranks: Ranks,
) -> dict[str, float]:
    """Accumulate the step's gradients, retrying with smaller micro-batches if memory runs out.

    Raises TrainingError if even the smallest micro-batches do not fit.
    """
    while True:
        try:
            return accumulate(micro_batches)
        except Exception as error:
            if budget is None or not is_out_of_memory(error):
                raise
            message = str(error).splitlines()[0]
            largest = max((batch.num_tokens for batch in micro_batches), default=0)
        if ranks.is_sharded:  # The other ranks wait inside a forward pass, and cannot be told to repeat the step.
            raise TrainingError(
                f"step {step}: rank {ranks.rank} ran out of memory in a pass of {largest:,} tokens: {message}",
                hint=f"start a new run with train.micro_batch_tokens={max(1, budget.tokens // 2)} or "
                "model.gradient_checkpointing=true; with train.shard=full, a step cannot be repeated",
            )
        optimizer.skip()  # Drop the gradients of the failed attempt.
        devices.release_memory()
        before = _count_micro_batches(micro_batches, ranks)
        after = before
        while after == before and budget.halve(step):
            micro_batches = source.remake()
            after = _count_micro_batches(micro_batches, ranks)
        if after == before:
            raise TrainingError(
                f"step {step}: out of memory in a forward pass of {largest:,} tokens, which cannot be split further: "
                f"{message}",
                hint="set model.gradient_checkpointing=true or model.adapter=lora, or lower data.max_length",
            )


def _count_micro_batches(micro_batches: Sequence[TokenBatch], ranks: Ranks) -> float:
    return ranks.sums({"batches": len(micro_batches)})["batches"]

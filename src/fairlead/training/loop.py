"""The training loop: run the passes over the micro-batches, take one optimizer step, and notify the observers."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from fairlead.errors import TrainingError
from fairlead.models.roles import Models
from fairlead.ops.sampling import stream_key
from fairlead.training.budget import TokenBudget
from fairlead.training.gradient import SINGLE_PROCESS, AddedPass, backward
from fairlead.training.loss_scale import LossScale
from fairlead.training.optim import Optimizer
from fairlead.training.recovery import Recovery
from fairlead.types import Observer, Pace, Pass, Progress, Ranks, Rounds, ShowProgress, Source, TokenBatch, no_progress
from fairlead.utils import devices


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
    add_passes: Callable[[int], Sequence[AddedPass]] = lambda _: (),
    show_progress: ShowProgress = no_progress,
) -> None:
    """Train from the current state of ``source`` and ``clock`` until the source is exhausted.

    Args:
        source: Yields this rank's micro-batches. Everything else is the same on all ranks.
        measure: Called at step 0 and after every step. Returns held-out metrics, or nothing if no evaluation is due.
        scale: With a loss scale, a step whose gradients overflow is skipped. Without one, it raises TrainingError.
        budget: With a budget, a step that runs out of memory is repeated. See `Recovery`.
        stop: Called before each step. Training ends when it returns True.
        add_passes: Returns further passes for a step, each with this rank's micro-batches of its own.
        show_progress: Displays the passes within a step, which can take minutes.
    """
    started = time.monotonic() - clock.seconds

    def notify(metrics: dict[str, float]) -> None:
        clock.seconds = time.monotonic() - started
        progress = Progress(clock.step, source.num_steps, MappingProxyType(metrics), clock.tokens, clock.seconds)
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
            added = add_passes(clock.step)
            rank_key = [ranks.rank] if ranks.rank else []  # Rank 0 has the dropout masks of a single process.
            devices.seed(models.device, stream_key(seed, "dropout", clock.step, *rank_key))
            return backward(
                models,
                passes,
                micro_batches,
                ranks,
                step=clock.step,
                loss_scale=factor,
                added=added,
                progress=show_progress,
                clip=lambda: optimizer.clip(factor),
            )

        if budget is None:
            metrics = accumulate(micro_batches)
        else:
            metrics = Recovery(models, budget, ranks).run(
                accumulate, micro_batches, lambda: source.remake(), clock.step
            )
        norm = metrics.pop("grad_norm")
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
        devices.seed(models.device, stream_key(seed, "optimizer", clock.step))  # All ranks must round in the same way.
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

"""Runs the passes of an algorithm over micro-batches, for the gradient of a step or for an evaluation.

Each loss term is summed and then divided by the global count of its own unit. The gradient therefore does not depend
on how a batch is split into micro-batches or across ranks, or on packing and padding, even if terms have different
units.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import islice

import torch

from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import TrainingError
from fairlead.models.roles import Models
from fairlead.types import Advance, Mean, Metrics, Outputs, Pass, Ranks, ShowProgress, TokenBatch, no_progress
from fairlead.utils import devices

SINGLE_PROCESS = Ranks()
DUMMY_BATCH = token_batch([Tree((0,), ((0,),))], packed=True, pad_id=0)
"""With sharded weights, a rank that has run out of micro-batches runs this one to stay in step with the others."""


@dataclass(frozen=True, slots=True)
class AddedPass:
    """A pass that a run adds to those of its algorithm, with micro-batches that the other passes do not see."""

    model_pass: Pass
    micro_batches: Sequence[TokenBatch]
    measure_time: Callable[[], AbstractContextManager[None]] = nullcontext


def backward(
    models: Models,
    passes: Sequence[Pass],
    micro_batches: Sequence[TokenBatch],
    ranks: Ranks = SINGLE_PROCESS,
    *,
    step: int = 0,
    loss_scale: float = 1.0,
    added: Sequence[AddedPass] = (),
    progress: ShowProgress = no_progress,
    clip: Callable[[], torch.Tensor] | None = None,
) -> dict[str, float]:
    """Accumulate one step's gradient over all ``ranks``, multiplied by ``loss_scale``. Return the step's metrics.

    ``clip`` is called on the finished gradient. The norm that it returns is read together with the metrics, as
    ``grad_norm``, so that the step waits for the device only once.
    """
    added_batches = [batch for each in added for batch in each.micro_batches]
    counts = ranks.sums(total_counts([*micro_batches, *added_batches]))
    _check_counts(passes, counts, step)
    pass_metrics: list[Metrics] = []
    with ranks.shared_errors():
        prepared = _prepare_batches(models, passes, micro_batches, ranks)
        while True:
            try:
                schedule = list(_schedule_passes(passes, prepared, ranks))
                extras = [list(_schedule_passes([each.model_pass], each.micro_batches, ranks)) for each in added]
                with progress("training", len(schedule) + sum(map(len, extras)), "passes") as advance:
                    pass_metrics = _accumulate(models, schedule, counts, loss_scale, advance)
                    for each, extra in zip(added, extras, strict=True):
                        with each.measure_time():
                            pass_metrics += _accumulate(models, extra, counts, loss_scale, advance)
                break
            except Exception as error:  # Ranks exchange nothing here unless they are sharded, so one can start again.
                if ranks.is_sharded or not models.fall_back(error):
                    raise
            models.zero_grad()
            torch.manual_seed(torch.initial_seed())  # The same dropout as in the failed attempt.

    ranks.sum_gradients(models.trainable.values())
    with ranks.shared_errors():  # Reading the metrics waits for the device, so all ranks must have finished first.
        norm: Metrics = {} if clip is None else {"grad_norm": Mean(clip(), 1.0)}
        *host_metrics, norm = _to_floats([*pass_metrics, norm])
        for index, metrics in enumerate(host_metrics):
            loss = float(metrics["loss"].sum)
            if not math.isfinite(loss):
                values = {name: mean.value for name, mean in metrics.items()}
                hint = "lower optim.learning_rate, or check the data in this step"
                if models.multiplies_in == torch.float16:
                    hint += "; if float16 overflowed, set model.dtype=float32"
                raise TrainingError(f"step {step}: forward pass {index} has loss {loss}: {values}", hint)
    return _reduce_metrics(host_metrics, ranks) | {name: float(mean.sum) for name, mean in norm.items()}


def _accumulate(
    models: Models,
    schedule: Iterable[tuple[Pass, TokenBatch | None]],
    counts: Mapping[str, float],
    loss_scale: float,
    advance: Advance,
) -> list[Metrics]:
    pass_metrics: list[Metrics] = []
    for model_pass, batch in schedule:
        with models.use(model_pass.role):
            if batch is None:
                models(DUMMY_BATCH.to(models.device), model_pass.needs).zero_loss.backward()
            else:
                # The outputs are dropped at once, because they would hold memory during the next pass.
                loss, metrics = _compute_loss(models, model_pass, batch.to(models.device), counts)[:2]
                (loss * loss_scale).backward()
                pass_metrics.append(metrics)
        advance(1)
    return pass_metrics


def _schedule_passes(
    passes: Sequence[Pass], micro_batches: Sequence[TokenBatch], ranks: Ranks
) -> Iterator[tuple[Pass, TokenBatch | None]]:
    """Yield each pass with its micro-batch, in the order in which they run.

    With sharded weights, all ranks must run each pass equally often, so a rank with fewer micro-batches yields None.
    """
    if not ranks.is_sharded:
        for batch in micro_batches:
            for model_pass in select_passes(passes, batch):
                yield model_pass, batch
        return
    for model_pass in passes:
        batches = [batch for batch in micro_batches if isinstance(batch, model_pass.batch)]
        longest = max(ranks.gather(len(batches)))
        for batch in batches:
            yield model_pass, batch
        for _ in range(longest - len(batches)):
            yield model_pass, None


@torch.no_grad()
def evaluate(
    models: Models,
    passes: Sequence[Pass],
    micro_batches: Iterable[TokenBatch],
    ranks: Ranks = SINGLE_PROCESS,
    observe: Callable[[int, Outputs, TokenBatch], None] = lambda *_: None,
    *,
    is_untrained: bool = False,
) -> dict[str, float]:
    """Compute the training losses and metrics over all ``micro_batches``, without gradients.

    The micro-batches are dealt out to the ranks in turn. ``observe`` receives the index of each micro-batch, its
    outputs and the batch itself.

    A policy that ``is_untrained`` is usually its own reference. If the first micro-batch confirms that bit for bit, the
    others take their log-probabilities from the reference instead of computing them again.
    """
    batches = list(islice(micro_batches, ranks.rank, None, ranks.size))
    counts = ranks.sums(total_counts(batches))
    pass_metrics: list[Metrics] = []
    matches_reference = False
    models.eval()
    try:
        with models.gathered_weights():
            for turn, batch in enumerate(_prepare_batches(models, passes, batches, ranks)):
                batch = batch.to(models.device)
                for model_pass in select_passes(passes, batch):
                    reference = _get_reference_outputs(model_pass, batch) if is_untrained else None
                    known = reference if matches_reference else None
                    with models.use(model_pass.role):
                        _, metrics, outputs = _compute_loss(models, model_pass, batch, counts, known)
                    if turn == 0 and reference is not None:
                        matches_reference = torch.equal(outputs.logprobs, reference.logprobs)
                    pass_metrics.append(metrics)
                    observe(turn * ranks.size + ranks.rank, outputs, batch)
    finally:
        models.train()
    return _reduce_metrics(_to_floats(pass_metrics), ranks)


def _get_reference_outputs(model_pass: Pass, batch: TokenBatch) -> Outputs | None:
    """Return the reference's log-probabilities, if the batch has them and the pass needs no other outputs."""
    logprobs: torch.Tensor | None = getattr(batch, "reference_logprobs", None)
    if logprobs is None or model_pass.role != "policy" or model_pass.needs != {"logprobs"}:
        return None
    return Outputs(logprobs=logprobs)


def _to_floats(pass_metrics: Collection[Metrics]) -> list[Metrics]:
    """Convert the metrics from tensors to floats, synchronising with the device only once."""
    means = [mean for metrics in pass_metrics for mean in metrics.values()]
    tensors = [x for mean in means for x in (mean.sum, mean.count) if isinstance(x, torch.Tensor)]
    device = max((x.device for x in tensors), key=devices.is_accelerator, default=None)
    numbers = iter(torch.stack([x.to(device).reshape(()) for x in tensors]).tolist() if tensors else ())

    def read(mean: Mean) -> Mean:
        return Mean(*(next(numbers) if isinstance(x, torch.Tensor) else float(x) for x in (mean.sum, mean.count)))

    return [{name: read(mean) for name, mean in metrics.items()} for metrics in pass_metrics]


def _reduce_metrics(pass_metrics: Iterable[Metrics], ranks: Ranks) -> dict[str, float]:
    """Average the metrics over all passes and ranks."""
    local = Metrics()
    totals = Metrics()
    for metrics in pass_metrics:
        _add_metrics(local, metrics)
    for rank_metrics in ranks.gather({name: (mean.sum, mean.count) for name, mean in local.items()}):
        _add_metrics(totals, {name: Mean(*mean) for name, mean in rank_metrics.items()})
    return {name: mean.value for name, mean in totals.items()}


@torch.no_grad()
def _prepare_batches(
    models: Models, passes: Sequence[Pass], micro_batches: Sequence[TokenBatch], ranks: Ranks
) -> Sequence[TokenBatch]:
    """Run each pass's ``prepare`` function, which adds statistics of the whole step to the micro-batches."""
    for model_pass in passes:
        if model_pass.prepare is not None:

            def call(
                batch: TokenBatch, needs: frozenset[str], /, *, role: str | None = None, current: Pass = model_pass
            ) -> Outputs:
                with models.use(role or current.role):
                    return models(batch.to(models.device), needs, current.temperature)

            with models.gathered_weights():
                micro_batches = model_pass.prepare(call, micro_batches, ranks)
    return micro_batches


def select_passes(passes: Sequence[Pass], batch: TokenBatch) -> Iterator[Pass]:
    return (model_pass for model_pass in passes if isinstance(batch, model_pass.batch))


def total_counts(batches: Sequence[TokenBatch]) -> dict[str, float]:
    counts: dict[str, float] = {}
    for batch in batches:
        for unit, number in batch.counts.items():
            counts[unit] = counts.get(unit, 0.0) + number
    return counts


def _compute_loss(
    models: Models, model_pass: Pass, batch: TokenBatch, counts: Mapping[str, float], known: Outputs | None = None
) -> tuple[torch.Tensor, Metrics, Outputs]:
    """Return one pass's contribution to the step's loss, with its metrics and outputs. This does not synchronise."""
    is_uniform = model_pass.same_weight_per_token
    outputs: Outputs = known or models(batch, model_pass.needs, model_pass.temperature, uniform=is_uniform)
    metrics: Metrics = {}
    losses: list[torch.Tensor] = []
    for term in model_pass.terms:
        loss_sum, term_metrics = term.fn(outputs, batch)
        losses.append(term.weight * loss_sum / counts[term.unit])
        for name, mean in term_metrics.items():  # Detached, so that the metrics do not keep the graph alive.
            detached = (x.detach() if isinstance(x, torch.Tensor) else x for x in (mean.sum, mean.count))
            metrics[name] = Mean(*detached)
        metrics["loss"] = Mean(torch.stack(losses).sum().detach(), 0.0)
        metrics[f"loss/{term.name}"] = Mean(loss_sum.detach(), batch.counts[term.unit])
    if outputs.has("router_loss"):
        unit = model_pass.terms[0].unit
        losses.append(models.router_loss_coef * outputs.router_loss * batch.counts[unit] / counts[unit])
        metrics["loss"] = Mean(torch.stack(losses).sum().detach(), 0.0)
        metrics["loss/router"] = Mean(outputs.router_loss.detach() * batch.counts[unit], batch.counts[unit])
    return torch.stack(losses).sum(), metrics, outputs


def _add_metrics(metrics: Metrics, more: Metrics) -> None:
    """Add ``more`` to ``metrics`` in place. The parts of ``loss`` are already normalised, so its count stays 1."""
    for name, mean in more.items():
        metrics[name] = metrics[name] + mean if name in metrics else mean
        if name == "loss":
            metrics[name] = Mean(metrics[name].sum, 1.0)


def _check_counts(passes: Sequence[Pass], counts: Mapping[str, float], step: int) -> None:
    for unit in {term.unit for model_pass in passes for term in model_pass.terms}:
        if not counts.get(unit):
            raise TrainingError(
                f"step {step}: no {unit} in the batch contributes to the loss",
                hint="all of them are masked: check data.max_length and the responses",
            )

"""Measures the training stages as `fairlead train` runs them, with the same recipe, batch source and training loop.

Only the output files are left out, because saving checkpoints and full weights would take longer than the timed
steps.
"""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from benchmarks.gpu import device as machine
from benchmarks.gpu.formulas import LORA, operations
from benchmarks.gpu.results import Case, rates
from benchmarks.gpu.sizes import SIZES, Rows, Size, words, write_rows

WARMUP = 3
"""The number of untimed steps, during which kernels are compiled and memory is allocated."""
LEARNING_RATE = 1e-5
ADAPTER = {"method": "lora", "rank": 16, "alpha": 32}


@dataclass(slots=True)
class Step:
    """The measurements of one optimizer step."""

    source: float
    """The seconds spent producing the batch. For PPO, this is the rollout time."""
    tokens: int
    records: int
    """The number of pairs, or of sequences if the batch has no pairs."""
    operations: float
    seconds: float = 0.0
    """The total duration of the step."""


@dataclass(eq=False)
class Watched:
    """Wraps a batch source to time and count its steps, and stops it at the time limit."""

    source: Any
    size: Size
    mode: str
    device: str
    seconds: float
    most: int
    """The maximum number of steps."""
    passes: int = 1
    has_head: bool = True
    unit: int = 1
    """Steps per round. The source stops only between rounds."""
    warmup: int = WARMUP
    steps: list[Step] = field(default_factory=list)

    @property
    def num_steps(self) -> int:
        return self.source.num_steps

    def __iter__(self) -> Iterator[Any]:
        steps = iter(self.source)
        while not self._is_over():
            began = machine.now(self.device)
            batches = next(steps, None)
            if batches is None:
                return
            ready = machine.now(self.device)
            self.steps.append(self._step(ready - began, batches))
            yield batches
            self.steps[-1].seconds = machine.now(self.device) - began

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        return self.source.after_step(metrics)

    @property
    def timed(self) -> list[Step]:
        return self.steps[self.warmup :]

    def _is_over(self) -> bool:
        number = len(self.steps)
        total_seconds = sum(step.seconds for step in self.timed)
        is_whole = number % self.unit == 0 and number > self.warmup
        return number >= self.most or (is_whole and total_seconds >= self.seconds)

    def _step(self, seconds: float, batches: Sequence[Any]) -> Step:
        needed = 0.0
        for batch in batches:
            index = torch.arange(batch.subtree_end.shape[1])
            needed += operations(
                self.size.shape,
                tokens=batch.num_tokens,
                counted=int(batch.counts["token"]) if self.has_head else 0,
                pairs=int((batch.subtree_end - index)[batch.subtree_end > 0].sum()),
                mode=self.mode,
            )
        unit = "pair" if "pair" in batches[0].counts else "sequence"
        return Step(
            seconds,
            sum(batch.num_tokens for batch in batches),
            int(sum(batch.counts[unit] for batch in batches)),
            self.passes * needed,
        )

    def remake(self) -> list[Any]:
        return self.source.remake()


class _LossRecorder:
    """An observer that records the loss of each step."""

    def __init__(self) -> None:
        self.losses: list[float] = []

    def after_step(self, progress: Any) -> None:
        self.losses.append(progress.metrics["loss"])

    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Trained:
    watched: Watched
    losses: list[float]
    prepared: float
    """The seconds spent creating the batch source: tokenising, and DPO's reference pass."""
    peak: int
    """The peak memory in bytes."""
    micro_batch_tokens: int
    """The final value, after any halving because memory ran out."""


def recipe(algorithm: str, job: Mapping[str, Any], rows: str, **sections: Any) -> dict[str, Any]:
    """Build a recipe for the saved base model. It reads the rows in the order of ``write_in_order``."""
    size = SIZES[job["size"]]
    base: dict[str, Any] = {
        "algorithm": algorithm,
        "seed": 0,
        "run": {"directory": str(Path(job["work"]) / "runs")},
        "model": {
            "path": str(Path(job["work"]) / "base"),
            "device": job["device"],
            "adapter": ADAPTER if job["mode"] == LORA else None,
        },
        "data": {"path": rows, "template": "plain", "max_length": size.load.longest, "cache": "none"},
        "optim": {"learning_rate": LEARNING_RATE, "betas": [0.9, 0.999], "schedule": "constant"},
        "train": {"steps": size.load.steps, "micro_batch_tokens": size.micro_batch_tokens, "num_samples": 0},
        "tracking": {"console": False},
    }
    return {**base, **{name: {**base.get(name, {}), **values} for name, values in sections.items()}}


def train(settings: Mapping[str, Any], size: Size, mode: str, seconds: float, **watch: Any) -> Trained:
    """Run a recipe for ``seconds`` of timed steps, or until it ends. ``watch`` is passed to `Watched`."""
    from fairlead.algorithms import find
    from fairlead.models.precision import choose_autocast_dtype
    from fairlead.run.loading.build import PythonInputs, assemble
    from fairlead.run.settings.resolve import resolve
    from fairlead.training.loop import Clock, run
    from fairlead.training.loss_scale import LossScale
    from fairlead.training.optim import Optimizer

    resolved = resolve(settings)
    run_recipe, algorithm = resolved.recipe, find(resolved.recipe.algorithm)
    torch.set_float32_matmul_precision("highest")
    Path(run_recipe.run.directory).mkdir(parents=True, exist_ok=True)
    # Use a new folder, so that a repeat does not find the rollouts of an earlier one.
    folder = Path(tempfile.mkdtemp(prefix=f"{algorithm.name}-", dir=run_recipe.run.directory))
    stage, _ = assemble(run_recipe, algorithm, PythonInputs(), folder)
    models, device = stage.models, str(stage.models.device)
    machine.forget_peak(device)
    began = machine.now(device)
    source = algorithm.source(stage)
    prepared = machine.now(device) - began
    passes, observer = algorithm.passes(run_recipe.settings), _LossRecorder()
    watch = {"most": size.load.steps, "passes": len(passes)} | watch
    watched: Any = Watched(source, size, mode, device, seconds, **watch)
    optimizer = Optimizer(run_recipe.optim, models.trainable, source.num_steps, models.embeddings())
    scale = LossScale() if choose_autocast_dtype(run_recipe.model, models.device) == torch.float16 else None
    options = {"seed": 0, "measure": lambda _: {}, "scale": scale, "budget": stage.budget}
    run(models, passes, watched, optimizer, [observer], Clock(), **options)
    return Trained(watched, observer.losses, prepared, machine.peak(device), stage.budget.tokens)


def planned_peak(settings: Mapping[str, Any]) -> int:
    """Return the peak bytes according to the memory forecast that is shown before a run."""
    from fairlead.algorithms import find
    from fairlead.run.loading.roles import build_models
    from fairlead.run.memory.plan import plan_run
    from fairlead.run.settings.resolve import resolve

    run_recipe = resolve(settings).recipe
    return plan_run(run_recipe, find(run_recipe.algorithm), build_models).peak_bytes


def write_in_order(path: Path, rows: Sequence[Mapping[str, Sequence[int]]]) -> str:
    """Write a file that a stage with seed 0 reads, after shuffling, in the order of ``rows``."""
    from benchmarks.common.inputs import so_that_read

    return write_rows(path, so_that_read(rows))


# --- the cases -----------------------------------------------------------------------------------------------------


def pretrain(job: Mapping[str, Any]) -> Iterator[Case]:
    size, mode = SIZES[job["size"]], job["mode"]
    rows = Rows(size).texts()
    shape = {"data": {"max_length": size.load.row}, "train": {"batch_size": size.load.texts}}
    settings = recipe("pretrain", job, write_in_order(Path(job["work"]) / "texts.jsonl", rows), **shape)
    trained = train(settings, size, mode, job["seconds"])
    peer_job = peer(job, "sft", trained, to_examples(rows, "text"), size.load.texts, size.load.row)
    yield case(f"pretrain, {mode}, rows of {size.load.row}", job, trained, "tokens a second", peer_job)


def sft(job: Mapping[str, Any]) -> Iterator[Case]:
    size, mode = SIZES[job["size"]], job["mode"]
    rows, batch = Rows(size).demonstrations(), size.load.demonstrations
    path = write_in_order(Path(job["work"]) / "demonstrations.jsonl", rows)
    settings = recipe("sft", job, path, train={"batch_size": batch})
    trained = train(settings, size, mode, job["seconds"])
    peer_job = peer(job, "sft", trained, to_examples(rows, "response"), batch, size.load.longest)
    result = case(f"sft, {mode}, packed", job, trained, "tokens a second", peer_job)
    result.add("peak memory, planned", "GB", planned_peak(settings) / 1e9)
    yield result


def reward(job: Mapping[str, Any]) -> Iterator[Case]:
    size, mode = SIZES[job["size"]], job["mode"]
    rows, batch = Rows(size).pairs(), size.load.pairs
    path = write_in_order(Path(job["work"]) / "pairs.jsonl", rows)
    settings = recipe("reward", job, path, train={"batch_size": batch})
    trained = train(settings, size, mode, job["seconds"], has_head=False)
    peer_job = peer(job, "reward", trained, transcripts(rows), batch, 2 * size.load.longest)
    peer_job["score"] = initial_head_weights(size)
    yield case(f"reward, {mode}, shared prompts", job, trained, "pairs a second", peer_job)


def dpo(job: Mapping[str, Any]) -> Iterator[Case]:
    """Measure DPO, including the reference pass that Fairlead runs before the first step and TRL runs in every step."""
    size, mode = SIZES[job["size"]], job["mode"]
    rows, batch = Rows(size).pairs(), size.load.pairs
    path = write_in_order(Path(job["work"]) / "pairs.jsonl", rows)
    trained = train(recipe("dpo", job, path, train={"batch_size": batch}), size, mode, job["seconds"])
    peer_job = peer(job, "dpo", trained, pairs_as_text(rows), batch, 2 * size.load.longest)
    metric = "pairs a second, with reference"
    result = case(f"dpo, {mode}, shared prompts", job, trained, metric, peer_job)
    steps = trained.watched.timed
    pairs = sum(step.records for step in steps)
    total_seconds = sum(step.seconds for step in steps) + trained.prepared * pairs / len(rows)
    result.add(metric, "1/s", pairs / total_seconds)
    yield result


def case(name: str, job: Mapping[str, Any], trained: Trained, compared: str, peer_job: dict[str, Any]) -> Case:
    """Build the figures of a run. ``compared`` is the metric on which the peer is compared, using ``peer_job``."""
    steps = trained.watched.timed
    total_seconds = sum(step.seconds for step in steps)
    result = Case(
        name, losses=trained.losses, notes={"micro_batch_tokens": trained.micro_batch_tokens, "steps": len(steps)}
    )
    result.add("tokens a second", "1/s", sum(step.tokens for step in steps) / total_seconds)
    if "pairs" in compared:
        result.add("pairs a second", "1/s", sum(step.records for step in steps) / total_seconds)
    rates(result, job["limits"]["operations"], sum(step.operations for step in steps) / total_seconds)
    result.add("seconds a step", "s", statistics.median(step.seconds for step in steps))
    result.add("peak memory", "GB", trained.peak / 1e9)
    pairs = "pairs" in compared
    result.job = peer_job | {
        "compared": compared,
        "units": [step.records if pairs else step.tokens for step in trained.watched.steps],
    }
    return result


# --- jobs for the peer ---------------------------------------------------------------------------------------------


def peer(
    job: Mapping[str, Any],
    trainer: str,
    trained: Trained,
    rows: Sequence[Mapping[str, Any]],
    batch_size: int,
    longest: int,
) -> dict[str, Any]:
    """Build the peer's job with the same rows in the same order. Its micro-batches contain as many rows of
    ``longest`` tokens as fit into Fairlead's.
    """
    fits = [n for n in range(1, batch_size + 1) if batch_size % n == 0 and n * longest <= trained.micro_batch_tokens]
    return {
        "kind": "train",
        "trainer": trainer,
        "mode": job["mode"],
        "model": str(Path(job["work"]) / "base"),
        "device": job["device"],
        "seconds": job["seconds"],
        "warmup": WARMUP,
        "batch_size": batch_size,
        "rows_at_once": max(fits, default=1),
        "learning_rate": LEARNING_RATE,
        "adapter": ADAPTER,
        "rows": list(rows)[: batch_size * len(trained.watched.steps)],
    }


def to_examples(rows: Sequence[Mapping[str, list[int]]], column: str) -> list[dict[str, Any]]:
    """Return the token ids and labels of texts or demonstrations."""
    examples: list[dict[str, Any]] = []
    for row in rows:
        prompt, response = row.get("prompt", []), [*row[column], 1]
        examples.append({"input_ids": prompt + response, "labels": [-100] * len(prompt) + response})
    return examples


def pairs_as_text(rows: Sequence[Mapping[str, list[int]]]) -> list[dict[str, str]]:
    """Convert pairs to text, with a space between prompt and response."""
    return [
        {
            "prompt": words(row["prompt"]),
            "chosen": " " + words(row["chosen"]),
            "rejected": " " + words(row["rejected"]),
        }
        for row in rows
    ]


def transcripts(rows: Sequence[Mapping[str, list[int]]]) -> list[dict[str, str]]:
    """Convert pairs to full transcripts."""
    return [{side: row["prompt"] + row[side] for side in ("chosen", "rejected")} for row in pairs_as_text(rows)]


def initial_head_weights(size: Size) -> list[float]:
    """Return the initial weights of Fairlead's reward head."""
    from fairlead.models.heads import ScalarHead

    return ScalarHead(size.shape.hidden_size, role="reward", seed=0).linear.weight[0].tolist()


STAGES = {"pretrain": pretrain, "sft": sft, "reward": reward, "dpo": dpo}

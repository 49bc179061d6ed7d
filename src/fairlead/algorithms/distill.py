"""On-policy distillation (Agarwal et al. 2024).

Each step samples responses from the student, and moves its next-token distribution towards the teacher's at every
sampled token. The divergence covers the whole vocabulary, so it has no sampling noise at a given position.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from statistics import fmean
from typing import Any

import torch
from torch import Tensor

from fairlead.algorithms.settings.distill import BASE, Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.sampling import RunSampler
from fairlead.algorithms.shared.online.components import open_policy_sampler
from fairlead.algorithms.shared.teacher import Teacher
from fairlead.data.batching.pack import micro_batches, split_by_response, split_large_trees, token_fields
from fairlead.rollout.buffer import group_by_prompt
from fairlead.rollout.episodes.metrics import measure_episodes
from fairlead.rollout.rows import build_episode_fields, select_round_prompts
from fairlead.rollout.sampling.requests import Job
from fairlead.types import (
    Algorithm,
    Call,
    DistillationBatch,
    Inputs,
    Metrics,
    Outputs,
    Pass,
    Prompt,
    Ranks,
    Rollout,
    RoundSizes,
    SourceOutline,
    Term,
    TokenBatch,
)

NEEDS = frozenset({"divergence"})


def divergence_term(outputs: Outputs, _: TokenBatch) -> tuple[Tensor, Metrics]:
    """Return the divergence from the teacher, summed over the sampled tokens. The unit is ``token``."""
    return outputs.divergence.sum(), {}


def run_teacher(_call: Call, batches: Sequence[DistillationBatch], _ranks: Ranks) -> list[DistillationBatch]:
    return [_add_comparison(batch) for batch in batches]


def _add_comparison(batch: DistillationBatch) -> DistillationBatch:
    return replace(batch, compare=batch.run_teacher(batch))


def passes(_: Settings) -> tuple[Pass, ...]:
    return (Pass("policy", (Term("divergence", "token", divergence_term),), NEEDS, prepare=run_teacher),)


class _Student:
    """Samples this rank's share of some prompts, and turns the responses into batches."""

    def __init__(self, stage: RunContext[Settings]) -> None:
        self._teacher = stage.once(Teacher)
        self._stage = stage
        self._sampler = RunSampler(stage, engine=open_policy_sampler(stage))

    def sample(self, prompts: Sequence[Prompt], *key: int | str) -> list[Rollout]:
        stage = self._stage
        job = Job(prompts, stage.settings.sampling, (stage.recipe.seed, *key), num_samples=stage.settings.num_samples)
        return self._sampler.sample(job)

    def collate(self, rollouts: Sequence[Rollout]) -> list[DistillationBatch]:
        stage = self._stage
        trees = group_by_prompt(rollouts, self._stage.settings.num_samples)
        packed = stage.packed and self._teacher.reads_packed_rows
        trees = split_large_trees(trees, stage.budget.tokens, packed=packed)
        return [
            DistillationBatch(
                **token_fields([trees[i] for i in group], packed=packed, pad_id=stage.pad_id),
                run_teacher=self._teacher.prepare_comparison,
            )
            for group in micro_batches([tree.num_tokens for tree in trees], stage.budget.tokens, packed=packed)
        ]

    def gather_rows(self, rollouts: Sequence[Rollout]) -> list[dict[str, Any]]:
        rows = [{"length": len(r.response_ids), "finished": r.finished, **build_episode_fields(r)} for r in rollouts]
        return list(chain.from_iterable(self._stage.ranks.gather(rows)))


def _summarize(rows: Sequence[Mapping[str, Any]], prefix: str) -> dict[str, float]:
    return {prefix + name: fmean(row[name] for row in rows) for name in ("length", "finished")} | measure_episodes(rows)


class DistillationSource:
    """Yields one step per batch of prompts. The weights and the step determine the samples, so none are stored."""

    def __init__(self, stage: RunContext[Settings]) -> None:
        self._prompts = stage.prompts(stage.records, "train")
        self._student = _Student(stage)
        train = stage.recipe.train
        self._stage = stage
        self._seed = stage.recipe.seed
        self._batch_size = min(train.batch_size, len(self._prompts))
        steps = math.ceil(len(self._prompts) / self._batch_size)
        self.num_steps: int = train.steps or math.ceil(train.passes(steps) * steps)
        num_responses = self.num_steps * self._batch_size * stage.settings.num_samples
        self.outline = SourceOutline(steps, num_responses)
        self._step = 0
        self._rollouts = list[Rollout]()

    def __iter__(self) -> Iterator[list[TokenBatch]]:
        while self._step < self.num_steps:
            prompts = select_round_prompts(self._prompts, self._batch_size, self._step, self._seed)
            self._rollouts = self._student.sample(prompts, "rollout", self._step)
            if self._step == 0:
                flags = self._stage.ranks.gather([each.finished for each in self._rollouts])
                self._stage.warn_of_truncation(sum(map(sum, flags)) / sum(map(len, flags)))
            self._step += 1
            yield self.remake()

    def remake(self) -> list[TokenBatch]:
        return [*self._student.collate(self._rollouts)]

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        rollouts = self._rollouts
        self._rollouts = []
        return _summarize(self._student.gather_rows(rollouts), "samples/")

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._step}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._step = int(state["step"])


def evaluation(stage: RunContext[Settings]) -> Callable[[], dict[str, float]]:
    """Return a function that measures the divergence per token on the student's responses to held-out prompts."""
    settings = stage.settings
    models = stage.models
    student = _Student(stage)
    prompts = stage.prompts(stage.eval_records, "eval")[: settings.num_eval_prompts]
    numbers = [number for number in stage.number_prompts(prompts) for _ in range(settings.num_samples)]
    setup = stage.hash_evaluation(settings.teacher, settings.beta, settings.sampling)

    @torch.no_grad()
    def compare(rollouts: Sequence[Rollout]) -> list[float]:
        means: list[float] = []
        for batch in map(_add_comparison, student.collate(rollouts)):
            with models.use("policy"):
                divergence = models(batch.to(models.device), NEEDS).divergence
            means += [float(row.mean()) for row in split_by_response(divergence.cpu(), batch)]
        return means

    def measure() -> dict[str, float]:
        with stage.progress("evaluation"):
            rollouts = student.sample(prompts, "evaluation")
            with models.gathered_weights():
                local = stage.run_within_memory("evaluating", lambda: compare(rollouts))
        values = list(chain.from_iterable(stage.ranks.gather(local)))
        rows = student.gather_rows(rollouts)
        columns = {name: [row[name] for row in rows] for name in ("length", "finished")}
        stage.record_heldout({"kind": "divergence", "setup": setup, "prompts": numbers, "values": values, **columns})
        return {f"eval/{name}": value for name, value in ({"loss": fmean(values)} | _summarize(rows, "")).items()}

    return measure


def list_inputs(settings: Settings) -> Inputs:
    sizes = settings.num_samples, settings.max_new_tokens, settings.generation_batch_size
    return Inputs(
        models={"teacher": settings.teacher} if settings.teacher not in (None, BASE) else {},
        sampling=RoundSizes(settings.generation_batch_size, *sizes, epochs=1),
    )


ALGORITHM = Algorithm(
    name="distill",
    settings=Settings,
    record=lambda _: Prompt,
    roles=lambda _: ("policy",),
    passes=passes,
    source=DistillationSource,
    evaluation=evaluation,
    console_metrics=("loss", "eval/loss", "samples/length"),
    inputs=list_inputs,
)

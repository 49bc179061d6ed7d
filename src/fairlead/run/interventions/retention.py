"""Adds the KL from the starting model on its own responses to prompts outside the training data.

This is distillation from the starting model. Its most likely tokens are computed once, so the term needs no second
model in memory. All other tokens count as one, which gives a lower bound of the full KL that is zero at the start.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial

import torch
from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE, RunSampler, get_probe_key
from fairlead.algorithms.shared.online.pretrain_mix import TextSource
from fairlead.data.batching.pack import micro_batches, token_batch, token_fields
from fairlead.data.rendering.render import Tree
from fairlead.ops.convert import to_list
from fairlead.ops.divergence import coarsen_logprobs, compute_divergence, map_logits
from fairlead.rollout.rows import select_round_prompts
from fairlead.rollout.sampling.requests import Job
from fairlead.run.interventions.base import Intervention, Setup
from fairlead.run.interventions.retention_prompts import load_retention_prompts
from fairlead.training.gradient import AddedPass
from fairlead.types import DistillationBatch, Metrics, Outputs, Pass, Sampling, Term, TokenBatch

UNIT = "retained_response"
NUM_TOP_TOKENS = 32


class Retention(Intervention):
    """It has no state in checkpoints, because its targets follow from the starting weights."""

    name = "retention"
    needs_start = True
    restrains_policy = True

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._prompts = setup.stage.once(load_retention_prompts)
        self._weight = setup.stage.recipe.train.retention_weight
        self._model_pass = Pass(
            "policy", (Term(self.name, UNIT, _sum_divergence, self._weight),), frozenset({"divergence"})
        )

    def describe(self) -> str:
        return f"{self._weight:g} times the KL from the start on up to {len(self._prompts):,} other prompts"

    def build_pass(self, step: int) -> AddedPass:
        measure_time = partial(self._stage.phases.measure, "retention")
        return AddedPass(self._model_pass, self._source.batches(step - 1), measure_time)

    @cached_property
    def _source(self) -> RetentionSource:
        """Sample the starting model's responses. Each step retains as many prompts as it trains on, up to a batch."""
        stage = self._stage
        train = stage.recipe.train
        batch_size = min(train.batch_size, BATCH_SIZE)
        num_prompts = min(batch_size * self._setup.num_steps, len(self._prompts))
        prompts = select_round_prompts(self._prompts, num_prompts, 0, stage.recipe.seed)
        with stage.phases.measure("retention"), stage.progress("preparing retention"), self._setup.use_start():
            job = Job(prompts, Sampling(train.retention_tokens), get_probe_key(stage))
            rollouts = RunSampler(stage, has_tools=False).sample(job)
            gathered = stage.ranks.gather([(each.prompt_ids, each.response_ids) for each in rollouts])
            trees = [Tree(prompt, [response]) for part in gathered for prompt, response in part]
            return RetentionSource(stage, trees, batch_size)


@dataclass(frozen=True, slots=True)
class Target:
    """The starting model's distribution before each token of some responses."""

    tokens: Tensor
    """Its most likely tokens [N, K]."""
    logprobs: Tensor
    """Their log-probabilities, followed by that of all other tokens together [N, K + 1]."""

    def compare(self, logits: Tensor, rows: slice) -> Tensor:
        """Return KL(start || policy) [R] at some of the positions, from the policy's logits [R, V] there."""
        policy = coarsen_logprobs(logits, self.tokens[rows])
        return compute_divergence(policy, self.logprobs[rows].to(policy.dtype), beta=0)


def _sum_divergence(outputs: Outputs, _: TokenBatch) -> tuple[Tensor, Metrics]:
    return outputs.divergence.sum(), {}


class RetentionSource(TextSource):
    """Batches of the starting model's responses. All ranks must create it together, with the starting weights."""

    def __init__(self, stage: RunContext, trees: Sequence[Tree], batch_size: int) -> None:
        super().__init__(stage, trees, batch_size)
        share = [trees[index] for index in stage.ranks.split_range(len(trees))]
        with stage.models.gathered_weights():
            local = stage.run_within_memory("scoring", partial(_compute_targets, stage, share))
        gathered = stage.ranks.gather([(to_list(each.tokens), to_list(each.logprobs)) for each in local])
        self._targets = [Target(*map(torch.tensor, fields)) for part in gathered for fields in part]

    def _build_batch(self, indices: Sequence[int]) -> TokenBatch:
        stage = self._stage
        fields = token_fields([self._trees[index] for index in indices], packed=stage.packed, pad_id=stage.pad_id)
        fields["counts"] = {UNIT: float(len(indices))}
        tokens = torch.cat([self._targets[index].tokens for index in indices])
        logprobs = torch.cat([self._targets[index].logprobs for index in indices])
        target = Target(tokens.to(stage.models.device), logprobs.to(stage.models.device))
        return DistillationBatch(**fields, run_teacher=lambda _: target.compare, compare=target.compare)


@torch.no_grad()
def _compute_targets(stage: RunContext, trees: Sequence[Tree]) -> list[Target]:
    models = stage.models
    tokens: list[Tensor] = []
    logprobs: list[Tensor] = []

    def summarize(logits: Tensor, _: slice) -> Tensor:
        top_tokens = logits.topk(min(NUM_TOP_TOKENS, logits.shape[1] - 1)).indices
        tokens.append(top_tokens.cpu())
        return coarsen_logprobs(logits, top_tokens)

    was_training = models.training
    models.eval()
    try:
        for group in micro_batches([tree.num_tokens for tree in trees], stage.budget.tokens, packed=stage.packed):
            batch = token_batch([trees[index] for index in group], packed=stage.packed, pad_id=stage.pad_id)
            with models.use("policy"):
                logprobs.append(map_logits(models.read_out(batch.to(models.device)), summarize).cpu())
    finally:
        models.train(was_training)
    if not trees:
        return []
    lengths = [len(tree.responses[0]) for tree in trees]
    return list(map(Target, torch.split(torch.cat(tokens), lengths), torch.split(torch.cat(logprobs), lengths)))

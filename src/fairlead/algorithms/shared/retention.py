"""The retention term: the KL from the starting model on its own responses to prompts outside the training data.

This is distillation from the starting model. Its most likely tokens are computed once, so the term needs no second
model in memory. All other tokens count as one, which gives a lower bound of the full KL that is zero at the start.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.pretrain_mix import TextSource
from fairlead.data.pack import micro_batches, token_batch, token_fields
from fairlead.data.rendering.render import Tree
from fairlead.ops.convert import to_list
from fairlead.ops.divergence import coarsen_logprobs, compute_divergence, map_logits
from fairlead.types import DistillationBatch, Metrics, Outputs, Pass, Term, TokenBatch

UNIT = "retained_response"
NUM_TOP_TOKENS = 32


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


def build_retention_pass(weight: float) -> Pass:
    return Pass("policy", (Term("retention", UNIT, _sum_divergence, weight),), frozenset({"divergence"}))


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

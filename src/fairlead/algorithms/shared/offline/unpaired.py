"""The batch source and metrics of the algorithms that train on single responses labelled good or bad."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.reference import attach_reference
from fairlead.algorithms.shared.offline.responses import response_logprobs
from fairlead.data.batching.loader import DatasetSource, shuffle_indices
from fairlead.data.batching.pack import labelled_batch
from fairlead.data.rendering.render import Tree
from fairlead.data.storage.lazy import concatenate, derive, transform
from fairlead.errors import DataError
from fairlead.ops.sampling import stream_key
from fairlead.types import Labelled, LabelledBatch, Mean, Metrics, Outputs


def label_source(stage: RunContext, records: Sequence[Labelled], split: str, *, mismatch: bool) -> DatasetSource:
    """Return a source of labelled batches. With ``mismatch``, each also pairs its prompts with others' responses."""
    trees, kept = stage.trees(records, split)
    labels = transform(lambda index: records[index].label, kept)
    if split == "train" and not (True in labels and False in labels):
        kind = "good" if labels[0] else "bad"
        raise DataError(
            f"all {len(labels)} responses are labelled {kind}: both labels are needed",
            hint="use data that has both labels, or run sft on the good responses",
        )
    if mismatch and split == "train" and all(tree.prompt == trees[0].prompt for tree in trees):
        raise DataError(
            "all prompts are the same, but KTO estimates its KL on responses to other prompts",
            hint="use data with several prompts, or set kto.loss=apo_zero, which needs no KL",
        )
    mismatched_trees = (
        _mismatch_responses(trees, stage.recipe.seed, stage.recipe.data.max_length) if mismatch else list[Tree]()
    )
    if mismatch and split in stage.given_splits:
        mismatched_trees = stage.given_splits[split].mismatched
    reference: Callable[[int], list[Tensor]] | None = None

    def build_batch(
        rows: Sequence[Tree], indices: Sequence[int], offset: int, mismatched: LabelledBatch | None
    ) -> LabelledBatch:
        return labelled_batch(
            [rows[i] for i in indices],
            [labels[i] for i in indices],
            packed=stage.packed,
            pad_id=stage.pad_id,
            reference_logprobs=None if reference is None else [v for i in indices for v in reference(offset + i)],
            mismatched=mismatched,
        )

    def collate(indices: Sequence[int]) -> LabelledBatch:
        return build_batch(
            trees, indices, 0, build_batch(mismatched_trees, indices, len(trees), None) if mismatched_trees else None
        )

    source = stage.tree_source(trees, collate)
    if "reference" in stage.models.roles:
        reference = attach_reference(stage, source, concatenate(trees, mismatched_trees), split)
    return source


def _mismatch_responses(trees: Sequence[Tree], seed: int, max_length: int) -> Sequence[Tree]:
    """Pair each prompt with the response of the next example, in a seeded order, that has a different prompt.

    If all prompts are the same, the response of the next example is used.
    """
    order = shuffle_indices(stream_key(seed, "mismatched", 0), len(trees))
    positions = order.argsort().astype(order.dtype)

    def mismatch(index: int) -> Tree:
        prompt = trees[index].prompt
        position = int(positions[index])
        later = (int(order[(position + step) % len(order)]) for step in range(1, len(order)))
        following = int(order[(position + 1) % len(order)])
        partner = next((other for other in later if trees[other].prompt != prompt), following)
        other = trees[partner]
        tree = Tree(prompt, other.responses, inserts=other.inserts).truncate(max_length)

        # If only inserted tokens fit after this prompt, they are left out, so that there is something to measure.
        return tree if tree.responses[0] else Tree(prompt, other.responses).truncate(max_length)

    return derive(trees, len(trees), mismatch)


@torch.no_grad()
def label_metrics(outputs: Outputs, batch: LabelledBatch, rewards: Tensor, point: Tensor | float) -> Metrics:
    """Return the metrics for implicit ``rewards`` [S].

    Good responses are logged as chosen and bad ones as rejected. ``rewards/accuracies`` is the fraction of responses
    whose reward is on the correct side of ``point``.
    """
    good = batch.label
    logps = response_logprobs(outputs, batch)
    is_correct = torch.where(good, rewards > point, rewards < point)
    metrics: Metrics = {"rewards/accuracies": Mean(is_correct.sum(), batch.counts["sequence"])}
    for name, side in (("chosen", good), ("rejected", ~good)):
        metrics[f"rewards/{name}"] = Mean(rewards[side].sum(), side.sum())
        metrics[f"logps/{name}"] = Mean(logps[side].sum(), side.sum())
    return metrics

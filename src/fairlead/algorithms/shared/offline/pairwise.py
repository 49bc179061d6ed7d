"""Shared parts of the preference algorithms that need no reference model: CPO, ORPO and SimPO."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from functools import partial

from pydantic import BaseModel

from fairlead.algorithms.shared.context import RunContext
from fairlead.data.batching.loader import DatasetSource
from fairlead.data.batching.pack import preference_batch
from fairlead.data.rendering.trees import count_tokens
from fairlead.types import Algorithm, Pass, Preference


def pair_source(stage: RunContext, records: Sequence[Preference], split: str) -> DatasetSource:
    trees, _ = stage.trees(records, split)
    with_prompts = getattr(stage.settings, "sft_on_prompt", False)
    sizes = array("i", (tree.num_tokens + len(tree.prompt) for tree in trees)) if with_prompts else count_tokens(trees)
    collate = partial(preference_batch, packed=stage.packed, pad_id=stage.pad_id, with_prompts=with_prompts)
    return stage.tree_source(trees, lambda indices: collate([trees[i] for i in indices]), sizes)


def pair_algorithm[C: BaseModel](
    name: str,
    settings: type[C],
    passes: Callable[[C], tuple[Pass, ...]],
    *,
    console_metrics: tuple[str, str, str] = ("loss", "rewards/accuracies", "rewards/margins"),
    per_token: bool = False,
) -> Algorithm[C]:
    """Build a reference-free preference algorithm from its passes.

    With ``per_token``, held-out responses are compared by their mean log-probability instead of their sum.
    """

    def source(stage: RunContext) -> DatasetSource:
        return pair_source(stage, stage.records, "train")

    def evaluation(stage: RunContext[C]) -> Callable[[], dict[str, float]]:
        heldout = pair_source(stage, stage.eval_records, "eval")
        return stage.loss_evaluation(passes(stage.settings), heldout.in_order, per_token=per_token)

    return Algorithm(
        name=name,
        settings=settings,
        record=lambda _: Preference,
        roles=lambda _: ("policy",),
        passes=passes,
        source=source,
        evaluation=evaluation,
        console_metrics=console_metrics,
    )

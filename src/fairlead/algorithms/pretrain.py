"""Language modelling on plain text. Texts are packed into rows whole, or concatenated and cut at the row length."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence

from fairlead.algorithms.settings.pretrain import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.likelihood import nll, with_perplexity
from fairlead.data.batching.loader import DatasetSource
from fairlead.data.batching.pack import pack_text, pack_whole, split_texts, token_batch
from fairlead.data.rendering.trees import count_tokens
from fairlead.data.storage.lazy import transform
from fairlead.errors import DataError
from fairlead.types import Algorithm, Pass, Term, Text, TokenBatch


def passes(_: Settings) -> tuple[Pass, ...]:
    return (Pass("policy", (Term("nll", "token", nll),), frozenset({"logprobs"}), same_weight_per_token=True),)


def source(stage: RunContext[Settings]) -> DatasetSource:
    return _build_source(stage, stage.records, "train")


def evaluation(stage: RunContext[Settings]) -> Callable[[], dict[str, float]]:
    held_out = _build_source(stage, stage.eval_records, "eval")
    measure = stage.loss_evaluation(passes(stage.settings), held_out.in_order)
    return lambda: with_perplexity(measure())


def _build_source(stage: RunContext[Settings], records: Sequence[Text], split: str) -> DatasetSource:
    trees, _ = stage.trees(records, split)
    length = stage.recipe.data.max_length
    if not stage.packed:
        rows = transform(lambda piece: [piece], split_texts(trees, length, stage.cache))
    elif stage.recipe.data.packing == "wrapped":
        total = sum(tree.num_tokens for tree in trees)
        rows = pack_text(trees, min(length, total), stage.cache)
    else:
        rows = pack_whole(trees, length, stage.cache)
    if not rows:
        raise DataError(f"the {split} texts are too short: none has two tokens", hint="check the text column")

    def collate(indices: Sequence[int]) -> TokenBatch:
        return token_batch([tree for i in indices for tree in rows[i]], packed=stage.packed, pad_id=stage.pad_id)

    return stage.dataset_source(array("i", (sum(count_tokens(row)) for row in rows)), collate)


ALGORITHM = Algorithm(
    name="pretrain",
    settings=Settings,
    record=lambda _: Text,
    roles=lambda _: ("policy",),
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("loss", "eval/perplexity", "learning_rate"),
    disable_dropout=False,
)

"""Mixes a pretraining or SFT loss into online training, as in PPO-ptx (Ouyang et al. 2022, equation 2)."""

from __future__ import annotations

from collections.abc import Sequence

from fairlead.algorithms.settings.online import MixedSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.likelihood import nll
from fairlead.data.batching.loader import shuffle_indices
from fairlead.data.batching.pack import group_step_items, split_texts, token_fields
from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Tree
from fairlead.ops.sampling import stream_key
from fairlead.types import Demonstration, MixedBatch, Pass, Term, Text, TokenBatch


def mixed_pass(settings: MixedSettings) -> Pass:
    term = Term("mixed", "mixed_token", nll, settings.coef)
    return Pass("policy", (term,), frozenset({"logprobs"}), same_weight_per_token=True, batch=MixedBatch)


class TextSource:
    """Iterates over texts in a seeded order. A step's batches depend only on the step number."""

    def __init__(self, stage: RunContext, trees: Sequence[Tree], batch_size: int) -> None:
        self._stage = stage
        self._trees = trees
        self._batch_size = batch_size

    def batches(self, step: int) -> list[TokenBatch]:
        stage = self._stage
        count = len(self._trees)
        indices: list[int] = []
        while len(indices) < min(self._batch_size, count):
            epoch, position = divmod(step * self._batch_size + len(indices), count)
            order = shuffle_indices(stream_key(stage.recipe.seed, "mixed", epoch), count)
            indices += order[position : position + self._batch_size - len(indices)].tolist()
        sizes = [self._trees[index].num_tokens for index in indices]
        groups = group_step_items(sizes, stage.budget.tokens, packed=stage.packed, share=stage.ranks.split_by_size)
        return [self._build_batch([indices[i] for i in group]) for group in groups]

    def _build_batch(self, indices: Sequence[int]) -> TokenBatch:
        trees = [self._trees[index] for index in indices]
        fields = token_fields(trees, packed=self._stage.packed, pad_id=self._stage.pad_id)
        fields["counts"] = {"mixed_token": fields["counts"]["token"]}
        return MixedBatch(**fields)


class MixedSource(TextSource):
    """The texts that the setting `ptx` names."""

    def __init__(self, stage: RunContext, settings: MixedSettings) -> None:
        record = Text if settings.kind == "text" else Demonstration
        source = settings.path if isinstance(settings.path, str) else list(settings.path)
        data = stage.recipe.data
        records, _ = load_records(
            source,
            record,
            limit=settings.limit,
            labels=data.labels,
            ignore_columns=data.ignore_columns,
            cache=stage.cache,
        )
        trees, _ = stage.trees(records, "mixed")
        super().__init__(
            stage, split_texts(trees, data.max_length, stage.cache) if record is Text else trees, settings.batch_size
        )

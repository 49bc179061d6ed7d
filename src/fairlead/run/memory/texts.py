"""Finds the largest micro-batch that a run's records will produce, on which the memory forecast is based."""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from typing import Any

from fairlead.config import Recipe
from fairlead.data.batching.pack import group_step_items, split_responses
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.ops.sampling import permutation, stream_key
from fairlead.types import Prompt, RoundSizes, Text

MAX_MEASURED_RECORDS = 1000
"""The maximum number of records to tokenise for the plan. Larger data sets are sampled at even intervals."""
NUM_LONGEST_RECORDS = 8
"""The records with the most text are added to such a sample, because one long row can determine the peak."""
EPOCHS = 10
"""The maximum number of epochs to search for the largest micro-batch."""


def select_sample(records: Sequence[Any]) -> list[Any]:
    """Return the records to measure: all of a small data set, or else evenly spaced ones and the longest ones."""
    if len(records) <= MAX_MEASURED_RECORDS:
        return list(records)

    interval = math.ceil(len(records) / (MAX_MEASURED_RECORDS - NUM_LONGEST_RECORDS))
    longest = heapq.nlargest(NUM_LONGEST_RECORDS, records, key=lambda record: len(repr(record)))
    return [*records[::interval], *longest]


def tokenize_sample(renderer: Renderer, records: Sequence[Any], sampling: RoundSizes | None) -> list[Tree]:
    """Return the tokenised records, assuming the maximum length for responses that have yet to be sampled.

    The result is empty for plain text, because its rows are always full.
    """
    if not records or isinstance(records[0], Text):
        return []

    sample = select_sample(records)
    if not isinstance(sample[0], Prompt):
        return renderer.limited(sample)[0]

    if sampling:
        longest_response = (0,) * sampling.max_new_tokens
        responses = (longest_response,) * sampling.num_samples
    else:
        responses = ((0,),)
    return [Tree(ids, responses) for _, ids in renderer.prompts(sample)[0]]


def largest_batch(recipe: Recipe, texts: Sequence[Tree], *, packed: bool, epochs: int = 1) -> list[Tree]:
    """Return the trees of the micro-batch that has the most tokens, including padding.

    Batches are formed in the same order as in training. ``epochs`` is the number of passes over each round of
    rollouts.
    """
    train = recipe.train
    budget = recipe.train.tokens_or_default
    sizes = [tree.num_tokens for tree in texts]
    steps_per_epoch = math.ceil(len(texts) / train.batch_size)
    steps = train.steps or math.ceil(train.passes(steps_per_epoch) * epochs * steps_per_epoch)

    micro_batches: list[list[Tree]] = []
    for step_index in range(min(steps, EPOCHS * steps_per_epoch)):
        epoch, position = divmod(step_index, steps_per_epoch)
        order = permutation(stream_key(recipe.seed, "order", epoch), len(texts))
        indices = order[position * train.batch_size : (position + 1) * train.batch_size]
        step_sizes = [sizes[i] for i in indices]
        groups = group_step_items(step_sizes, budget, packed=packed, share=lambda sizes: list(range(len(sizes))))
        for group in groups:
            micro_batches.append([texts[indices[i]] for i in group])

    return max(micro_batches, key=lambda micro_batch: count_batch_tokens(micro_batch, packed=packed))


def count_batch_tokens(texts: Sequence[Tree], *, packed: bool) -> int:
    """Return the number of tokens in a micro-batch, including padding."""
    if packed:
        return sum(tree.num_tokens for tree in texts)
    row_lengths = [tree.num_tokens for tree in split_responses(texts)]
    return len(row_lengths) * max(row_lengths)

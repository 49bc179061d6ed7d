"""Groups trees into rows and micro-batches, and collates them into packed or padded tensors."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fairlead.data.batching.prefixes import compute_prompt_positions, link_branches
from fairlead.data.rendering.render import Tree
from fairlead.data.rendering.trees import count_tokens
from fairlead.data.storage.lazy import derive
from fairlead.data.storage.mapped import MappedStore
from fairlead.ops.scores import attribute_pairs
from fairlead.types import (
    LabelledBatch,
    PreferenceBatch,
    RankingBatch,
    RolloutBatch,
    Support,
    TokenBatch,
    has_branches,
    interleave,
    split_branches,
)

PADDING_BATCH_SIZE = 32
"""The batch size that `packing_report` assumes for padding. It is the default of `train.batch_size`."""


def best_fit(sizes: Sequence[int], capacity: int) -> list[list[int]]:
    """Pack items into bins of size ``capacity``, and return the item indices of each bin.

    This is best-fit decreasing (Johnson 1974; applied to text by Ding et al. 2024, "Fewer Truncations Improve
    Language Modeling"): starting with the largest, each item goes into the fullest bin that has room for it. It uses
    at most 11/9 OPT + 4 bins and takes O(n log n) time. An item larger than ``capacity`` gets a bin to itself. The
    indices in each bin are sorted, and the bins are sorted by their first index.
    """
    bins: list[list[int]] = []
    by_room: defaultdict[int, list[int]] = defaultdict(list)
    rooms: list[int] = []
    for index in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
        position = bisect_left(rooms, sizes[index])
        if position < len(rooms):
            room = rooms[position]
            bin_index = by_room[room].pop()
            if not by_room[room]:
                rooms.pop(position)
        else:
            room = max(capacity, sizes[index])
            bin_index = len(bins)
            bins.append([])
        bins[bin_index].append(index)
        remaining = room - sizes[index]
        if remaining and not by_room[remaining]:
            insort(rooms, remaining)
        if remaining:
            by_room[remaining].append(bin_index)
    return sorted(map(sorted, bins))


def packing_report(sizes: Sequence[int], length: int) -> dict[str, float]:
    """Return the fraction of tokens that are not padding, for three batching strategies.

    ``padded`` pads groups of 32 items to their longest one. ``packed`` uses best-fit packing into rows of ``length``
    tokens, and ``rows`` is the number of these rows. ``wrapped`` concatenates all items. An item longer than
    ``length`` counts as one row of its own size.
    """
    total = sum(sizes)
    groups = [sizes[start : start + PADDING_BATCH_SIZE] for start in range(0, len(sizes), PADDING_BATCH_SIZE)]
    rows = best_fit(sizes, length)
    packed = sum(max(length, sum(sizes[i] for i in row)) for row in rows)
    return {
        "padded": total / sum(len(group) * max(group) for group in groups),
        "packed": total / packed,
        "rows": len(rows),
        "wrapped": total / (-(-total // length) * length),
    }


def split_texts(trees: Sequence[Tree], length: int, cache: Path | None = None) -> Sequence[Tree]:
    """Split texts into pieces of at most ``length`` tokens. A large result is mapped from the ``cache`` folder.

    A piece with a single token is dropped, because it contains nothing to predict.
    """
    return MappedStore[Tree](cache).collect(
        Tree((), (ids[start : start + length],))
        for tree in trees
        for ids in tree.responses
        for start in range(0, len(ids), length)
        if len(ids) - start > 1
    )


def pack_whole(trees: Sequence[Tree], length: int, cache: Path | None = None) -> Sequence[list[Tree]]:
    """Pack texts best-fit into rows of at most ``length`` tokens. Only texts longer than a row are split."""
    pieces = split_texts(trees, length, cache)
    rows = best_fit(count_tokens(pieces), length)
    return derive(pieces, len(rows), lambda number: [pieces[i] for i in rows[number]])


def pack_text(trees: Sequence[Tree], length: int, cache: Path | None = None) -> Sequence[list[Tree]]:
    """Concatenate texts and split them into rows of exactly ``length`` tokens.

    Each row is a list of pieces, and each piece attends only to itself. The incomplete last row is dropped.
    """

    def fill_rows() -> Iterator[list[Tree]]:
        row = list[Tree]()
        room = length
        for tree in trees:
            ids = tree.responses[0]
            while ids:
                piece = ids[:room]
                ids = ids[room:]
                row.append(Tree((), (piece,)))
                room -= len(piece)
                if not room:
                    yield row
                    row = []
                    room = length

    return MappedStore[list[Tree]](cache).collect(fill_rows())


def micro_batches(sizes: Sequence[int], budget: int, *, packed: bool) -> list[list[int]]:
    """Split items into consecutive micro-batches of at most ``budget`` tokens, and return their indices.

    The size of a packed micro-batch is the sum of its items, and that of a padded one is the number of rows times
    the longest row. An item larger than the budget gets a micro-batch to itself. If rows are packed and the order
    does not matter, `best_fit` produces fewer micro-batches.
    """
    groups: list[list[int]] = []
    used = 0
    longest = 0
    for index, size in enumerate(sizes):
        longest = max(longest, size)
        num_rows = len(groups[-1]) + 1 if groups else 1
        cost = used + size if packed else num_rows * longest
        if not groups or cost > budget:
            groups.append([])
            used = 0
            longest = size
        groups[-1].append(index)
        used += size
    return groups


def group_step_items(
    sizes: Sequence[int], budget: int, *, packed: bool, share: Callable[[Sequence[int]], list[int]]
) -> list[list[int]]:
    """Return the item indices of each of this rank's micro-batches for one optimizer step.

    ``share`` selects this rank's items. They are reordered to reduce the number of forward passes or, if rows are
    padded, to bring those of similar length together.
    """
    local_indices = share(sizes) if packed else sorted(share(sizes), key=sizes.__getitem__)
    local_sizes = [sizes[i] for i in local_indices]
    groups = best_fit(local_sizes, budget) if packed else micro_batches(local_sizes, budget, packed=False)
    return [sorted(local_indices[i] for i in group) for group in groups]


def token_fields(trees: Sequence[Tree], *, packed: bool, pad_id: int, share_prefixes: bool = True) -> dict[str, Any]:
    """Return the fields of a `TokenBatch`.

    If ``packed`` is true, all trees go into one row. Otherwise each response gets a padded row with its own copy of
    the prompt, which works with any attention implementation.
    """
    if not packed and any(has_branches(inserts) for tree in trees for inserts in tree.inserts):
        return _pad_branches(trees, pad_id)
    rows = [list(trees)] if packed else [[tree] for tree in split_responses(trees)]
    layouts = [compute_prompt_positions(row, share=share_prefixes) for row in rows]
    width = max(row[-1][1] for row in layouts)
    shape = (len(rows), width)
    input_ids = np.full(shape, pad_id)
    position_ids = np.zeros(shape, np.int64)
    subtree_end = np.zeros(shape, np.int64)
    previous = np.full(shape, -1)
    sequence_ids = np.full(shape, -1)
    loss_mask = np.zeros(shape, bool)
    ends: list[int] = []
    for b, row in enumerate(rows):
        start = 0
        for tree, (root, end) in zip(row, layouts[b], strict=True):
            responses = tree.responses
            prompt_mask = tree.prompt_mask
            size = len(root)
            assert not prompt_mask or len(responses) == 1, "a prompt with several responses cannot be trained on"
            input_ids[b, root] = tree.prompt
            position_ids[b, root] = np.arange(size)
            subtree_end[b, root] = end  # The subtree of a shared prefix ends with the last tree that shares it.
            previous[b, root[1:]] = root[:-1]
            loss_mask[b, root] = prompt_mask or False
            loss_mask[b, root[:1]] = False
            sequence_ids[b, root] = np.where(root < start, -1, len(ends) if len(responses) == 1 else -1)
            offset = end - (tree.num_tokens - size)
            for sampled, inserts in zip(responses, tree.inserts, strict=True):
                response, is_sampled = interleave(sampled, inserts) if inserts else (sampled, True)
                span = slice(offset, offset + len(response))
                input_ids[b, span] = response
                position_ids[b, span] = np.arange(size, size + len(response))
                subtree_end[b, span] = span.stop
                previous[b, span] = np.arange(offset - 1, span.stop - 1)
                previous[b, offset] = root[-1] if size else -1
                if has_branches(inserts):
                    parents, depths, subtree_ends = link_branches(len(response), inserts)
                    previous[b, span] = np.where(parents < 0, previous[b, offset], offset + parents)
                    position_ids[b, span] = size + depths
                    subtree_end[b, span] = offset + subtree_ends
                loss_mask[b, span] = is_sampled
                loss_mask[b, offset] &= size > 0
                sequence_ids[b, span] = len(ends)
                ends.append(b * width + span.stop - 1)
                offset = span.stop
            start = end
    return {
        "input_ids": torch.from_numpy(input_ids),
        "position_ids": torch.from_numpy(position_ids),
        "subtree_end": torch.from_numpy(subtree_end),
        "previous": torch.from_numpy(previous),
        "loss_mask": torch.from_numpy(loss_mask),
        "sequence_ids": torch.from_numpy(sequence_ids),
        "sequence_ends": torch.tensor(ends),
        "counts": {"token": float(loss_mask.sum()), "sequence": float(len(ends))},
    }


def _pad_branches(trees: Sequence[Tree], pad_id: int) -> dict[str, Any]:
    """Give each branch of an episode its own padded row. The rows of an episode remain one sequence."""
    rows: list[Tree] = []
    owners: list[int] = []
    for sequence, tree in enumerate(split_responses(trees)):
        for sampled, inserts in split_branches(tree.responses[0], tree.inserts[0]):
            rows.append(Tree(tree.prompt, [sampled], inserts=[inserts]))
            owners.append(sequence)

    fields = token_fields(rows, packed=False, pad_id=pad_id)
    last_rows = list({sequence: row for row, sequence in enumerate(owners)}.values())
    fields["sequence_ids"] = torch.where(fields["sequence_ids"] < 0, -1, torch.tensor(owners)[:, None])
    fields["sequence_ends"] = fields["sequence_ends"][last_rows]
    fields["counts"]["sequence"] = float(len(last_rows))
    return fields


def group_responses(tree: Tree, budget: int, *, packed: bool) -> list[list[int]]:
    """Split the responses of a tree into consecutive groups that fit in ``budget`` tokens with their prompt."""
    indices = range(len(tree.inserts))
    if len(indices) == 1 or (packed and tree.num_tokens <= budget):
        return [list(indices)]
    shared = len(tree.prompt) if packed else 0
    sizes = [tree.select([index]).num_tokens - shared for index in indices]
    return [list(group) for group in micro_batches(sizes, max(1, budget - shared), packed=packed)]


def split_large_trees(trees: Sequence[Tree], budget: int, *, packed: bool) -> list[Tree]:
    """Apply `group_responses` to each tree. The responses keep their order."""
    parts: list[Tree] = []
    for tree in trees:
        groups = group_responses(tree, budget, packed=packed)
        parts += [tree] if len(groups) == 1 else map(tree.select, groups)
    return parts


def split_responses(trees: Sequence[Tree]) -> list[Tree]:
    """Split trees so that each response has its own copy of the prompt."""
    return [
        tree if len(tree.responses) == 1 else tree.select([index])
        for tree in trees
        for index in range(len(tree.responses))
    ]


def token_batch(trees: Sequence[Tree], *, packed: bool, pad_id: int, share_prefixes: bool = True) -> TokenBatch:
    return TokenBatch(**token_fields(trees, packed=packed, pad_id=pad_id, share_prefixes=share_prefixes))


def preference_batch(
    trees: Sequence[Tree],
    *,
    packed: bool,
    pad_id: int,
    margins: Sequence[float | None] | None = None,
    reference_logprobs: Sequence[Tensor] | None = None,
    with_prompts: bool = False,
) -> PreferenceBatch:
    """Collate preference pairs. The first response of each tree is the chosen one.

    ``reference_logprobs`` contains one tensor per response, with one value per token in the loss.
    ``with_prompts`` appends each prompt as one more sequence, whose tokens count as chosen ones.
    """
    prompts = [Tree(tree.prompt[:1], [tree.prompt[1:]]) for tree in trees if with_prompts and len(tree.prompt) > 1]
    fields = token_fields([*trees, *prompts], packed=packed, pad_id=pad_id)
    chosen = torch.arange(0, 2 * len(trees), 2)
    fields["counts"] |= {
        "pair": float(len(trees)),
        "chosen_token": float(sum(len(tree.responses[0]) for tree in (*trees, *prompts))),
    }
    margin = None
    if margins is not None and any(m is not None for m in margins):
        margin = torch.tensor([0.0 if m is None else m for m in margins])
    return PreferenceBatch(
        **fields,
        chosen=chosen,
        rejected=chosen + 1,
        margin=margin,
        reference_logprobs=None
        if reference_logprobs is None
        else scatter_to_mask(reference_logprobs, fields["loss_mask"]),
    )


def labelled_batch(
    trees: Sequence[Tree],
    labels: Sequence[bool],
    *,
    packed: bool,
    pad_id: int,
    reference_logprobs: Sequence[Tensor] | None = None,
    mismatched: LabelledBatch | None = None,
) -> LabelledBatch:
    """Collate labelled responses. Each tree has one response and one label."""
    fields = token_fields(trees, packed=packed, pad_id=pad_id)
    return LabelledBatch(
        **fields,
        label=torch.tensor(labels),
        reference_logprobs=None
        if reference_logprobs is None
        else scatter_to_mask(reference_logprobs, fields["loss_mask"]),
        mismatched=mismatched,
    )


def ranking_batch(
    trees: Sequence[Tree],
    levels: Sequence[Sequence[int]],
    *,
    packed: bool,
    pad_id: int,
    ratings: Sequence[Sequence[float]] | None = None,
    attributes: Sequence[Tensor] | None = None,
) -> RankingBatch:
    """Collate rankings. The responses of each tree are ordered best first, and those with the same level are tied.

    Every two responses of a tree that are not tied form a pair, whose margin is the difference of their ratings.
    ``attributes`` contains one tensor of shape [responses, K] per ranking.
    """
    fields = token_fields(trees, packed=packed, pad_id=pad_id)
    level = [value for ranking in levels for value in ranking]
    group = [g for g, ranking in enumerate(levels) for _ in ranking]
    pairs = [
        (i, j)
        for i in range(len(level))
        for j in range(i + 1, len(level))
        if group[i] == group[j] and level[i] < level[j]
    ]
    chosen, rejected = torch.tensor(pairs, dtype=torch.long).reshape(-1, 2).T
    rating = None if ratings is None else torch.tensor([float(value) for ranking in ratings for value in ranking])
    fields["counts"] |= {
        "pair": float(len(pairs)),
        "ranking": float(len(trees)),
        "chosen_token": float(sum(len(tree.responses[0]) for tree in trees)),
    }
    groups = torch.tensor(group)
    attribute_ratings = None if attributes is None else torch.cat(list(attributes))
    if attribute_ratings is not None:
        better, _, attribute = attribute_pairs(attribute_ratings, groups)
        fields["counts"] |= {
            "attribute_rating": float((~attribute_ratings.isnan()).sum()),
            "attribute_ranking": float((groups[better] * attribute_ratings.shape[1] + attribute).unique().numel()),
        }
    return RankingBatch(
        **fields,
        chosen=chosen,
        rejected=rejected,
        margin=None if rating is None else rating[chosen] - rating[rejected],
        group=groups,
        level=torch.tensor(level),
        rating=rating,
        attributes=attribute_ratings,
    )


def scatter_to_mask(values: Sequence[Tensor], mask: Tensor) -> Tensor:
    """Scatter per-response tensors, in order, to the true positions of ``mask`` in a zero tensor of shape [B, T]."""
    flat = torch.cat(list(values))
    result = flat.new_zeros(mask.shape)
    result[mask] = flat
    return result


def rollout_batch(
    trees: Sequence[Tree],
    tokens: Mapping[str, Sequence[Tensor]],
    *,
    packed: bool,
    pad_id: int,
    support: Support | None = None,
) -> RolloutBatch:
    """Collate rollouts. ``tokens`` maps each per-token field to one tensor of shape [length] per response."""
    fields = token_fields(trees, packed=packed, pad_id=pad_id)
    per_token: dict[str, Any] = {name: scatter_to_mask(values, fields["loss_mask"]) for name, values in tokens.items()}
    return RolloutBatch(**fields, **per_token, support=support)


def split_by_response(values: Tensor, batch: TokenBatch) -> list[Tensor]:
    """Split ``values`` of shape [B, T] into one tensor per sequence, keeping only the tokens in the loss."""
    flat = values[batch.loss_mask]
    owner = batch.sequence_ids[batch.loss_mask]
    lengths = torch.bincount(owner, minlength=batch.num_sequences)
    return list(flat.split(lengths.tolist()))

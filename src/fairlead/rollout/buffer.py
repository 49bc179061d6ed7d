"""The experience of one round of sampling, and its conversion to and from stored tensors."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

import torch
from torch import Tensor

from fairlead.data.rendering.render import Tree
from fairlead.results.tracking.upgrade import upgrade_adjustments
from fairlead.rollout.token_data import TokenData
from fairlead.types import Inserts, Rollout, Support, has_branches


@dataclass(frozen=True, slots=True)
class Experience:
    """The S responses of one round, with their scores and measurements. Responses to the same prompt are adjacent."""

    trees: list[Tree]
    """One tree per prompt. In a sampled round, all trees have the same number of responses."""
    tokens: TokenData
    """Per-token measurements. A plain mapping with the keys of a stored round is accepted and converted."""
    scores: Tensor
    """[S] scores, NaN for a discarded response."""
    finished: Tensor
    """[S] bool: False for a response that was truncated at its length limit."""
    parts: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    """[S] unweighted scores of each component of a combined reward, by name."""
    support: Support | None = None
    """The tokens that could be sampled at each position of each response, in order."""
    measured: dict[str, float] = field(default_factory=dict[str, float])
    """Statistics of the response texts. The texts themselves are not kept here."""
    number: int = 0
    """The index of the round."""
    adjustments: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    """[S] terms that the interventions add to the scores, by name."""
    unscored: tuple[int, ...] = ()
    """The indices of the responses that no reward could score. Their scores are placeholders."""

    def __post_init__(self) -> None:
        if not isinstance(self.tokens, TokenData):
            object.__setattr__(self, "tokens", TokenData.from_mapping(self.tokens))

    @property
    def adjusted_scores(self) -> Tensor:
        """[S] the scores that are optimised. The order of the sum is fixed, so a stored round gives the same bits."""
        names = sorted(self.adjustments, key=lambda name: (name != "reward_bound", name))
        return sum((self.adjustments[name] for name in names), self.scores)

    @property
    def is_scored(self) -> Tensor:
        """[S] bool mask of the responses that are not `unscored`."""
        return ~torch.isin(torch.arange(len(self.scores)), torch.tensor(self.unscored, dtype=torch.long))

    @property
    def discarded(self) -> dict[str, float]:
        """The fraction of responses that were discarded, by reason."""
        return {name: fraction for name, fraction in self.measured.items() if name.startswith("discarded/")}

    @property
    def lengths(self) -> list[int]:
        """The number of tokens in each response."""
        return [len(response) for tree in self.trees for response in tree.responses]

    @property
    def scores_differ(self) -> Tensor:
        """[P] bool mask of the prompts whose responses have different scores."""
        scores = self.adjusted_scores.view(-1, self.num_samples)
        return scores.amax(1) > scores.amin(1)

    def by_prompt(self, values: Tensor) -> list[Tensor]:
        """Split per-response ``values`` [S] into one tensor per prompt."""
        return list(torch.split(values, [len(tree.responses) for tree in self.trees]))

    @property
    def num_samples(self) -> int:
        """The number of responses per prompt."""
        return len(self.trees[0].responses)

    def support_of(self, responses: Sequence[int]) -> Support | None:
        """Return the support of the responses with these indices, in the same order."""
        return select_support(self.support, self.lengths, responses)

    def tensors(self) -> dict[str, Tensor]:
        """Flatten the round into the named tensors that are stored on disk."""
        prompts = [tree.prompt for tree in self.trees]
        responses = [r for tree in self.trees for r in tree.responses]
        support = {} if self.support is None else self.support.tensors()
        return {
            **{f"token/{name}": torch.cat(values) for name, values in self.tokens.items()},
            **{f"part/{name}": values for name, values in self.parts.items()},
            **{f"adjustment/{name}": values for name, values in self.adjustments.items()},
            **{f"measured/{name}": torch.tensor(value, dtype=torch.float64) for name, value in self.measured.items()},
            **{f"support/{name}": values for name, values in support.items()},
            **_flatten_inserts([inserts for tree in self.trees for inserts in tree.inserts]),
            **({"unscored": torch.tensor(self.unscored)} if self.unscored else {}),
            "prompt_ids": torch.tensor(list(chain(*prompts))),
            "prompt_lengths": torch.tensor([len(ids) for ids in prompts]),
            "response_ids": torch.tensor(list(chain(*responses))),
            "response_lengths": torch.tensor(self.lengths),
            "scores": self.scores,
            "finished": self.finished,
        }

    @classmethod
    def from_tensors(cls, tensors: dict[str, Tensor]) -> Experience:
        """Rebuild a round from the result of `tensors`."""

        def with_prefix(prefix: str) -> dict[str, Tensor]:  # Sorted, because safetensors does not preserve order.
            return {name.removeprefix(prefix): tensors[name] for name in sorted(tensors) if name.startswith(prefix)}

        prompt_lengths = tensors["prompt_lengths"].tolist()
        lengths = tensors["response_lengths"].tolist()
        prompts = [tuple(ids.tolist()) for ids in tensors["prompt_ids"].split(prompt_lengths)]
        responses = [tuple(ids.tolist()) for ids in tensors["response_ids"].split(lengths)]
        size = len(responses) // len(prompts)
        inserts = _split_inserts(tensors, len(responses))
        groups = [slice(start, start + size) for start in range(0, len(responses), size)]
        return cls(
            [
                Tree(prompt, responses[part], inserts=inserts[part])
                for prompt, part in zip(prompts, groups, strict=True)
            ],
            TokenData.from_mapping({name: list(flat.split(lengths)) for name, flat in with_prefix("token/").items()}),
            tensors["scores"],
            tensors["finished"],
            with_prefix("part/"),
            Support(**support) if (support := with_prefix("support/")) else None,
            {name: float(value) for name, value in with_prefix("measured/").items()},
            adjustments=upgrade_adjustments(with_prefix("adjustment/")),
            unscored=tuple(tensors["unscored"].tolist()) if "unscored" in tensors else (),
        )


def _flatten_inserts(inserts: Sequence[Inserts]) -> dict[str, Tensor]:
    """Return the inserted tokens, the (response, position, length) of each run of them, and what a branch drops."""
    runs = [(response, insert) for response, each in enumerate(inserts) for insert in each]
    if not runs:
        return {}
    tensors = {
        "insert_places": torch.tensor([(response, insert[0], len(insert[1])) for response, insert in runs]),
        "insert_ids": torch.tensor([token for _, insert in runs for token in insert[1]], dtype=torch.long),
    }
    if any(map(has_branches, inserts)):
        tensors["insert_drops"] = torch.tensor([insert[2] if len(insert) > 2 else 0 for _, insert in runs])
    return tensors


def _split_inserts(tensors: dict[str, Tensor], num_responses: int) -> list[Inserts]:
    inserts: list[Inserts] = [()] * num_responses
    if (places := tensors.get("insert_places")) is not None:
        runs = tensors["insert_ids"].split(places[:, 2].tolist())
        drops = tensors["insert_drops"].tolist() if "insert_drops" in tensors else [0] * len(runs)
        for (response, position, _), run, dropped in zip(places.tolist(), runs, drops, strict=True):
            ids = tuple(run.tolist())
            inserts[response] += ((position, ids, dropped) if dropped else (position, ids),)
    return inserts


def concatenate(parts: Sequence[Experience]) -> Experience:
    """Join the ranks' shares of a round. Their text statistics (``measured``) are dropped."""
    reward_names = dict.fromkeys(name for part in parts for name in part.parts)
    token_keys = [key for key in parts[0].tokens if all(key in part.tokens for part in parts)]
    return Experience(
        [tree for part in parts for tree in part.trees],
        TokenData.from_mapping({key: [row for part in parts for row in part.tokens[key]] for key in token_keys}),
        torch.cat([part.scores for part in parts]),
        torch.cat([part.finished for part in parts]),
        {
            name: torch.cat([part.parts.get(name, torch.full_like(part.scores, math.nan)) for part in parts])
            for name in reward_names
        },
        _concatenate_supports(parts),
        adjustments={name: torch.cat([part.adjustments[name] for part in parts]) for name in parts[0].adjustments},
        unscored=tuple((~torch.cat([part.is_scored for part in parts])).nonzero().flatten().tolist()),
    )


def _concatenate_supports(parts: Sequence[Experience]) -> Support | None:
    if all(part.support is None for part in parts):
        return None
    supports = [part.support or _build_full_support(sum(part.lengths)) for part in parts]
    shape = max(support.banned.shape[1:] for support in supports)
    # A share in which no token was banned has one column, whatever the number of end tokens is.
    banned = [
        each.banned[:, None].expand(-1, *shape) if each.banned.dim() <= len(shape) else each.banned for each in supports
    ]
    return Support(
        torch.cat([support.kept for support in supports]),
        torch.cat([support.counts for support in supports]),
        torch.cat(banned),
        *_index_masks([mask for support in supports for mask in _list_masks(support)]),
    )


def _list_masks(support: Support) -> list[bytes]:
    if support.masks is None or support.mask_ids is None:
        return [b""] * len(support.counts)
    distinct = [*(row.numpy().tobytes() for row in support.masks), b""]
    return [distinct[index] for index in support.mask_ids.tolist()]


def _index_masks(masks: Sequence[bytes]) -> tuple[Tensor, ...]:
    """Return `Support.masks` and `Support.mask_ids`, or nothing if no position has a mask."""
    distinct = {mask: index for index, mask in enumerate(dict.fromkeys(filter(None, masks)))}
    if not distinct:
        return ()
    table = torch.frombuffer(bytearray().join(distinct), dtype=torch.uint8).view(len(distinct), -1).clone()
    return table, torch.tensor([distinct.get(mask, -1) for mask in masks])


def _build_full_support(num_tokens: int) -> Support:
    """Return a support that allows the whole vocabulary."""
    counts = torch.zeros(num_tokens, dtype=torch.long)
    return Support(torch.zeros(0, dtype=torch.long), counts, counts - 1)


def group_by_prompt(rollouts: Sequence[Rollout], num_samples: int) -> list[Tree]:
    """Group consecutive rollouts into one tree per prompt."""
    groups = [rollouts[start : start + num_samples] for start in range(0, len(rollouts), num_samples)]
    return list(map(_build_tree, groups))


def _build_tree(group: Sequence[Rollout]) -> Tree:
    """An environment may add different text to each prompt of a group. That text then begins the response's inserts."""
    prompts = {rollout.prompt_ids for rollout in group}
    first = min(prompts)
    last = max(prompts)
    size = next((index for index, (a, b) in enumerate(zip(first, last, strict=False)) if a != b), len(first))
    inserts = [each.inserts for each in group]
    for index, rollout in enumerate(group):
        if len(rollout.prompt_ids) > size:
            inserts[index] = ((0, rollout.prompt_ids[size:]), *rollout.inserts)
    return Tree(first[:size], [rollout.response_ids for rollout in group], inserts=inserts)


def support_of(rollouts: Sequence[Rollout]) -> Support | None:
    """Return the tokens that could be sampled at each position, or None if that was always the whole vocabulary."""
    if all(rollout.kept is None and rollout.banned is None and rollout.masks is None for rollout in rollouts):
        return None
    kept: list[tuple[int, ...]] = []
    banned: list[int] = []
    num_eos = max(
        (len(rollout.banned) // len(rollout.response_ids) for rollout in rollouts if rollout.banned), default=1
    )
    for rollout in rollouts:
        length = len(rollout.response_ids)
        kept += rollout.kept if rollout.kept is not None else [()] * length
        banned += rollout.banned if rollout.banned is not None else [-1] * (length * num_eos)
    return Support(
        torch.tensor(list(chain(*kept)), dtype=torch.long),
        torch.tensor(list(map(len, kept))),
        torch.tensor(banned) if num_eos == 1 else torch.tensor(banned).view(-1, num_eos),
        *_index_masks([mask for each in rollouts for mask in each.masks or [b""] * len(each.response_ids)]),
    )


def list_mask_ids(support: Support | None, lengths: Sequence[int]) -> list[tuple[int, ...]]:
    """Return each response's `Support.mask_ids`. Equal tokens have other probabilities under another grammar."""
    if support is None or support.mask_ids is None:
        return [()] * len(lengths)
    return [tuple(ids.tolist()) for ids in support.mask_ids.split(list(lengths))]


def select_support(support: Support | None, lengths: Sequence[int], responses: Sequence[int]) -> Support | None:
    """Return the part of ``support`` that belongs to the responses with these indices, in the same order.

    ``lengths`` are the lengths of all responses that ``support`` covers.
    """
    if support is None:
        return None
    offsets = [0, *torch.tensor(lengths).cumsum(0).tolist()]
    positions = torch.cat([torch.arange(offsets[i], offsets[i + 1]) for i in responses])
    starts = support.counts.cumsum(0) - support.counts
    counts = support.counts[positions]
    within = torch.arange(int(counts.sum())) - (counts.cumsum(0) - counts).repeat_interleave(counts)
    kept = support.kept[starts[positions].repeat_interleave(counts) + within]
    selected = Support(kept, counts, support.banned[positions])
    if support.masks is None or support.mask_ids is None:
        return selected

    # A batch takes only its own masks to the device. The -1 that is added is always the first of the unique ids.
    used, ids = torch.cat([support.mask_ids[positions], torch.tensor([-1])]).unique(return_inverse=True)
    return replace(selected, masks=support.masks[used[1:]], mask_ids=ids[:-1] - 1) if len(used) > 1 else selected

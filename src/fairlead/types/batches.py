"""The batches that models take: packed token rows, plus the fields that each kind of loss needs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Self

import torch
from torch import Tensor

from fairlead.utils import devices


@dataclass(frozen=True, slots=True, eq=False)
class Support:
    """The tokens that could be sampled at each of the N unmasked positions, in the order of ``loss_mask``.

    Log-probabilities, KL and entropy are computed over these tokens instead of the whole vocabulary.
    """

    kept: Tensor
    """[M] the allowed token IDs of all positions, concatenated."""
    counts: Tensor
    """[N] the number of IDs in ``kept`` for each position. 0 means the whole vocabulary."""
    banned: Tensor
    """[N] or [N, E] tokens that could not be sampled. -1 means none."""
    masks: Tensor | None = None
    """[K, V / 8] uint8: the distinct sets of tokens that a grammar allowed, with one bit per token."""
    mask_ids: Tensor | None = None
    """[N] the row of ``masks`` for each position. -1 means that no grammar applied."""

    def tensors(self) -> dict[str, Tensor]:
        """Return the fields that are set, in their order."""
        return {each.name: value for each in fields(self) if (value := getattr(self, each.name)) is not None}

    def to(self, device: torch.device) -> Support:
        return Support(*(devices.send(tensor, device) for tensor in self.tensors().values()))


@dataclass(frozen=True, slots=True, eq=False)
class TokenBatch:
    """Rows of token runs. Token ``i`` attends to token ``j`` if ``j <= i < subtree_end[j]``."""

    input_ids: Tensor
    """[B, T] token IDs."""
    position_ids: Tensor
    """[B, T] positions. A child run continues from its parent's last position."""
    subtree_end: Tensor
    """[B, T] the exclusive end of the token's subtree in the row. It is 0 for padding, which nothing attends to."""
    previous: Tensor
    """[B, T] the index in the row of the token that this one is predicted from, or -1."""
    loss_mask: Tensor
    """[B, T] bool mask of the tokens in the loss. It is never true where ``previous`` is -1."""
    sequence_ids: Tensor
    """[B, T] sequence indices from 0 to S - 1. Padding and runs that several sequences share have -1."""
    sequence_ends: Tensor
    """[S] index of each sequence's last token in the flattened [B * T]."""
    counts: dict[str, float]
    """The size of the batch in each unit, such as token, sequence or pair."""
    statistics: Mapping[str, Tensor] = field(default_factory=dict[str, Tensor], kw_only=True)
    """Values that `Pass.prepare` computed over all micro-batches of the step, for losses that couple them."""
    support: Support | None = field(default=None, kw_only=True)
    """The tokens that could be sampled, or None for the whole vocabulary."""
    host: TokenBatch | None = field(default=None, kw_only=True)
    """The batch before it was moved to a device. Reading from it does not synchronise with the device."""
    examples: tuple[int, ...] = field(default=(), kw_only=True)
    """For a training step of a `DatasetSource`, the indices of the examples in this batch."""

    def to(self, device: torch.device) -> Self:
        def move(value: Tensor | Support) -> Tensor | Support:
            return value.to(device) if isinstance(value, Support) else devices.send(value, device)

        tensors = {
            f.name: move(value) for f in fields(self) if isinstance(value := getattr(self, f.name), Tensor | Support)
        }
        statistics = {name: devices.send(value, device) for name, value in self.statistics.items()}
        return replace(self, **tensors, statistics=statistics, host=self.host or self)

    @property
    def num_sequences(self) -> int:
        return self.sequence_ends.shape[0]

    @property
    def num_tokens(self) -> int:
        """The number of tokens regardless of packing: padding is excluded, and each record's prompt counts once."""
        index = torch.arange(self.previous.shape[1], device=self.previous.device)
        after_shared_prefix = (self.previous >= 0) & (self.previous < index - 1) & ~self.loss_mask
        return int((self.subtree_end > 0).sum() + self.position_ids[after_shared_prefix].sum())


@dataclass(frozen=True, slots=True, eq=False)
class PreferenceBatch(TokenBatch):
    """Pairs of responses to the same prompt. A ranking contributes each of its untied pairs.

    ``counts`` also contains ``pair`` and ``chosen_token``.
    """

    chosen: Tensor
    """[P] sequence index of the chosen response."""
    rejected: Tensor
    """[P] sequence index of the rejected response."""
    margin: Tensor | None = None
    """[P] how much better the chosen response is, if the data has margins."""
    reference_logprobs: Tensor | None = None
    """[B, T] reference log-probabilities, zero outside the mask. None if no reference is used."""
    times: Tensor | None = field(default=None, kw_only=True)
    """[P, K], or [G, K] for rankings: the bootstrap count for each ensemble member. None means once each."""


@dataclass(frozen=True, slots=True, eq=False)
class RankingBatch(PreferenceBatch):
    """Rankings. The responses to one prompt are adjacent, with the best first."""

    group: Tensor = field(kw_only=True)
    """[S] the ranking that each sequence belongs to, from 0 to G - 1. ``counts`` also contains ``ranking``."""
    level: Tensor = field(kw_only=True)
    """[S] the rank of each sequence, with 0 for the best. Equal ranks are ties."""
    rating: Tensor | None = None
    """[S] the scores from the data set, if it has any."""
    attributes: Tensor | None = None
    """[S, K] the score for each attribute, NaN if missing. ``counts`` then also contains ``attribute_rating``, the
    number of scores, and ``attribute_ranking``, the number of (ranking, attribute) combinations that are not all
    ties.
    """


@dataclass(frozen=True, slots=True, eq=False)
class LabelledBatch(TokenBatch):
    """Single responses, each labelled good or bad."""

    label: Tensor
    """[S] bool: True for a good response."""
    reference_logprobs: Tensor | None = None
    """[B, T] reference log-probabilities, zero outside the mask. None if no reference is used."""
    mismatched: LabelledBatch | None = None
    """The same prompts, each paired with a response to a different prompt."""


@dataclass(frozen=True, slots=True, eq=False)
class RolloutBatch(TokenBatch):
    """Sampled responses, with values computed at the start of the round. [B, T] tensors are zero outside the mask."""

    behaviour_logprobs: Tensor
    """[B, T] log-probabilities of the policy that sampled, at the sampling temperature."""
    advantages: Tensor
    """[B, T] advantages."""
    reference_logprobs: Tensor | None = None
    """[B, T] reference log-probabilities, if the KL is part of the loss."""
    values: Tensor | None = None
    """[B, T] the value before each token, at the start of the round. None without a value model."""
    returns: Tensor | None = None
    """[B, T] the targets of the value model."""
    weights: Tensor | None = None
    """[B, T] truncated importance weights that correct for differences between the trainer and the sampler, if any."""
    sampler_logprobs: Tensor | None = None
    """[B, T] the sampler's log-probabilities, if this is the round's only step and the trainer has not measured the
    responses before it. The policy's own output then replaces ``behaviour_logprobs``, and gives the ``weights``.
    """


@dataclass(frozen=True, slots=True, eq=False)
class MixedBatch(TokenBatch):
    """Text that PPO-ptx trains on in addition to the responses. ``counts`` contains only ``mixed_token``."""


Comparison = Callable[[Tensor, slice], Tensor]


@dataclass(frozen=True, slots=True, eq=False)
class DistillationBatch(TokenBatch):
    """Sampled responses that a teacher scores."""

    run_teacher: Callable[[TokenBatch], Comparison]
    """Returns ``compare``. It is called just before the step, when running out of memory can be recovered from."""
    compare: Comparison | None = None
    """Maps the logits [R, V] at some of the unmasked positions to their divergence [R] from the teacher's."""

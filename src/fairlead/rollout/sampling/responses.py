"""The parts of sampling that all engines share: length limits, end tokens, and building a `Rollout`."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

import torch
from torch import Tensor

from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.templates import is_prefilled
from fairlead.models.roles import Models
from fairlead.ops.sampling import keyed_uniform
from fairlead.rollout.sampling.stop_strings import decode_until_stop, find_stop_length
from fairlead.types import Prompt, Rollout, Sampling

LIMIT_DRAW = 2
"""The index of the keyed random number that sets a response's length limit. Indices 0 and 1 choose its tokens."""


@dataclass(slots=True)
class SampledTokens:
    """The tokens that were sampled for one response."""

    ids: list[int] = field(default_factory=list[int])
    logprobs: list[float] = field(default_factory=list[float])
    kept: list[tuple[int, ...]] = field(default_factory=list[tuple[int, ...]])
    """With top-k or top-p, the candidates from which each token was sampled."""
    stopped: bool = False
    """Whether the last token completes a stop string."""
    values: list[float] = field(default_factory=list[float])
    masks: list[bytes] = field(default_factory=list[bytes])
    """With a grammar, the tokens that it allowed at each position. See `GrammarState.compute_mask`."""
    is_broken: bool = False
    """Whether the grammar's parser gave up, and ended the response."""
    alternatives: list[list[tuple[int, float]]] = field(default_factory=list[list[tuple[int, float]]])
    """If they were requested: the sampled token and then the most likely ones, each with its log-probability."""

    def trim(self) -> None:
        """Remove what was recorded after the last token. A row keeps sampling until the host reads its tokens."""
        for per_token in (self.logprobs, self.kept, self.values, self.masks, self.alternatives):
            del per_token[len(self.ids) :]


def add_model_end_tokens(models: Models, renderer: Renderer) -> Renderer:
    """Return a renderer that also stops at the end tokens in the model's generation config."""
    config = getattr(models.causal, "generation_config", None)
    end_ids = getattr(config, "eos_token_id", None)
    return renderer.stopping_at([end_ids] if isinstance(end_ids, int) else end_ids or ())


def is_truncated(sampling: Sampling) -> bool:
    """Return whether top-k or top-p restricts the vocabulary."""
    return sampling.top_k > 0 or sampling.top_p < 1.0


def sample_length_limits(key: int, items: Tensor, sampling: Sampling) -> Tensor:
    """Return the maximum length [R] of each response.

    It is ``max_new_tokens``, or uniformly distributed from ``shortest_limit`` to that number if the former is set.
    """
    shortest = sampling.max_new_tokens if sampling.shortest_limit is None else sampling.shortest_limit
    uniforms = keyed_uniform(key, items, torch.zeros_like(items), LIMIT_DRAW)
    return shortest + (uniforms * (sampling.max_new_tokens - shortest + 1)).long()


def split_kept(kept: Tensor, counts: Tensor) -> list[tuple[int, ...]]:
    """Split the result of `kept_tokens` into one tuple per token, with a single transfer from the device."""
    ids = kept.tolist()
    ends = [0, *counts.cumsum(0).tolist()]
    return [tuple(ids[start:end]) for start, end in pairwise(ends)]


def truncate_at_stop(renderer: Renderer, sampling: Sampling, ids: list[int], limit: int) -> SampledTokens:
    """Cut generated ids after the first end token or stop string, or at ``limit``."""
    ids = ids[:limit]
    ids = ids[: next((index + 1 for index, token in enumerate(ids) if token in renderer.ends), limit)]
    length = find_stop_length(renderer, sampling.stop, ids) if sampling.stop else None
    return SampledTokens(ids[:length], stopped=length is not None)


def build_rollout(
    renderer: Renderer, sampling: Sampling, prompt: Prompt, prompt_ids: tuple[int, ...], drawn: SampledTokens
) -> Rollout:
    length = len(drawn.ids)
    early = min(len(drawn.ids), sampling.min_new_tokens)
    # White space after a prefill separates two words, so it is part of the response.
    text = renderer.text(drawn.ids).rstrip() if is_prefilled(prompt.prompt) else renderer.decode(drawn.ids)
    return Rollout(
        prompt,
        prompt_ids,
        tuple(drawn.ids),
        tuple(drawn.logprobs),
        drawn.stopped or drawn.ids[-1] in renderer.ends,
        decode_until_stop(renderer, sampling.stop, drawn.ids) if drawn.stopped else text,
        tuple(drawn.kept) if is_truncated(sampling) else None,
        (*renderer.ends * early, *[-1] * ((length - early) * len(renderer.ends))) if early else None,
        tuple(drawn.values) or None,
        masks=tuple(drawn.masks) or None,
    )

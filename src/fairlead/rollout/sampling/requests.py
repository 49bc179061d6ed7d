"""What the engines are asked to sample."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from fairlead.rollout.sampling.controls import Controls
from fairlead.rollout.sampling.grammars import Grammar
from fairlead.rollout.sampling.responses import SampledTokens
from fairlead.types import Prompt, Sampling


@dataclass(frozen=True, slots=True)
class Job:
    """The arguments of one call of `NativeSampler.generate`."""

    prompts: Sequence[Prompt]
    sampling: Sampling
    key: tuple[int | str, ...]
    first_item: int = 0
    num_samples: int = 1
    is_settled: Callable[[Prompt, Sequence[int]], bool] | None = None
    """Returns whether the rest of a response would be of no use. The engine may then leave it unfinished."""


@dataclass(frozen=True, slots=True)
class Draws:
    """How the tokens of some requests are chosen."""

    sampling: Sampling
    key: int
    shift: int = 0
    """A request gets the random numbers of its item plus this."""
    records_candidates: bool = True
    """Whether responses get `SampledTokens.kept`, which only training needs."""


@dataclass(frozen=True, slots=True)
class Request:
    item: int
    """The number of the response, which is unique in a call."""
    prompt: tuple[int, ...]
    used: int = 0
    """For a later turn of an episode: how many of its `max_new_tokens` are already part of the prompt."""
    draws: Draws | None = None
    """If set, this replaces the sampling settings and the key of the batch."""
    is_settled: Callable[[Sequence[int]], bool] | None = None
    """Returns whether a response that has these tokens may be left unfinished."""
    random_item: int | None = None
    """If set, the request gets the random numbers of this item instead of its own."""
    limit: int | None = None
    """If set, this number of tokens replaces what the item has left of its length limit."""
    stop: tuple[str, ...] = ()
    """Stop strings in addition to those of the sampling settings."""
    cached: int | None = None
    """If set, only this many tokens at the start of the prompt are those of the item's previous turn."""
    controls: Controls | None = None
    response: SampledTokens | None = None
    """If set, the tokens are added to this object. Those that it already has must be the end of the prompt."""

    def adapt(self, sampling: Sampling) -> Sampling:
        """Return the sampling settings with this request's stop strings. A grammar decides when the response ends."""
        if self.grammar is not None:
            sampling = replace(sampling, min_new_tokens=0)
        return replace(sampling, stop=(*sampling.stop, *self.stop)) if self.stop else sampling

    @property
    def grammar(self) -> Grammar | None:
        return None if self.controls is None else self.controls.grammar

    @property
    def keyed_item(self) -> int:
        return self.item if self.random_item is None else self.random_item

"""Chooses the next token of each row of a batch. Every row has its own settings, and the host never waits."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from fairlead.ops.sampling import keep_top_k, keep_top_p, sample_tokens
from fairlead.types import Sampling
from fairlead.utils import devices


class Choice(NamedTuple):
    """How the next token of each row is chosen. Each setting has the shape [R], or is None if no row uses it."""

    ends: tuple[int, ...]
    too_short: Tensor | None
    """How many tokens a row must still sample before it may end."""
    temperature: Tensor | None
    top_k: Tensor | None
    largest_top_k: int
    """A power of two, so that few graphs serve all values."""
    top_p: Tensor | None
    uniforms: Tensor | None = None
    """[R, 2]"""

    @classmethod
    def of(cls, settings: Sequence[Sampling], ends: Sequence[int], device: torch.device) -> Choice:
        """Return the choice of each row's first token."""

        def collect(name: str, neutral: float, dtype: torch.dtype) -> Tensor | None:
            values = [getattr(sampling, name) for sampling in settings]
            return None if all(value == neutral for value in values) else as_tensor(values, dtype=dtype)

        as_tensor = partial(torch.tensor, device=device)
        widest = torch.float64 if devices.get_float64_device(device) == device else torch.float32
        largest_top_k = max(sampling.top_k for sampling in settings)
        return cls(
            ends=tuple(ends),
            too_short=collect("min_new_tokens", 0, torch.long),
            temperature=collect("temperature", 1.0, widest),
            top_k=collect("top_k", 0, torch.long),
            largest_top_k=largest_top_k and round_to_power(largest_top_k),
            top_p=collect("top_p", 1.0, widest),
        )

    def at(self, lengths: Tensor, uniforms: Tensor | None = None) -> Choice:
        """Turn the choice of the first tokens into that of the tokens which follow ``lengths`` [R] others."""
        too_short = None if self.too_short is None else self.too_short - lengths.to(self.too_short.device)
        return self._replace(too_short=too_short, uniforms=uniforms)


class Output(NamedTuple):
    """The result of a step. Without a `Choice`, it has no tokens, and the logits are the model's."""

    logits: Tensor
    """[R, V] the logits of the distribution from which the tokens were sampled."""
    hidden: Tensor | None = None
    tokens: Tensor | None = None
    logprobs: Tensor | None = None


def draw(output: Output, choice: Choice | None) -> Output:
    """Add the tokens and their log-probabilities to an output. Its logits get the temperature in place."""
    if choice is None:
        return output
    assert choice.uniforms is not None
    logits = restrict_logits(output.logits, choice)
    return Output(logits, output.hidden, *sample_tokens(logits, choice.uniforms.t()))


def restrict_logits(logits: Tensor, choice: Choice) -> Tensor:
    """Apply the minimum length and the temperature to ``logits`` [R, V] in place, and then top-k and top-p."""
    ban_early_ends(logits, choice)
    if choice.temperature is not None:
        logits.div_(choice.temperature[:, None].to(logits.dtype))
    if choice.top_k is not None:
        largest = min(choice.largest_top_k, logits.shape[1])
        logits = keep_top_k(logits, choice.top_k.clamp(max=largest), largest)
    return logits if choice.top_p is None else keep_top_p(logits, choice.top_p)


def ban_early_ends(logits: Tensor, choice: Choice) -> None:
    if choice.too_short is not None:
        is_early = choice.too_short > 0
        for end in choice.ends:  # Indexing with the whole list would copy it to the device.
            logits[:, end].masked_fill_(is_early, -torch.inf)


def round_to_power(number: int) -> int:
    """Return the smallest power of two that is at least ``number``."""
    return 1 << (number - 1).bit_length()

"""Changes the logits of a single response as its request asks: by a grammar, a bias or a penalty."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

import torch
from torch import Tensor

from fairlead.errors import TrainingError
from fairlead.ops.sampling import unpack_masks
from fairlead.rollout.sampling.grammars import Grammar, GrammarState
from fairlead.rollout.sampling.responses import SampledTokens
from fairlead.types import Sampling


@dataclass(frozen=True, slots=True)
class Controls:
    """The penalties are defined as in the OpenAI API and in vLLM."""

    grammar: Grammar | None = None
    logit_bias: Mapping[int, float] = field(default_factory=dict[int, float])
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    repetition_penalty: float = 1.0
    min_p: float = 0.0
    num_alternatives: int | None = None
    """If set, the response gets `SampledTokens.alternatives` with this many of the most likely tokens."""
    records_masks: bool = False
    """Whether the response gets `SampledTokens.masks`, which training needs."""


class Controller:
    """Applies ``controls`` to one response, which may already have tokens. The host waits for each of its tokens."""

    def __init__(self, controls: Controls, sampling: Sampling, prompt: Sequence[int], response: SampledTokens) -> None:
        self._controls = controls
        self._sampling = sampling
        self._response = response
        self._state = GrammarState(controls.grammar) if controls.grammar else None
        self._bias: Tensor | None = None
        self._counts = Counter[int]()
        self._seen = {token for token in prompt if token >= 0}  # The ids of an image are negative.
        for token in response.ids:
            self._advance(token)

    def adjust(self, logits: Tensor) -> None:
        """Change the logits [V] of the next token in place, before the temperature is applied."""
        controls = self._controls
        if controls.repetition_penalty != 1:
            seen = torch.tensor(list(self._seen), dtype=torch.long, device=logits.device)
            values = logits[seen]
            logits[seen] = values * controls.repetition_penalty ** -values.sign()

        if controls.logit_bias:
            if self._bias is None:  # It may name every token, which is too slow to convert at each step.
                self._bias = torch.zeros_like(logits)
                self._bias[list(controls.logit_bias)] = logits.new_tensor(list(controls.logit_bias.values()))
            logits += self._bias
        if self._counts and (controls.frequency_penalty or controls.presence_penalty):
            penalties = [n * controls.frequency_penalty + controls.presence_penalty for n in self._counts.values()]
            logits[list(self._counts)] -= logits.new_tensor(penalties)

        if self._state is not None:
            mask = self._state.compute_mask()
            self._response.is_broken = self._state.has_failed
            if controls.records_masks:
                self._response.masks.append(share_mask(mask))
            packed = torch.frombuffer(bytearray(mask), dtype=torch.uint8).to(logits.device)
            logits.masked_fill_(~unpack_masks(packed, len(logits)), -torch.inf)

        if controls.min_p:
            floor = logits.max() + self._sampling.temperature * math.log(controls.min_p)
            logits.masked_fill_(logits < floor, -torch.inf)

    def record(self, token: int, logits: Tensor) -> None:
        """Take the sampled token, and the logits [V] whose log-probabilities are reported."""
        self._advance(token)
        if (count := self._controls.num_alternatives) is not None:
            logprobs = logits.float().log_softmax(0)
            values, ids = logprobs.topk(min(count, len(logprobs)))
            best = [pair for pair in zip(ids.tolist(), values.tolist(), strict=True) if pair[1] > -math.inf]
            self._response.alternatives.append([(token, float(logprobs[token])), *best])

    def _advance(self, token: int) -> None:
        self._counts[token] += 1
        self._seen.add(token)
        if self._state is not None:
            self._state.advance(token)


def add_masks(response: SampledTokens, grammar: Grammar | None) -> SampledTokens:
    """Give a response of vLLM the masks of its grammar, by reading it again with the same parser.

    Raises TrainingError if the grammar forbids one of its tokens.
    """
    if grammar is None:
        return response
    state = GrammarState(grammar)
    for position, token in enumerate(response.ids):
        mask = state.compute_mask()
        if not int.from_bytes(mask[token // 8 : token // 8 + 1]) >> token % 8 & 1:
            raise TrainingError(
                f"vLLM sampled the token {token} at position {position}, which the agent's schema does not allow",
                hint="start vLLM with the policy's tokenizer, without --reasoning-parser and with "
                "--structured-outputs-config.backend guidance, or set engine=native",
            )
        response.masks.append(share_mask(mask))
        state.advance(token)
    return response


@lru_cache(1024)
def share_mask(mask: bytes) -> bytes:
    """Return the first copy of a mask. Most positions have one of a few, such as that inside a JSON string."""
    return mask

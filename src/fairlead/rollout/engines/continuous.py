"""The decoding loop. With a `SlotDecoder`, the next response takes a slot in the step in which another one leaves it.

The schedule depends only on the prompts, the sampled tokens and the number of slots, so a repeated call gives the
same bits. Keyed random numbers make the texts independent of the schedule, up to rounding.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import Tensor

from fairlead import devices
from fairlead.data.rendering.render import Renderer
from fairlead.ops.sampling import kept_tokens, sample_tokens, token_uniforms
from fairlead.rollout.engines.fixed_decoder import FixedDecoder
from fairlead.rollout.engines.logits import (
    SampledTokens,
    is_truncated,
    process_logits,
    sample_length_limits,
    split_kept,
)
from fairlead.rollout.engines.slot_decoder import Request, SlotDecoder
from fairlead.rollout.engines.stop_strings import Stops
from fairlead.types import Advance, Sampling

READ_EVERY = 8
"""On an accelerator, the host reads the tokens and looks for finished rows once per this many steps."""
FLUSH_EVERY = 16
"""Log-probabilities stay on the device for at least this many steps, because each transfer waits for it."""
COLLECT_EVERY = 4
"""Episodes return for their next turn once per this many steps, so that several share a pass over their replies."""


class Turns(Protocol):
    """Decides whether a response continues after its end token."""

    open: dict[int, Request]
    """The turns that have yet to be sampled, by item."""
    size: int
    num_ended: int
    """The number of episodes, and of those that are over."""
    capacity: int
    """The greatest possible length of a prompt with its episode."""

    def submit(self, item: int, response: SampledTokens) -> bool:
        """Take a sampled turn, and return whether another may follow."""
        ...

    def collect(self, *, block: bool) -> dict[int, Request | None]:
        """Return the next turn, or None, of each episode that is no longer waiting for a reply.

        With ``block``, wait until there is a turn or until no episode is waiting.
        """
        ...


@dataclass(slots=True)
class _Row:
    limit: int
    uniforms: Tensor
    """[max_new_tokens, 2] the random numbers that choose each token."""
    response: SampledTokens = field(default_factory=SampledTokens)


class ContinuousBatch:
    """Samples a response for each request. A request's ``item`` selects its random numbers under ``key``.

    With a ``value_head``, each response also gets the value estimate before each of its tokens. With ``turns``, the
    responses go to that object, which may add requests. Both need a `SlotDecoder`.
    """

    def __init__(
        self,
        decoder: SlotDecoder | FixedDecoder,
        renderer: Renderer,
        sampling: Sampling,
        key: int,
        value_head: Callable[[Tensor], Tensor] | None = None,
        turns: Turns | None = None,
        keeps_cache: bool = False,
    ) -> None:
        self._turns = turns
        self._keeps_cache = keeps_cache
        self._requests = dict[int, Request]()
        self._value_head = value_head
        self._values = list[Tensor]()
        self._decoder = decoder
        self._renderer = renderer
        self._sampling = sampling
        self._key = key
        self._rows: dict[int, _Row] = {}
        self._ended: dict[int, SampledTokens] = {}
        self._unflushed: list[tuple[list[SampledTokens], Tensor, tuple[Tensor, Tensor] | None]] = []

    @property
    def _slots(self) -> SlotDecoder:
        assert isinstance(self._decoder, SlotDecoder)
        return self._decoder

    def run(self, requests: Sequence[Request], advance: Advance) -> Iterator[dict[int, SampledTokens]]:
        """Yield the responses that have ended since the previous yield, by item."""
        interval = READ_EVERY if devices.is_accelerator(self._decoder.device) else 1
        for _ in self._decode(requests, interval, advance):
            if self._ended and len(self._unflushed) >= FLUSH_EVERY:
                yield self._take_ended()
        yield self._take_ended()

    def stream(self, request: Request) -> Generator[int]:
        """Yield the tokens of one response as they are sampled."""
        for tokens in self._decode([request], 1, lambda _: None):
            yield tokens[0][0]

    def _decode(self, requests: Sequence[Request], interval: int, advance: Advance) -> Iterator[list[list[int]]]:
        """Yield the tokens [steps, rows] of up to ``interval`` steps at a time, which run without the host waiting."""
        size = self._turns.size if self._turns else len(requests)
        longest = self._sampling.max_new_tokens
        stops = Stops(self._renderer, self._sampling.stop, size)
        stop_rows: dict[int, int] = {}  # The row of each item in `stops`.
        self._requests = {request.item: request for request in requests}
        waiting = deque(requests)
        draw = None
        steps_to_collect = COLLECT_EVERY
        logits = self._decoder.start(waiting)
        while True:
            items = self._decoder.items
            if draw is None:
                draw = self._prepare_draws(items)
                for item in items:
                    stop_rows.setdefault(item, len(stop_rows))
            steps = [draw(logits)]
            room = longest - max(self._requests[item].used + len(self._rows[item].response.ids) for item in items)
            for _ in range(min(interval, room) - 1):
                steps.append(draw(self._decoder.step(steps[-1], (), waiting)))
            tokens: list[list[int]] = torch.stack(steps).tolist()
            for step_tokens in tokens:
                self._record_step(dict(zip(items, step_tokens, strict=True)), stops, stop_rows, advance)
            finished = {item for item in items if item not in self._rows}
            if self._turns is not None:
                self._submit_turns(self._turns)
                is_idle = not self._rows and not waiting
                steps_to_collect -= len(tokens)
                if is_idle or steps_to_collect <= 0:
                    waiting.extendleft(reversed(self._collect_turns(self._turns, block=is_idle)))
                    steps_to_collect = COLLECT_EVERY
            yield tokens
            if not self._rows and not waiting:
                return
            logits = self._decoder.step(steps[-1], finished, waiting)
            if finished or len(logits) != len(items):
                draw = None

    def _record_step(
        self, tokens: Mapping[int, int], stops: Stops, stop_rows: Mapping[int, int], advance: Advance
    ) -> None:
        """Append each item's token to its response, unless that has ended. Progress is counted in responses."""
        longest = self._sampling.max_new_tokens
        new_tokens = {item: token for item, token in tokens.items() if item in self._rows}
        if self._sampling.stop and new_tokens:
            stops.stopped.clear()  # An episode may have continued after a stop string.
            stops.add([stop_rows[item] for item in new_tokens], list(new_tokens.values()))
        for item, token in new_tokens.items():
            final_length = self._append(item, token, is_stopped=stop_rows[item] in stops.stopped)
            if final_length:
                advance(1 - final_length / longest)
        advance(len(new_tokens) / longest)

    def _submit_turns(self, turns: Turns) -> None:
        if not self._ended:
            return
        for item, response in self._take_ended().items():
            if turns.submit(item, response) and self._keeps_cache:  # The last token has not been read yet.
                self._slots.park(item, len(self._requests[item].prompt) + len(response.ids) - 1)

    def _collect_turns(self, turns: Turns, *, block: bool) -> list[Request]:
        outcomes = turns.collect(block=block)
        for item, request in outcomes.items():
            if request is None:
                self._slots.parked.pop(item, None)
            else:
                self._requests[item] = request
        return [request for request in outcomes.values() if request is not None]

    def _append(self, item: int, token: int, *, is_stopped: bool) -> int:
        """Add a token to a response. Return the response's length if this ends it, and 0 otherwise."""
        row = self._rows[item]
        row.response.ids.append(token)
        row.response.stopped = is_stopped
        if token in self._renderer.ends or is_stopped or len(row.response.ids) == row.limit:
            self._ended[item] = self._rows.pop(item).response
            return len(row.response.ids)
        return 0

    def _take_ended(self) -> dict[int, SampledTokens]:
        self._flush()
        ended = self._ended
        self._ended = {}
        for response in ended.values():  # A row keeps sampling until the host learns that it has ended.
            for per_token in (response.logprobs, response.kept, response.values):
                del per_token[len(response.ids) :]
        return ended

    def _prepare_draws(self, items: Sequence[int]) -> Callable[[Tensor], Tensor]:
        """Return a function that samples the next token of each of these rows, until one of them ends."""
        device = self._decoder.device
        sampling = self._sampling
        keyed_device = devices.get_float64_device(device)
        if new := [item for item in items if item not in self._rows]:
            keyed = torch.tensor(new)
            used = torch.tensor([self._requests[item].used for item in new])
            limits = (sample_length_limits(self._key, keyed, sampling) - used).tolist()
            index = torch.arange(sampling.max_new_tokens, device=keyed_device) + used.to(keyed_device)[:, None]
            uniforms = token_uniforms(self._key, keyed.to(keyed_device)[:, None].expand_as(index), index)
            self._rows |= dict(zip(new, map(_Row, limits, uniforms.permute(1, 2, 0)), strict=True))
        responses = [self._rows[item].response for item in items]
        table = torch.cat([self._rows[item].uniforms for item in items])
        lengths = torch.tensor([len(response.ids) for response in responses], device=keyed_device)
        offsets = torch.arange(len(items), device=keyed_device) * sampling.max_new_tokens

        def draw(logits: Tensor) -> Tensor:
            if sampling.min_new_tokens and any(len(response.ids) < sampling.min_new_tokens for response in responses):
                is_early = (lengths < sampling.min_new_tokens).to(device)
                for end in self._renderer.ends:
                    logits[:, end].masked_fill_(is_early, -torch.inf)
            logits = process_logits(logits, sampling, (), 0)
            tokens, logprobs = sample_tokens(logits, table[offsets + lengths].t())
            self._unflushed.append((responses, logprobs, kept_tokens(logits) if is_truncated(sampling) else None))
            if self._value_head is not None:
                self._values.append(self._value_head(self._slots.hidden))
            lengths.add_(1)
            return tokens

        return draw

    def _flush(self) -> None:
        """Move the recorded log-probabilities, candidate tokens and values from the device to their responses."""
        if not self._unflushed:
            return
        responses = [response for step, _, _ in self._unflushed for response in step]
        logprobs = torch.cat([values for _, values, _ in self._unflushed]).tolist()
        for response, logprob in zip(responses, logprobs, strict=True):
            response.logprobs.append(logprob)
        if kept := [candidates for _, _, candidates in self._unflushed if candidates is not None]:
            ids, counts = (torch.cat(part) for part in zip(*kept, strict=True))
            for response, candidates in zip(responses, split_kept(ids, counts), strict=True):
                response.kept.append(candidates)
        if self._values:
            for response, value in zip(responses, torch.cat(self._values).tolist(), strict=True):
                response.values.append(value)
        self._unflushed = []
        self._values = []

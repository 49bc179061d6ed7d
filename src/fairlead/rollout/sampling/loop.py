"""The decoding loop. With a `SlotDecoder`, the next response takes a slot in the step in which another one leaves it.

The schedule depends only on the prompts, the sampled tokens and the number of slots, so a repeated call gives the
same bits. Keyed random numbers make the texts independent of the schedule, up to rounding.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Protocol

import torch
from torch import Tensor

from fairlead.data.rendering.render import Renderer
from fairlead.ops.sampling import token_uniforms
from fairlead.rollout.sampling.controls import Controller
from fairlead.rollout.sampling.draw_log import DrawLog
from fairlead.rollout.sampling.draws import Choice, Output, ban_early_ends, draw
from fairlead.rollout.sampling.model_decoder import ModelDecoder
from fairlead.rollout.sampling.requests import Draws, Request
from fairlead.rollout.sampling.responses import (
    SampledTokens,
    is_truncated,
    sample_length_limits,
)
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.rollout.sampling.stop_strings import Stops
from fairlead.types import Advance, Sampling
from fairlead.utils import devices

READ_EVERY = 8
"""On an accelerator, the host reads the tokens and looks for finished rows once per this many steps."""
FLUSH_EVERY = 16
"""Log-probabilities stay on the device for at least this many steps, because each transfer waits for it."""
COLLECT_EVERY = 4
"""Episodes return for their next turn once per this many steps, so that several share a pass over their replies."""
SETTLE_EVERY = 8
"""A request is asked once per this many tokens whether its response is settled."""


Compute = Callable[[Choice | None], Output]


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

    def collect(self, *, block: bool, is_patient: bool = True) -> dict[int, Request | None]:
        """Return the next turn, or None, of each episode that is no longer waiting for a reply.

        With ``block``, wait until there is a turn or until no episode is waiting. A patient call also waits a moment
        for the other replies, so that the batches do not depend on timing.
        """
        ...


@dataclass(slots=True)
class _Row:
    sampling: Sampling
    stops: Stops | None
    room: int
    """The number of tokens for which the row has space in the cache."""
    limit: int
    uniforms: Tensor
    """[max_new_tokens, 2] the random numbers that choose each token."""
    response: SampledTokens
    controller: Controller | None
    records_candidates: bool


class ContinuousBatch:
    """Samples a response for each request. A request's ``item`` selects its random numbers under ``key``.

    With a ``value_head``, each response also gets the value estimate before each of its tokens. With ``turns``, the
    responses go to that object, which may add requests. Both need a `SlotDecoder`.
    """

    def __init__(
        self,
        decoder: SlotDecoder | ModelDecoder,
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
        self._decoder = decoder
        self._renderer = renderer
        self._default_draws = Draws(sampling, key)
        self._rows: dict[int, _Row] = {}
        self._ended: dict[int, SampledTokens] = {}
        self._log = DrawLog()
        self._waiting = deque[Request]()
        self._interval = READ_EVERY if devices.is_accelerator(decoder.device) else 1

    @property
    def _slots(self) -> SlotDecoder:
        assert isinstance(self._decoder, SlotDecoder)
        return self._decoder

    def _get_draws(self, request: Request) -> Draws:
        return request.draws or self._default_draws

    def run(self, requests: Sequence[Request], advance: Advance) -> Iterator[dict[int, SampledTokens]]:
        """Yield the responses that have ended since the previous yield, by item."""
        for _ in self._decode(requests, self._interval, advance):
            if self._ended and len(self._log) >= FLUSH_EVERY:
                yield self._take_ended()
        yield self._take_ended()

    def stream(self, request: Request) -> Generator[int]:
        """Yield the tokens of one response as they are sampled."""
        for tokens in self._decode([request], 1, lambda _: None):
            yield tokens[0][0]

    def follow(self, requests: Sequence[Request]) -> Generator[tuple[int, list[int]]]:
        """Yield the number of steps and the items that have ended, whenever the host has read new tokens.

        The requests bring their own responses. Between two yields, the caller may `add` and `remove` requests.
        """
        for tokens in self._decode(requests, self._interval, lambda _: None):
            ended = self._take_ended() if self._ended or len(self._log) >= FLUSH_EVERY else {}
            for item in ended:
                del self._requests[item]
            yield len(tokens), list(ended)

    def add(self, request: Request) -> None:
        """Let a request take the next free slot. This needs a `SlotDecoder`."""
        self._requests[request.item] = request
        self._waiting.append(request)

    def remove(self, item: int) -> None:
        """Free the slot of an unfinished response. It can be added again after the next yield."""
        del self._rows[item], self._requests[item]

    def _decode(self, requests: Sequence[Request], interval: int, advance: Advance) -> Iterator[list[list[int]]]:
        """Yield the tokens [steps, rows] of up to ``interval`` steps at a time, which run without the host waiting."""
        self._requests = {request.item: request for request in requests}
        waiting = self._waiting = deque(requests)
        steps_to_collect = COLLECT_EVERY
        compute = partial(draw, self._decoder.start(waiting))
        items = self._decoder.items
        sample = self._prepare_draws(items)
        while True:
            steps = [sample(compute)]
            room = min(self._rows[item].room - len(self._rows[item].response.ids) for item in items)
            for _ in range(min(interval, room) - 1):
                steps.append(sample(partial(self._decoder.step, steps[-1])))
            tokens: list[list[int]] = torch.stack(steps).tolist()
            self._log.read_candidates()
            for step_tokens in tokens:
                self._record_step(dict(zip(items, step_tokens, strict=True)), advance)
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

            finished = {item for item in items if item not in self._rows}
            inputs = self._decoder.replace_rows(steps[-1], finished, waiting)
            compute = partial(self._decoder.step, inputs)
            if finished or len(inputs) != len(items):
                items = self._decoder.items
                sample = self._prepare_draws(items)

    def _record_step(self, tokens: Mapping[int, int], advance: Advance) -> None:
        """Append each item's token to its response, unless that has ended. Progress is counted in responses."""
        progress = 0.0
        for item, token in tokens.items():
            if item not in self._rows:
                continue
            longest = self._rows[item].sampling.max_new_tokens
            progress += 1 / longest
            if final_length := self._append(item, token):
                progress += 1 - final_length / longest
        advance(progress)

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
                self._slots.trim_parked(item, 0)
                continue
            self._requests[item] = request
            if request.cached is not None:
                self._slots.trim_parked(item, request.cached)
        return [request for request in outcomes.values() if request is not None]

    def _append(self, item: int, token: int) -> int:
        """Add a token to a response. Return the response's length if this ends it, and 0 otherwise."""
        row = self._rows[item]
        ids = row.response.ids
        ids.append(token)
        is_stopped = row.stops is not None and row.stops.add([0], [token])[0]
        row.response.stopped = is_stopped
        if token in self._renderer.ends or is_stopped or len(ids) == row.limit or self._is_settled(item, ids):
            self._ended[item] = self._rows.pop(item).response
            return len(ids)
        return 0

    def _is_settled(self, item: int, ids: Sequence[int]) -> bool:
        is_settled = self._requests[item].is_settled
        return is_settled is not None and len(ids) % SETTLE_EVERY == 0 and is_settled(ids)

    def _take_ended(self) -> dict[int, SampledTokens]:
        self._log.flush()
        ended = self._ended
        self._ended = {}
        for response in ended.values():
            response.trim()
        return ended

    def _prepare_draws(self, items: Sequence[int]) -> Callable[[Compute], Tensor]:
        """Return a function that runs a step, records it and returns its tokens. It serves until a row ends."""
        device = self._decoder.device
        keyed_device = devices.get_float64_device(device)
        new_items: dict[Draws, list[int]] = {}
        for item in items:
            if item not in self._rows:
                new_items.setdefault(self._get_draws(self._requests[item]), []).append(item)
        for draws, group in new_items.items():
            self._add_rows(draws, group, keyed_device)

        rows = [self._rows[item] for item in items]
        responses = [row.response for row in rows]
        first_choice = Choice.of([row.sampling for row in rows], self._renderer.ends, device)
        table = torch.cat([row.uniforms for row in rows])
        offsets = torch.tensor([0, *accumulate(len(row.uniforms) for row in rows[:-1])], device=keyed_device)
        lengths = torch.tensor([len(response.ids) for response in responses], device=keyed_device)

        is_controlled = any(row.controller for row in rows)
        recorded = [index for index, row in enumerate(rows) if row.records_candidates]
        recorded_rows = slice(None) if len(recorded) == len(rows) else torch.tensor(recorded, device=device)

        def sample(compute: Compute) -> Tensor:
            choice = first_choice.at(lengths, table[offsets + lengths])
            lengths.add_(1)
            output = _draw_with_controls(compute(None), choice, rows) if is_controlled else compute(choice)
            assert output.tokens is not None and output.logprobs is not None

            values = None if self._value_head is None or output.hidden is None else self._value_head(output.hidden)
            self._log.add(responses, output.logprobs, values)
            if recorded:
                self._log.add_candidates([responses[index] for index in recorded], output.logits[recorded_rows])
            return output.tokens

        return sample

    def _add_rows(self, draws: Draws, items: Sequence[int], device: torch.device) -> None:
        """Compute the length limits and all random numbers of rows that have just joined the batch."""
        sampling = draws.sampling
        requests = [self._requests[item] for item in items]
        keyed = torch.tensor([request.keyed_item for request in requests]) + draws.shift
        used = torch.tensor([request.used for request in requests])
        limits: list[int] = (sample_length_limits(draws.key, keyed, sampling) - used).tolist()

        index = torch.arange(sampling.max_new_tokens, device=device) + used.to(device)[:, None]
        uniforms = token_uniforms(draws.key, keyed.to(device)[:, None].expand_as(index), index)
        for request, limit, own_uniforms in zip(requests, limits, uniforms.permute(1, 2, 0), strict=True):
            adapted = request.adapt(sampling)
            response = request.response or SampledTokens()
            stops = Stops(self._renderer, adapted.stop, 1) if adapted.stop else None
            if stops is not None:
                stops.resume(0, response.ids)

            controller = request.controls and Controller(request.controls, sampling, request.prompt, response)
            records = draws.records_candidates and is_truncated(sampling)
            room = request.limit or sampling.max_new_tokens - request.used
            row = _Row(adapted, stops, room, request.limit or limit, own_uniforms, response, controller, records)
            self._rows[request.item] = row


def _draw_with_controls(output: Output, choice: Choice, rows: Sequence[_Row]) -> Output:
    """Draw after the step, because the host changes the logits of some rows, and needs their tokens at once."""
    controlled = [(index, row.controller, row.sampling) for index, row in enumerate(rows) if row.controller]
    ban_early_ends(output.logits, choice)
    for index, controller, _ in controlled:
        controller.adjust(output.logits[index])

    drawn = draw(output, choice)
    assert drawn.tokens is not None
    tokens: list[int] = drawn.tokens.tolist()
    for index, controller, sampling in controlled:
        reported = output if sampling.top_k == 1 else drawn  # A greedy token would always get 0.
        controller.record(tokens[index], reported.logits[index])
    return drawn

"""One running episode of an agent: its calls, its limits and its result. Only the sampling thread uses it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count

from fairlead.data.rendering.render import Renderer
from fairlead.errors import DataError
from fairlead.ops.sampling import stream_key
from fairlead.rollout.agents import conversations
from fairlead.rollout.agents.conversations import Call
from fairlead.rollout.episodes.turn_format import TurnFormat
from fairlead.rollout.episodes.turns import Task, join_turns
from fairlead.rollout.protocol.fields import RequestError
from fairlead.rollout.protocol.prompt_length import refuse_huge_prompt
from fairlead.rollout.protocol.replies import Choice, read_choice
from fairlead.rollout.protocol.requests import ChatRequest
from fairlead.rollout.protocol.structure import build_grammar
from fairlead.rollout.sampling.controls import Controls
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.responses import SampledTokens, build_rollout
from fairlead.types import Episode, Message, Rollout, Sampling, Tools

RANDOM_ITEMS = 2**48
"""A branch gets the random numbers of one of this many items, so two branches practically never share theirs."""


@dataclass(frozen=True, slots=True)
class SessionSettings:
    """The objects that all sessions of a batch share."""

    renderer: Renderer
    sampling: Sampling
    max_turns: int | None
    open_format: Callable[[Tools], TurnFormat]
    new_items: Iterator[int]
    """Numbers for the engine's items."""


@dataclass(slots=True)
class _Waiting:
    """A request whose agent waits for its choices."""

    reply: Future[list[Choice]]
    calls: list[Call] = field(default_factory=list[Call])
    choices: dict[Call, Choice] = field(default_factory=dict[Call, Choice])


class Session:
    def __init__(self, task: Task, settings: SessionSettings) -> None:
        self.task = task
        self._settings = settings
        self.ending = ""
        """It is set as soon as a limit is reached. The agent may go on to compute its score."""
        self.score: float | None = None
        self.metrics: dict[str, float] = {}
        self.error = ""
        self.is_over = False

        self._answered: list[Call] = []
        self._sampling: dict[int, tuple[Call, int, _Waiting]] = {}
        """The calls that the engine has, with their length limits, by item."""
        self.idle_items: dict[int, tuple[int, ...]] = {}
        """The items that the episode has used, each with the tokens that the engine may still have for it."""
        self._num_tokens = 0
        self._main_call: Call | None = None
        self._repeats = Counter[tuple[int, ...]]()
        self._is_malformed = False
        self._num_malformed = 0
        self._filler: Rollout | None = None

    @property
    def is_waiting(self) -> bool:
        return bool(self._sampling)

    @property
    def has_turns(self) -> bool:
        return bool(self._answered)

    def accept(self, request: ChatRequest, reply: Future[list[Choice]]) -> list[Request]:
        """Return what the engine must sample for a request. If that is nothing, ``reply`` has the reason."""
        try:
            call, limit = self._admit(request)
        except RequestError as error:
            self.ending = self.ending or error.code or ""
            reply.set_exception(error)
            return []

        waiting = _Waiting(reply, [replace(call) for _ in range(request.num_choices)])
        return [self._build_request(each, limit, waiting) for each in waiting.calls]

    def _admit(self, request: ChatRequest) -> tuple[Call, int]:
        """Return the call and its length limit. Raises RequestError if it is invalid or exceeds a limit."""
        settings = self._settings
        if self.is_over or self.ending:
            raise RequestError(f"the episode has ended ({self.ending or 'answered'})", self.ending or None)
        num_calls = len(self._answered) + len(self._sampling) + request.num_choices
        if settings.max_turns is not None and num_calls > settings.max_turns:
            raise RequestError(f"the episode has reached max_turns={settings.max_turns}", "max_turns")

        format = settings.open_format(request.tools)
        max_length = settings.renderer.max_length
        with suppress(DataError):  # The template may accept the messages as the continuation of an earlier call.
            refuse_huge_prompt(request, settings.renderer, max_length, "data.max_length", "max_length")
        try:
            call = conversations.encode_request(request, self._answered, settings.renderer, format)
        except DataError as error:
            raise RequestError(error.message) from error
        if not call.prompt_ids:
            raise RequestError("the messages have no tokens")
        if request.structure is not None:
            grammar = build_grammar(request.structure, format, settings.renderer.prompt_text(call.root.request.prompt))
            call.controls = Controls(grammar, records_masks=True)

        num_added = len(call.prompt_ids) - len(call.parent.ids) if call.parent else 0
        left_in_episode = self.task.limit - self._num_tokens - num_added
        if left_in_episode < 1:
            raise RequestError(f"the episode has reached max_new_tokens={self.task.limit}", "max_new_tokens")
        if len(call.prompt_ids) >= max_length:
            problem = f"the request has {len(call.prompt_ids)} tokens, and data.max_length is {max_length}"
            raise RequestError(problem, "max_length")

        self._num_tokens += num_added
        return call, min(left_in_episode, max_length - len(call.prompt_ids), request.max_tokens or max_length)

    def _build_request(self, call: Call, limit: int, waiting: _Waiting) -> Request:
        """The first row gets the random numbers of a built-in episode. Every other call gets numbers of its own."""
        if call.parent is self._main_call:
            self._main_call = call
            random_item = self.task.item
            used = len(call.prompt_ids) - len(call.root.prompt_ids)
        else:
            self._repeats[call.prompt_ids] += 1
            random_item = stream_key(self.task.item, str(call.prompt_ids), self._repeats[call.prompt_ids])
            random_item %= RANDOM_ITEMS
            used = 0

        shared = {item: conversations.count_common(ids, call.prompt_ids[:-1]) for item, ids in self.idle_items.items()}
        item = max(shared, key=shared.__getitem__) if shared else next(self._settings.new_items)
        self.idle_items.pop(item, None)
        self._sampling[item] = call, limit, waiting
        request = Request(item, call.prompt_ids, used, random_item=random_item, limit=limit, stop=call.request.stop)
        return replace(request, cached=shared.get(item, 0), controls=call.controls)

    def deliver(self, request: Request, response: SampledTokens) -> None:
        """Take a sampled turn, and reply to the agent once its request has all its choices."""
        settings = self._settings
        prompt = self.task.prompt
        if request.item not in self._sampling:
            self._filler = build_rollout(settings.renderer, settings.sampling, prompt, request.prompt, response)
            return

        call, limit, waiting = self._sampling.pop(request.item)
        if self.is_over:  # The agent has not waited for this turn, so it had no effect on the score.
            return
        call.turn = build_rollout(settings.renderer, request.adapt(settings.sampling), prompt, request.prompt, response)
        first = conversations.count_tool_calls(self._answered)["calls"] + 1
        call_ids = (f"call{number:05d}" for number in count(first))
        format = settings.open_format(call.request.tools)
        choice = read_choice(call.request, call.root.request.prompt, call.turn, response, format, call_ids)
        call.reply = choice.message
        call.can_continue = choice.is_whole
        self._is_malformed = choice.is_malformed
        self._num_malformed += choice.is_malformed
        self._answered.append(call)
        self.idle_items[request.item] = call.ids
        self._num_tokens += len(response.ids)

        if not call.turn.finished and limit != call.request.max_tokens:
            is_full = len(call.ids) >= settings.renderer.max_length and self._num_tokens < self.task.limit
            self.ending = self.ending or ("max_length" if is_full else "max_new_tokens")
        waiting.choices[call] = choice
        if len(waiting.choices) == len(waiting.calls):
            waiting.reply.set_result([waiting.choices[each] for each in waiting.calls])

    def end(self, failure: str = "") -> None:
        """Refuse the requests that are still open. A limit that was reached before a ``failure`` is its cause."""
        self.is_over = True
        self.ending = self.ending or failure or ("malformed_call" if self._is_malformed else "answered")
        for _, _, waiting in self._sampling.values():
            if not waiting.reply.done():
                waiting.reply.set_exception(RequestError(f"the episode has ended ({self.ending})", self.ending))

    def request_filler(self) -> Request:
        """Return a request for one token, which stands for an episode without any turn.

        A group must have all its responses. The token is a true sample that had no effect on the score, so it adds
        no bias.
        """
        prompt = (self._settings.renderer.eos,)
        return Request(next(self._settings.new_items), prompt, random_item=self.task.item, limit=1, cached=0)

    def build_rollout(self) -> Rollout:
        """Join the turns. The rollout's prompt is the first request, with the row's columns."""
        outcome = Episode((), self.ending, {}, score=self.score, metrics=self.metrics, error=self.error)
        if not self._answered:
            assert self._filler is not None
            empty_turn = Message(role="assistant", content="", counts=False)  # Rewards expect a last turn.
            episode = replace(outcome, messages=(empty_turn,))
            return replace(self._filler, text="", unstripped="", finished=True, episode=episode)

        by_time = conversations.sort_by_time(self._answered)
        transcript = tuple(conversations.write_transcript(by_time))
        counts = {**conversations.count_tool_calls(by_time), "malformed": self._num_malformed}
        episode = replace(outcome, messages=transcript, counts=counts)

        calls = conversations.sort_by_row(self._answered)
        prompt_ids, inserts = conversations.lay_out(calls)
        turns = [call.turn for call in calls if call.turn is not None]
        first = by_time[0].request
        return replace(
            join_turns(turns, self._settings.renderer, inserts, episode),
            prompt=replace(self.task.prompt, prompt=first.messages, tools=first.tools),
            prompt_ids=prompt_ids,
        )

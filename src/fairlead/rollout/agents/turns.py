"""Runs the agents of one batch, and passes their calls to the engine as turns."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from queue import Empty, SimpleQueue
from typing import Any

from fairlead.data.rendering.render import Renderer
from fairlead.errors import TrainingError, describe_error
from fairlead.rollout.agents.agent import Agent, build_failure_error
from fairlead.rollout.agents.session import Session, SessionSettings
from fairlead.rollout.episodes.metrics import has_failed
from fairlead.rollout.episodes.turn_format import TurnFormat
from fairlead.rollout.episodes.turns import Patience, Task
from fairlead.rollout.protocol.fields import RequestError
from fairlead.rollout.protocol.replies import Choice
from fairlead.rollout.protocol.requests import ChatRequest
from fairlead.rollout.rewards.validate import require_finite
from fairlead.rollout.rows import build_episode_fields
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.responses import SampledTokens
from fairlead.types import Rollout, Sampling, Tools
from fairlead.utils.credentials import mask_urls

POLL_SECONDS = 0.1
"""While nothing happens, the time limits are checked this often."""
START_SECONDS = 0.1
"""Sampling waits up to this long per agent for their first requests. Creating a client takes a few hundredths of a
second, and prompts that arrive together share one pass.
"""
MAX_ERROR_LENGTH = 300
MIN_EPISODES = 8
"""An agent that has never worked is given up once a batch of at least this size has failed entirely."""


@dataclass(slots=True)
class _Running:
    """The key and the clock of an agent that has not returned."""

    key: str
    seconds_left: float
    resumed_at: float
    """When it last stopped waiting for the policy."""
    abandoned: Future[None] = field(default_factory=Future[None])


class AgentTurns:
    """Implements `continuous.Turns`. Other threads only put events into a queue, which `collect` handles."""

    def __init__(
        self,
        agent: Agent,
        tasks: Sequence[Task],
        renderer: Renderer,
        open_format: Callable[[Tools], TurnFormat],
        sampling: Sampling,
        max_turns: int | None,
    ) -> None:
        self._agent = agent
        self._endpoint = agent.open_endpoint()
        self._sampling = sampling
        settings = SessionSettings(renderer, sampling, max_turns, open_format, count())
        self._sessions = [Session(task, settings) for task in tasks]

        self.open: dict[int, Request] = {}
        self.size = len(tasks)
        self.num_ended = 0
        self.capacity = renderer.max_length

        self._unstarted = deque(self._sessions)
        self._running: dict[Session, _Running] = {}
        self._owners: dict[int, Session] = {}
        self._outcomes: dict[int, Request | None] = {}
        self._events: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._patience = Patience()

    def submit(self, item: int, response: SampledTokens) -> bool:
        session = self._owners.pop(item)
        session.deliver(self.open.pop(item), response)
        if session in self._running:
            self._running[session].resumed_at = time.monotonic()
        return not session.is_over

    def collect(self, *, block: bool, is_patient: bool = True) -> dict[int, Request | None]:
        if is_patient and len(self._unstarted) == self.size:
            self._handle_events(START_SECONDS * min(self.size, self._agent.concurrency))
        with self._patience.spend() as patience:
            self._handle_events(patience if is_patient else 0.0)
        while block and self._running and not self.open:
            self._handle_events(POLL_SECONDS, until_open=True)

        outcomes, self._outcomes = self._outcomes, {}
        return outcomes

    def _handle_events(self, seconds: float, *, until_open: bool = False) -> None:
        """Handle what has happened, and wait up to ``seconds`` for the agents that are computing."""
        deadline = time.monotonic() + seconds
        with suppress(Empty):
            while True:
                self._start_agents()
                is_computing = not all(session.is_waiting for session in self._running)
                should_wait = is_computing and not (until_open and self.open)
                self._events.get(timeout=max(0.0, deadline - time.monotonic()) if should_wait else 0.0)()

        self._endpoint.check_running()
        now = time.monotonic()
        for session, running in list(self._running.items()):
            if not session.is_waiting and now - running.resumed_at > running.seconds_left:
                self._end(session, "timeout")
        self._start_agents()

    def _start_agents(self) -> None:
        while self._unstarted and len(self._running) < self._agent.concurrency:
            session = self._unstarted.popleft()
            key = self._endpoint.issue_key(partial(self._receive, session))
            running = self._running[session] = _Running(key, self._agent.timeout, time.monotonic())

            task = session.task
            result = self._agent.start(task.prompt.columns, self._endpoint.url, key, task.seed, running.abandoned)
            result.add_done_callback(partial(self._receive_result, session))

    def _receive(self, session: Session, request: ChatRequest) -> Future[list[Choice]]:
        """This runs on the endpoint's thread."""
        reply = Future[list[Choice]]()
        self._events.put(partial(self._handle_request, session, request, reply, time.monotonic()))
        return reply

    def _receive_result(self, session: Session, result: Future[Any]) -> None:
        """This runs on the agent's thread."""
        self._events.put(partial(self._handle_result, session, result))

    def _handle_request(
        self, session: Session, request: ChatRequest, reply: Future[list[Choice]], arrived_at: float
    ) -> None:
        if (running := self._running.get(session)) is not None and not session.is_waiting:
            running.seconds_left -= max(0.0, arrived_at - running.resumed_at)
            running.resumed_at = arrived_at
        self._agent.report_replaced_options(request, self._sampling)
        try:
            for each in session.accept(request, reply):
                self._open(session, each)
        except BaseException:
            reply.set_exception(RequestError("the run has ended"))
            raise

    def _open(self, session: Session, request: Request) -> None:
        self._owners[request.item] = session
        self.open[request.item] = self._outcomes[request.item] = request

    def _handle_result(self, session: Session, result: Future[Any]) -> None:
        if session.is_over:
            return
        if (error := result.exception()) is not None:
            if not session.ending:  # Otherwise the error is the refusal of a call beyond a limit.
                self._agent.report_crash(error, session.task.prompt.place)
            session.error = mask_urls(describe_error(error))[:MAX_ERROR_LENGTH]
            return self._end(session, "agent_error")

        session.score, session.metrics = _read_result(result.result(), self._agent.name, session.task.prompt.place)
        self._end(session)

    def _end(self, session: Session, failure: str = "") -> None:
        running = self._running.pop(session)
        self._endpoint.revoke_key(running.key)
        session.end(failure)
        running.abandoned.set_result(None)

        self.num_ended += 1
        self._outcomes |= dict.fromkeys(session.idle_items)
        if not session.has_turns:
            self._open(session, session.request_filler())

    def close(self) -> None:
        """End the episodes that an error or an interruption has left running."""
        self._unstarted.clear()
        for session in list(self._running):
            self._end(session, "agent_error")
        with suppress(Empty):
            while True:  # Requests that are still in the queue get their refusal.
                self._events.get_nowait()()

    def finish(self) -> list[Rollout]:
        """Return the episodes. Raises TrainingError if the agent does not work at all."""
        rollouts = [session.build_rollout() for session in self._sessions]
        episodes = [build_episode_fields(rollout)["episode"] for rollout in rollouts]
        self._agent.has_worked |= not all(map(has_failed, episodes))
        if not self._agent.has_worked and len(episodes) >= MIN_EPISODES:
            raise build_failure_error(episodes)
        return rollouts


def _read_result(result: Any, name: str, place: str) -> tuple[float | None, dict[str, float]]:
    """Return the score and the metrics of an agent that has returned a number, a dictionary of numbers, or None."""
    numbers: dict[str, float] = {}
    for key, value in result.items() if isinstance(result, Mapping) else [("score", result)]:
        try:
            numbers |= {} if value is None else {str(key): require_finite(value, name, "")}
        except TrainingError:
            returned = f"{key}={value!r:.80}" if isinstance(result, Mapping) else f"{value!r:.80}"
            raise TrainingError(
                f"the agent {name} returned {returned} for {place or 'a row'}, which is not a finite number",
                hint='return the episode\'s score, a dictionary such as {"score": 1, "called": True}, or None if other '
                "rewards score it",
            ) from None
    return numbers.pop("score", None), numbers

"""Alternates between the policy's turns and the replies of tools or of an environment."""

from __future__ import annotations

import time
import weakref
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass, field, replace

from fairlead.data.rendering.drafts import to_turns
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.tool_calls import ToolCall
from fairlead.errors import DataError
from fairlead.rollout.episodes.toolbox import Result, Toolbox, Worker
from fairlead.rollout.episodes.turn_format import TurnFormat, build_tool_message
from fairlead.rollout.episodes.turns import Patience, Task, join_turns
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.responses import SampledTokens, build_rollout
from fairlead.types import Episode, Message, Prompt, Rollout, Sampling

MAX_CHARACTERS_PER_TOKEN = 64
"""A reply that would not fit even at this rate is not tokenised."""


@dataclass(slots=True)
class _State:
    """An episode so far. ``request`` is that of its latest turn, and ``limit`` is its number of tokens."""

    prompt: Prompt
    worker: Worker
    request: Request
    limit: int
    turns: list[Rollout] = field(default_factory=list[Rollout])
    inserts: list[tuple[int, tuple[int, ...]]] = field(default_factory=list[tuple[int, tuple[int, ...]]])
    messages: list[Message] = field(default_factory=list[Message])
    calls: list[ToolCall] = field(default_factory=list[ToolCall])
    """The calls of the latest turn."""
    counts: Counter[str] = field(default_factory=Counter[str])
    ending: str = ""


class ToolTurns:
    """Implements `EpisodeTurns` for the episodes of one batch. It resets their environments."""

    def __init__(
        self,
        toolbox: Toolbox,
        tasks: Sequence[Task],
        renderer: Renderer,
        format: TurnFormat,
        sampling: Sampling,
        max_turns: int | None,
    ) -> None:
        self._toolbox = toolbox
        self._renderer = renderer
        self._format = format
        self._sampling = sampling
        self._max_turns = max_turns
        self._states = {task.item: self._start(task) for task in tasks}

        self.open = {item: state.request for item, state in self._states.items()}
        self.size = len(tasks)
        self.num_ended = 0
        self.capacity = max(len(each.prompt) - each.used for each in self.open.values()) + sampling.max_new_tokens
        self._running: dict[int, Future[list[Result]]] = {}
        self._patience = Patience()

    def _start(self, task: Task) -> _State:
        prompt = task.prompt
        worker = self._toolbox.acquire(prompt)
        renderer = self._renderer
        observation = self._toolbox.reset(worker, prompt, task.seed)
        prompt = replace(_append_text(prompt, observation), tools=self._toolbox.schemas[worker.name] or prompt.tools)
        ids = renderer.prompt_ids([prompt])[0]
        if not 0 < len(ids) < renderer.max_length:
            raise DataError(
                f"{prompt.place or 'a prompt'} has {len(ids):,} tokens with its tools and the text from reset, and "
                f"data.max_length is {renderer.max_length}",
                hint="raise data.max_length" if ids else "give a prompt in the data, or return one from reset",
            )
        used = max(0, len(ids) + task.limit - renderer.max_length)
        return _State(prompt, worker, Request(task.item, ids, used), task.limit)

    def close(self) -> None:
        """A running call cannot be stopped."""

    def finish(self) -> list[Rollout]:
        return list(map(self._finish, self._states.values()))

    def _finish(self, state: _State) -> Rollout:
        """Join an episode's turns. Its environment is not reused while the rollout exists, so a reward can read it."""
        worker = state.worker
        get_reward = worker.get_reward if hasattr(worker.environment, "get_reward") and not worker.is_stuck else None
        episode = Episode(tuple(state.messages), state.ending, dict(state.counts), worker.environment, get_reward)
        if worker.environment is None:
            self._toolbox.release(worker)
        else:
            weakref.finalize(episode, self._toolbox.release, worker)
        return join_turns(state.turns, self._renderer, tuple(state.inserts), episode)

    def submit(self, item: int, response: SampledTokens) -> bool:
        state = self._states[item]
        toolbox = self._toolbox
        turn = build_rollout(self._renderer, self._sampling, state.prompt, self.open.pop(item).prompt, response)
        message, calls = self._format.read_turn(state.prompt, response.ids, turn.finished)
        state.turns.append(turn)
        is_final = response.stopped and not calls and not callable(state.worker.environment)
        state.messages.append(Message(role="assistant", content=turn.text) if is_final else message)
        if not turn.finished:
            return self._end(state, "max_new_tokens")
        if is_final:
            return self._end(state, "answered")
        if calls is None:
            return self._end(state, "malformed_call")
        if not calls and not callable(state.worker.environment):
            return self._end(state, "answered")
        if calls and len(state.turns) == self._max_turns:
            return self._end(state, "max_turns")
        state.calls = calls
        state.counts["calls"] += len(calls)
        worker = state.worker
        self._running[item] = (
            toolbox.start_calls(worker, calls) if calls else toolbox.start_reply(worker, message["content"])
        )
        return True

    def collect(self, *, block: bool, is_patient: bool = True) -> dict[int, Request | None]:
        with self._patience.spend() as patience:
            wait(self._running.values(), patience if is_patient else 0.0)
        outcomes: dict[int, Request | None] = {}
        while True:
            for item, future in list(self._running.items()):
                state = self._states[item]
                if future.done() or time.monotonic() > state.worker.deadline:
                    del self._running[item]
                    state.worker.is_stuck |= not future.done()
                    if not state.worker.is_stuck and self._continue(state, future.result()):
                        self.open[item] = state.request
                    elif state.worker.is_stuck:
                        state.counts["failures"] += bool(state.calls)
                        self._end(state, "timeout")
                    outcomes[item] = self.open.get(item)
            if not block or not self._running or any(outcomes.values()):
                return outcomes
            deadline = min(self._states[item].worker.deadline for item in self._running)
            wait(self._running.values(), min(max(deadline - time.monotonic(), 0.0), 1.0), FIRST_COMPLETED)

    def _continue(self, state: _State, results: Sequence[Result]) -> bool:
        """Append the replies to an episode, and return whether the policy has another turn."""
        if state.calls:
            state.counts["failures"] += sum(result.has_failed for result in results)
            replies = [build_tool_message(call, result.text) for call, result in zip(state.calls, results, strict=True)]
        elif not results or results[0].has_failed:
            return self._end(state, "environment_error" if results else "answered")
        elif len(state.turns) == self._max_turns:
            return self._end(state, "max_turns")
        else:
            replies = [Message(role="user", content=results[0].text)]
        request = state.request
        sampled = state.turns[-1].response_ids
        room = state.limit - request.used - len(sampled)
        if sum(len(result.text) for result in results) > MAX_CHARACTERS_PER_TOKEN * room:
            return self._end(state, "max_new_tokens")
        try:
            ids = self._format.write_replies(state.prompt, state.calls, replies)
        except DataError:
            if not state.calls:
                raise
            return self._end(state, "malformed_call")  # Some templates allow only one call per turn.
        if sampled[-1] not in self._renderer.ends:  # The turn ended at a stop string.
            ids = (self._renderer.eos, *ids)
        if len(ids) >= room:
            return self._end(state, "max_new_tokens")
        state.messages += replies
        state.inserts.append((sum(len(turn.response_ids) for turn in state.turns), ids))
        state.request = Request(request.item, request.prompt + sampled + ids, request.used + len(sampled) + len(ids))
        return True

    def _end(self, state: _State, ending: str) -> bool:
        state.ending = ending
        if ending == "malformed_call":
            state.counts["malformed"] += 1
        self.num_ended += 1
        return False


def _append_text(prompt: Prompt, text: str) -> Prompt:
    if not text or isinstance(prompt.prompt, str):
        return replace(prompt, prompt=f"{prompt.prompt}{text}") if text else prompt
    *earlier, last = to_turns(prompt.prompt)
    return replace(prompt, prompt=(*earlier, last | {"content": last["content"] + text}))

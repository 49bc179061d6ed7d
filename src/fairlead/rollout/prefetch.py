"""Sends finished responses to remote rewards while the others are still being sampled.

The rewards keep the replies, so the scoring of the round only has to request the rest.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from queue import SimpleQueue

from fairlead.errors import FairleadError
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.rewards.functions import TextReward
from fairlead.rollout.rewards.http import HttpScorer
from fairlead.rollout.rewards.judge import JudgeReward
from fairlead.rollout.rewards.load import WeightedReward
from fairlead.types import Reward, Rollout, Sampler

MIN_REQUEST = 8
"""A scoring server receives at least this many responses at a time."""

Request = Callable[[], object]
Receiver = Callable[[list[Rollout]], None]


@contextmanager
def prefetch_scores(sampler: Sampler, reward: Reward, num_samples: int = 1) -> Iterator[None]:
    """Pass the responses that ``sampler`` finishes inside the context to the judges and servers in ``reward``.

    Each of them stops at its first error, which the scoring of the round then reports.
    """
    with ExitStack() as stack:
        receivers: list[Receiver] = []
        if isinstance(sampler, NativeSampler):
            for part in reward.rewards if isinstance(reward, WeightedReward) else [reward]:
                if isinstance(part, JudgeReward):
                    # Requests that are still waiting are dropped, because scoring sends them concurrently.
                    receivers.append(partial(_ask_judge, part, stack.enter_context(_run_in_thread(drains=False))))
                elif isinstance(part, TextReward) and isinstance(part.scorer, HttpScorer):
                    # All requests are sent, so that the server's batches do not depend on timing.
                    submit = stack.enter_context(_run_in_thread(drains=True))
                    receivers.append(_GroupSender(part, part.scorer, num_samples, submit))
            if receivers:
                sampler.on_finished = partial(_notify_all, receivers)
                stack.callback(setattr, sampler, "on_finished", None)
        yield


def _notify_all(receivers: list[Receiver], rollouts: list[Rollout]) -> None:
    for receive in receivers:
        receive(rollouts)


def _ask_judge(judge: JudgeReward, submit: Callable[[Request], None], rollouts: list[Rollout]) -> None:
    submit(judge.prepare_prefetch(rollouts))


class _GroupSender:
    """Sends all responses to a prompt together, since a server may compare them with one another."""

    def __init__(
        self, reward: TextReward, scorer: HttpScorer, num_samples: int, submit: Callable[[Request], None]
    ) -> None:
        self._reward = reward
        self._scorer = scorer
        self._num_samples = num_samples
        self._submit = submit
        self._groups: dict[int, list[Rollout]] = {}
        self._complete: list[Rollout] = []

    def __call__(self, rollouts: list[Rollout]) -> None:
        for rollout in rollouts:
            group = self._groups.setdefault(id(rollout.prompt), [])
            group.append(rollout)
            if len(group) == self._num_samples:
                self._complete += self._groups.pop(id(rollout.prompt))
        if len(self._complete) >= MIN_REQUEST:
            self._submit(partial(self._scorer.prefetch, self._reward.build_inputs(self._complete)))
            self._complete = []


@contextmanager
def _run_in_thread(*, drains: bool) -> Iterator[Callable[[Request], None]]:
    """Yield a function that queues a request. With ``drains``, the context waits for the whole queue."""
    requests: SimpleQueue[Request | None] = SimpleQueue()
    is_cancelled = threading.Event()

    def work() -> None:
        with suppress(FairleadError):
            while (request := requests.get()) and not is_cancelled.is_set():
                request()

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    try:
        yield requests.put
        if drains:
            requests.put(None)
            thread.join()
    finally:
        is_cancelled.set()
        requests.put(None)
    thread.join()  # After an exception such as Ctrl-C, the run does not wait for the server.

"""Samples from the policy on vLLM servers, optionally while the trainer is busy with the previous round."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from itertools import islice
from pathlib import Path
from string import Template
from typing import Any

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, TrainingError
from fairlead.models.roles import Models
from fairlead.rollout.sampling.controls import add_masks
from fairlead.rollout.sampling.loop import Turns
from fairlead.rollout.sampling.requests import Job, Request
from fairlead.rollout.sampling.responses import (
    SampledTokens,
    add_model_end_tokens,
    build_rollout,
    is_truncated,
    truncate_at_stop,
)
from fairlead.rollout.vllm.ahead import Gate, Key, RoundsAhead
from fairlead.rollout.vllm.client import CONCURRENCY, Choice, Server, Unavailable
from fairlead.rollout.vllm.local import build_turn_parameters, list_parameters
from fairlead.rollout.vllm.snapshots import Snapshot, fingerprint_weights, is_plain_lora, take_snapshot
from fairlead.types import Prompt, Ranks, Rollout, Sampling
from fairlead.utils import messages
from fairlead.utils.threads import start_thread

PROBE_TOKENS = 64
PROBE_CHOICES = 32
"""The servers are checked on the beginning of the longest of this many prompts."""
RETRY_PAUSE = 2.0
"""Seconds between attempts while no server works."""
REST_FACTOR = 10
"""While others work, a failed server is left alone for this many times as long as its failure took."""
POLL_SECONDS = 0.005
"""While turns are being sampled, episodes are asked this often whether they have new ones."""
MINUS_INFINITY = -9999.0
"""The value that the API returns for a token that could not be sampled."""


class ServerSampler:
    """Divides the responses among the servers at ``urls``, which load the weights from ``folder``.

    A URL may contain environment variables, whose values may be several URLs with commas between them.
    """

    def __init__(
        self,
        models: Models,
        renderer: Renderer,
        urls: Sequence[str],
        folder: Path,
        *,
        timeout: float,
        rows: int = 64,
        ranks: Ranks | None = None,
    ) -> None:
        self._models = models
        self.renderer = add_model_end_tokens(models, renderer)
        self.rows = rows
        """How many episodes of an evaluation may have an environment at the same time."""
        self._ranks = ranks or Ranks()
        self._servers = [Server(url, timeout) for url in _expand_urls(urls)]
        self._folder = folder
        self._timeout = timeout

        self._uses_adapters: bool | None = None
        self._resting_until: dict[Server, float] = {}
        self._snapshot: Snapshot | None = None
        self._needs_logprobs = True
        self._ahead = RoundsAhead[Choice]()
        self._gate = Gate()

    def publish(self, prompts: Sequence[Prompt], *, needs_logprobs: bool = True) -> None:
        """Write the present weights for the servers. Several ranks must call this together before they sample.

        The servers are checked on one of ``prompts``. Without ``needs_logprobs``, the responses that follow may have
        log-probabilities from before the temperature, top-k and top-p, as a server returns them by default.
        """
        self._needs_logprobs = needs_logprobs
        fingerprint = fingerprint_weights(self._models, self._ranks)
        if self._snapshot is not None and self._snapshot.name.endswith(fingerprint):
            return

        try:
            with self._ranks.announce_busy():
                self._ahead.wait()
                self._gate.close()
            self._ranks.gather(None)  # No rank's requests may be in flight when the servers get other weights.
            self._replace_snapshot(prompts)
        finally:
            self._gate.open()

    def _replace_snapshot(self, prompts: Sequence[Prompt]) -> None:
        if self._uses_adapters is None:
            with self._ranks.independently():
                self._uses_adapters = bool(self._ranks.broadcast(self._choose_adapters))

        eos = self.renderer.eos
        longest = max(self.renderer.prompt_ids(prompts[:PROBE_CHOICES]), key=len, default=()) or (eos,)
        probe_ids = (*longest[:PROBE_TOKENS], eos)
        self._snapshot = None  # Its folder is removed even if the new one cannot be written.
        self._snapshot = take_snapshot(
            self._models, self._folder, probe_ids, as_adapter=self._uses_adapters, ranks=self._ranks
        )

    def _get_snapshot(self, prompts: Sequence[Prompt]) -> Snapshot:
        if self._ranks.size == 1:  # A single process need not have called `publish`.
            self.publish(prompts, needs_logprobs=self._needs_logprobs)
        assert self._snapshot is not None
        return self._snapshot

    def generate(
        self, prompts: Sequence[Prompt], *, sampling: Sampling, key: Key, first_item: int = 0, num_samples: int = 1
    ) -> list[Rollout]:
        job = Job(prompts, sampling, key, first_item, num_samples)
        first = first_item * num_samples
        if take := self._ahead.find(key, range(first, first + len(prompts) * num_samples)):
            with self._ranks.announce_busy():
                return self._build_rollouts(job, iter(take()))
        return self.generate_together([job])[0]

    def generate_together(self, jobs: Sequence[Job]) -> list[list[Rollout]]:
        """Return what `generate` returns for each job. The servers get all requests at once."""
        snapshot = self._get_snapshot([prompt for job in jobs for prompt in job.prompts])
        requests = [request for job in jobs for request in self._list_requests(job)]
        with self._ranks.announce_busy():  # The servers have a timeout of their own.
            choices = iter(self._sample(snapshot, requests))
        return [self._build_rollouts(job, choices) for job in jobs]

    def sample_ahead(
        self, prompts: Sequence[Prompt], *, sampling: Sampling, key: Key, first_item: int, num_samples: int
    ) -> None:
        """Start to sample with the present weights. `generate` returns these responses when it is asked for them."""
        if key not in self._ahead:
            requests = self._list_requests(Job(prompts, sampling, key, first_item, num_samples))
            items = range(first_item * num_samples, (first_item + len(prompts)) * num_samples)
            self._ahead.start(key, items, partial(self._sample, self._get_snapshot(prompts), requests))

    def sample_turns(self, turns: Turns, *, sampling: Sampling, key: Key) -> None:
        """Sample episodes with the present weights."""
        self._get_snapshot(())
        with self._ranks.announce_busy():
            self.follow_turns(turns, sampling=sampling, key=key)

    def follow_turns(self, turns: Turns, *, sampling: Sampling, key: Key) -> None:
        """Send each turn to a server as soon as it opens, until all episodes are over.

        A turn gets the weights that were published last. So this may run in the background, during training.
        """
        running: dict[int, Future[SampledTokens]] = {}
        while turns.collect(block=not turns.open, is_patient=False) or turns.open:
            waiting = [turn for item, turn in turns.open.items() if item not in running]
            for turn in waiting[: CONCURRENCY * len(self._servers) - len(running)]:
                running[turn.item] = start_thread(partial(self._sample_turn, turn, sampling, key))

            wait(running.values(), POLL_SECONDS, FIRST_COMPLETED)
            for item in [item for item, response in running.items() if response.done()]:
                turns.submit(item, running.pop(item).result())

    def _sample_turn(self, turn: Request, sampling: Sampling, key: Key) -> SampledTokens:
        """The turns of an item go to one server, which has their beginning in its cache."""
        parameters = build_turn_parameters(self.renderer, sampling, key, turn)
        request = parameters | {"prompt": turn.prompt, "logprobs": sampling.top_k}
        with self._gate.enter():
            assert self._snapshot is not None
            (choice,) = self._sample(self._snapshot, [request], first_server=turn.item)
        return add_masks(self._read_tokens(choice, turn.adapt(sampling)), turn.grammar)

    def _list_requests(self, job: Job) -> list[dict[str, Any]]:
        ids = self.renderer.prompt_ids(job.prompts)
        first = job.first_item * job.num_samples
        parameters = list_parameters(self.renderer, job.sampling, job.key, first, len(ids) * job.num_samples)
        return [
            each | {"prompt": ids[index // job.num_samples], "logprobs": job.sampling.top_k}
            for index, each in enumerate(parameters)
        ]

    def _choose_adapters(self) -> bool:
        """Return whether to send only the adapter, which is far smaller than the merged weights."""
        answers = self._ask_servers(lambda server, *_: server.accepts_adapters()) if is_plain_lora(self._models) else []
        if answers and all(answers):
            return True
        if self._models.quantize is not None:
            raise ConfigError(
                "a quantised policy can be sent to vLLM only as a plain LoRA adapter",
                hint="start every server with VLLM_ALLOW_RUNTIME_LORA_UPDATING=1 and --enable-lora, and use neither "
                "DoRA nor modules_to_save",
            )
        return False

    def _sample(self, snapshot: Snapshot, requests: list[dict[str, Any]], first_server: int = 0) -> list[Choice]:
        choices: dict[int, Choice] = {}

        def sample_share(server: Server, position: int, num_servers: int) -> dict[int, Choice] | None:
            share = missing[(position - first_server) % num_servers :: num_servers]
            if not share:
                return None
            own_requests = [requests[index] for index in share]
            try:
                sampled = server.sample(snapshot, own_requests, needs_logprobs=self._needs_logprobs)
            except Unavailable as error:
                error.finished = {share[index]: choice for index, choice in error.finished.items()}
                raise
            return dict(zip(share, sampled, strict=True))

        while missing := [index for index in range(len(requests)) if index not in choices]:
            for part in self._ask_servers(sample_share):
                choices |= part
        return [choices[index] for index in range(len(requests))]

    def _ask_servers[T](self, ask: Callable[[Server, int, int], T | None]) -> list[T]:
        """Ask all working servers at once, until at least one answers.

        ``ask`` also gets the server's position and the number of servers. It returns None if it has nothing to ask.
        The responses that a server has finished before it failed count as its answer.
        """
        deadline = None
        failures = dict[str, str]()
        while True:
            started = time.monotonic()
            rests = dict(self._resting_until)
            ready = [each for each in self._servers if rests.get(each, 0.0) <= started]
            ready = ready or sorted(self._servers, key=lambda each: self._resting_until[each])
            futures = [
                start_thread(partial(ask, server, position, len(ready))) for position, server in enumerate(ready)
            ]
            answers: list[Any] = []
            for server, future in zip(ready, futures, strict=True):
                try:
                    answers += [] if (answer := future.result()) is None else [answer]
                except Unavailable as error:
                    is_reported = self._resting_until.get(server) != rests.get(server)  # Turns fail concurrently.
                    if server.url not in failures and not is_reported:
                        messages.warn(f"warning: the vLLM server {server.url} {error}; its open requests are repeated")
                    failures[server.url] = str(error)
                    answers += [error.finished] if error.finished else []
                    now = time.monotonic()
                    self._resting_until[server] = now + REST_FACTOR * max(now - started, RETRY_PAUSE)
            if answers:
                return answers
            deadline = deadline or time.monotonic() + self._timeout
            if time.monotonic() >= deadline:
                raise TrainingError(
                    "no vLLM server works: " + "; ".join(f"{url} {problem}" for url, problem in failures.items()),
                    hint="start them again or raise vllm_server_timeout, and run the same command to resume",
                )
            time.sleep(RETRY_PAUSE)

    def _build_rollouts(self, job: Job, choices: Iterator[Choice]) -> list[Rollout]:
        return [
            build_rollout(self.renderer, job.sampling, prompt, ids, self._read_tokens(choice, job.sampling))
            for prompt, ids in zip(job.prompts, self.renderer.prompt_ids(job.prompts), strict=True)
            for choice in islice(choices, job.num_samples)
        ]

    def _read_tokens(self, choice: Choice, sampling: Sampling) -> SampledTokens:
        response = truncate_at_stop(self.renderer, sampling, choice["token_ids"], sampling.max_new_tokens)
        response.logprobs = choice["logprobs"]["token_logprobs"][: len(response.ids)]
        if is_truncated(sampling):
            response.kept = [
                tuple(sorted(int(name.partition(":")[2]) for name, value in top.items() if value > MINUS_INFINITY))
                for top in choice["logprobs"]["top_logprobs"][: len(response.ids)]
            ]
        return response


def _expand_urls(urls: Sequence[str]) -> list[str]:
    try:
        return [part.strip() for url in urls for part in Template(url).substitute(os.environ).split(",")]
    except (KeyError, ValueError) as error:
        raise ConfigError(
            f"cannot expand vllm_servers={list(urls)}: {error}", hint="set the environment variable that it refers to"
        ) from error

"""Samples from the policy on vLLM servers, optionally while the trainer is busy with the previous round."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from string import Template
from typing import Any, TypeVar

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, TrainingError
from fairlead.models.roles import Models
from fairlead.rollout.engines.logits import add_model_end_tokens, build_rollout, is_truncated, truncate_at_stop
from fairlead.rollout.engines.snapshots import Snapshot, is_plain_lora, take_snapshot
from fairlead.rollout.engines.vllm import list_parameters
from fairlead.rollout.engines.vllm_server import Choice, Server, Unavailable
from fairlead.types import Prompt, Rollout, Sampling
from fairlead.utils import messages

T = TypeVar("T")
Key = tuple[int | str, ...]

PROBE_TOKENS = 64
RETRY_PAUSE = 2.0
"""Seconds between attempts while no server works."""
REST_FACTOR = 10
"""While others work, a failed server is left alone for this many times as long as its failure took."""
MINUS_INFINITY = -9999.0
"""The value that the API returns for a token that could not be sampled."""


class ServerSampler:
    """Divides the responses among the servers at ``urls``, which load the weights from ``folder``.

    A URL may contain environment variables, whose values may be several URLs with commas between them.
    """

    def __init__(
        self, models: Models, renderer: Renderer, urls: Sequence[str], folder: Path, *, timeout: float
    ) -> None:
        self._models = models
        self._renderer = add_model_end_tokens(models, renderer)
        self._servers = [Server(url, timeout) for url in _expand_urls(urls)]
        self._folder = folder
        self._timeout = timeout
        self._uses_adapters: bool | None = None
        self._resting_until: dict[Server, float] = {}
        self._ahead: tuple[Key, range, Future[list[Choice]]] | None = None
        """The key and the numbers of the responses that `sample_ahead` has requested."""

    def generate(
        self, prompts: Sequence[Prompt], *, sampling: Sampling, key: Key, first_item: int = 0, num_samples: int = 1
    ) -> list[Rollout]:
        ids = self._renderer.prompt_ids(prompts)
        first = first_item * num_samples
        if self._ahead is not None and self._ahead[0] == key and first in self._ahead[1]:
            choices = self._ahead[2].result()[first - self._ahead[1].start :][: len(ids) * num_samples]
        else:
            choices = self._prepare(ids, sampling, key, first_item, num_samples)()
        owners = (index for index in range(len(prompts)) for _ in range(num_samples))
        return [
            self._build_rollout(prompts[i], ids[i], choice, sampling) for i, choice in zip(owners, choices, strict=True)
        ]

    def sample_ahead(
        self, prompts: Sequence[Prompt], *, sampling: Sampling, key: Key, first_item: int, num_samples: int
    ) -> None:
        """Start to sample with the present weights. `generate` returns these responses when it is asked for them."""
        sample = self._prepare(self._renderer.prompt_ids(prompts), sampling, key, first_item, num_samples)
        self._ahead = key, range(first_item * num_samples, (first_item + len(prompts)) * num_samples), _start(sample)

    def _prepare(
        self, ids: Sequence[tuple[int, ...]], sampling: Sampling, key: Key, first_item: int, num_samples: int
    ) -> Callable[[], list[Choice]]:
        """Do everything that needs the models, and return a function that does the rest."""
        if not ids:
            return list
        parameters = list_parameters(self._renderer, sampling, key, first_item * num_samples, len(ids) * num_samples)
        requests = [
            each | {"prompt": ids[index // num_samples], "logprobs": sampling.top_k}
            for index, each in enumerate(parameters)
        ]
        if self._uses_adapters is None:
            self._uses_adapters = self._choose_adapters()
        probe_ids = (*max(ids, key=len)[:PROBE_TOKENS], self._renderer.eos)
        snapshot = take_snapshot(self._models, self._folder, probe_ids, as_adapter=self._uses_adapters)
        return partial(self._sample, snapshot, requests)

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

    def _sample(self, snapshot: Snapshot, requests: list[dict[str, Any]]) -> list[Choice]:
        choices: dict[int, Choice] = {}

        def sample_share(server: Server, position: int, num_servers: int) -> dict[int, Choice] | None:
            share = missing[position::num_servers]
            return (
                dict(zip(share, server.sample(snapshot, [requests[i] for i in share]), strict=True)) if share else None
            )

        while missing := [index for index in range(len(requests)) if index not in choices]:
            for part in self._ask_servers(sample_share):
                choices |= part
        return [choices[index] for index in range(len(requests))]

    def _ask_servers(self, ask: Callable[[Server, int, int], T | None]) -> list[T]:
        """Ask all working servers at once, until at least one answers.

        ``ask`` also gets the server's position and the number of servers. It returns None if it has nothing to ask.
        """
        deadline = None
        failures = dict[str, str]()
        while True:
            started = time.monotonic()
            ready = [each for each in self._servers if self._resting_until.get(each, 0.0) <= started]
            ready = ready or sorted(self._servers, key=lambda each: self._resting_until[each])
            futures = [_start(partial(ask, server, position, len(ready))) for position, server in enumerate(ready)]
            answers: list[T] = []
            for server, future in zip(ready, futures, strict=True):
                try:
                    answers += [] if (answer := future.result()) is None else [answer]
                except Unavailable as error:
                    if server.url not in failures:
                        messages.warn(f"warning: the vLLM server {server.url} {error}; its samples are drawn again")
                    failures[server.url] = str(error)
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

    def _build_rollout(self, prompt: Prompt, ids: tuple[int, ...], choice: Choice, sampling: Sampling) -> Rollout:
        response = truncate_at_stop(self._renderer, sampling, choice["token_ids"], sampling.max_new_tokens)
        response.logprobs = choice["logprobs"]["token_logprobs"][: len(response.ids)]
        if is_truncated(sampling):
            response.kept = [
                tuple(sorted(int(name.partition(":")[2]) for name, value in top.items() if value > MINUS_INFINITY))
                for top in choice["logprobs"]["top_logprobs"][: len(response.ids)]
            ]
        return build_rollout(self._renderer, sampling, prompt, ids, response)


def _expand_urls(urls: Sequence[str]) -> list[str]:
    try:
        return [part.strip() for url in urls for part in Template(url).substitute(os.environ).split(",")]
    except (KeyError, ValueError) as error:
        raise ConfigError(
            f"cannot expand vllm_servers={list(urls)}: {error}", hint="set the environment variable that it refers to"
        ) from error


def _start(function: Callable[[], T]) -> Future[T]:
    """Call ``function`` in a thread that does not delay the end of the process."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future

"""Loads the user's agent, runs it outside the sampling thread, and reports what goes wrong with it."""

from __future__ import annotations

import inspect
import os
import sys
import traceback
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from copy import deepcopy
from typing import Any
from urllib.request import getproxies, proxy_bypass

from fairlead.errors import ConfigError, TrainingError, describe_error
from fairlead.rollout.agents.endpoint import AgentEndpoint
from fairlead.rollout.episodes.metrics import has_failed
from fairlead.rollout.protocol.requests import ChatRequest
from fairlead.rollout.rewards.calls import schedule_awaitable
from fairlead.rollout.settings import AGENT_CONCURRENCY, AGENT_HOST, AGENT_TIMEOUT
from fairlead.types import Sampling
from fairlead.utils import messages, system
from fairlead.utils.imports import load_callable
from fairlead.utils.threads import abandon_workers_at_exit, start_thread

FILES_PER_EPISODE = 8
"""Both ends of an episode's connection are in this process, and its agent may open more."""
TRACING_VARIABLE = "OPENAI_AGENTS_DISABLE_TRACING"
REPLACED_OPTIONS: dict[str, object] = {
    "temperature": None,
    "top_p": None,
    "top_k": None,
    "seed": None,
    "min_p": 0,
    "frequency_penalty": 0,
    "presence_penalty": 0,
    "repetition_penalty": 1,
}
"""The run samples with its own settings instead of these, because its loss is the gradient for that distribution.
Each has the value that asks for nothing, if there is one.
"""


class Agent:
    """A function ``(row, base_url, api_key)``, or its `module:name`. Raises ConfigError if it has other arguments.

    Args:
        timeout: the seconds that an episode may spend on anything but waiting for the policy.
        concurrency: the most episodes that run at a time.
        host: the address of the endpoint.
    """

    def __init__(
        self,
        source: Callable[..., Any] | str,
        *,
        timeout: float | None = AGENT_TIMEOUT,
        concurrency: int = AGENT_CONCURRENCY,
        host: str = AGENT_HOST,
    ) -> None:
        _disable_sdk_tracing()
        self._function = load_callable(source, "agent")
        self.name: str = getattr(self._function, "__name__", "agent")
        self._takes_seed = _check_signature(self._function, self.name)
        self.timeout = timeout or float("inf")
        self.concurrency = concurrency
        self.has_worked = False
        """Whether an episode has ever ended without a failure."""
        self._host = host
        self._endpoint: AgentEndpoint | None = None
        self._reported: set[object] = set()

    def open_endpoint(self) -> AgentEndpoint:
        if self._endpoint is None or self._endpoint.is_closed:
            system.allow_open_files(FILES_PER_EPISODE * self.concurrency)
            self._endpoint = AgentEndpoint(self._host)
            weakref.finalize(self, self._endpoint.close)
        return self._endpoint

    def close(self) -> None:
        if self._endpoint is not None:
            self._endpoint.close()

    def start(self, row: Mapping[str, Any], url: str, key: str, seed: int, abandoned: Future[None]) -> Future[Any]:
        """Return the future result of an episode. An async agent is cancelled once the episode is ``abandoned``."""

        def run() -> Any:
            result = self._function(deepcopy(dict(row)), url, key, **({"seed": seed} if self._takes_seed else {}))
            if not inspect.isawaitable(result):
                return result
            task = schedule_awaitable(_keep_loop_alive(result))
            abandoned.add_done_callback(lambda _: task.cancel())
            return task.result()

        abandon_workers_at_exit()
        return start_thread(run)

    def report_crash(self, error: BaseException, place: str) -> None:
        """Show the traceback of the first error of each type that comes from one line."""
        frames = traceback.extract_tb(error.__traceback__)
        origin = (type(error), *((frame.filename, frame.lineno) for frame in frames[-1:]))
        if origin not in self._reported:
            self._reported.add(origin)
            lines = "".join(traceback.format_exception(error)).rstrip()
            messages.warn(
                f"warning: the agent {self.name} raised {describe_error(error):.300} on {place or 'a row'}; such "
                f"errors are counted as episodes/agent_error, and are not shown again\n{lines}"
            )

    def report_replaced_options(self, request: ChatRequest, sampling: Sampling) -> None:
        for name, neutral in REPLACED_OPTIONS.items():
            used = getattr(sampling, name, neutral)
            if name not in self._reported and request.options.get(name, used) != used:
                self._reported.add(name)
                messages.log(
                    f"the agent asks for {name}={request.options[name]}, but its calls are sampled with the run's own "
                    "settings, because any other distribution would bias the gradient"
                )


def _disable_sdk_tracing() -> None:
    """Keep the Agents SDK from sending every episode to OpenAI, unless the user has switched its tracing on.

    The variable also reaches an agent's subprocesses, and `set_tracing_disabled(False)` overrides it. It stays set,
    because an episode that has timed out may outlive its run.
    """
    if not os.environ.get(TRACING_VARIABLE):
        os.environ[TRACING_VARIABLE] = "1"

    # An SDK that has already run, as in a notebook, remembers the variable. It has no public way to read it again.
    provider = getattr(sys.modules.get("agents.tracing.setup"), "GLOBAL_TRACE_PROVIDER", None)
    if provider is not None and hasattr(provider, "_env_disabled"):
        provider._env_disabled = None


def _check_signature(function: Callable[..., Any], name: str) -> bool:
    """Return whether the function also wants a seed."""
    signature = inspect.signature(function)
    takes_seed = "seed" in signature.parameters
    try:
        signature.bind("row", "base_url", "api_key", **({"seed": 0} if takes_seed else {}))
    except TypeError as error:
        raise ConfigError(
            f"the agent {name}{signature} cannot be called with a row, a URL and a key: {error}",
            hint=f"define it as `def {name}(row, base_url, api_key)`",
        ) from error
    return takes_seed


async def _keep_loop_alive(result: Awaitable[Any]) -> Any:
    """`sys.exit` in a coroutine would end the event loop that all episodes share."""
    try:
        return await result
    except SystemExit as error:
        raise RuntimeError(f"the agent called sys.exit({error.code!r})") from error


def build_failure_error(episodes: Sequence[Mapping[str, Any]]) -> TrainingError:
    """Return the error that stops a run whose episodes mostly fail. They are the `episode` fields of their rows."""
    endings = Counter(episode["ending"] for episode in episodes if has_failed(episode))
    hints = {
        "agent_error": "fix the error above; if the policy's reply causes it, catch it and return a low score",
        "timeout": "raise agent_timeout",
        "max_length": "raise data.max_length, which must hold the first request",
    }
    hint = hints.get(endings.most_common(1)[0][0], "let the agent call the base_url that it is given")
    if "http" in getproxies() and not proxy_bypass(AGENT_HOST):
        hint += f". A proxy is configured, so add {AGENT_HOST} to NO_PROXY"
    counts = ", ".join(
        f"{count} {ending if ending in hints else 'without a call'}" for ending, count in endings.items()
    )
    return TrainingError(f"{endings.total()} of {len(episodes)} episodes of the agent failed: {counts}", hint=hint)

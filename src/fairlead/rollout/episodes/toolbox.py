"""Loads the user's tools and environments, with TRL's conventions, and runs them outside the sampling thread.

Only the functions that the user passed are ever called. The model chooses a name and JSON arguments, nothing else.
"""

from __future__ import annotations

import inspect
import random
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import partial
from queue import SimpleQueue
from typing import Any, NamedTuple

import numpy as np

from fairlead.data.rendering.tool_calls import ToolCall
from fairlead.errors import ConfigError, DataError, TrainingError, describe_error
from fairlead.rollout.agents.agent import Agent
from fairlead.rollout.rewards.calls import schedule_awaitable
from fairlead.types import Prompt, Tools
from fairlead.utils import messages
from fairlead.utils.imports import load_callable

Function = Callable[..., Any]
ENVIRONMENT_COLUMN = "environment"
RESERVED_METHODS = ("reset", "get_reward")
EXIT_SECONDS = 10.0
"""How long the end of a run waits for the environments to clean up."""


class Result(NamedTuple):
    text: str
    has_failed: bool = False


class Worker:
    """The thread of one episode and its environment, if it has one.

    An environment is created and used on this thread alone, so it may hold objects such as an SQLite connection.
    """

    def __init__(self, name: str | None, factory: Function | None) -> None:
        self.name = name
        self.deadline = float("inf")
        """The time by which the running call must return."""
        self.is_stuck = False
        self._tasks: SimpleQueue[tuple[Function, Future[Any]] | None] | None = None
        self.environment: Any = None if factory is None else self.call("environment_factory", partial(_enter, factory))

    def submit(self, function: Function) -> Future[Any]:
        if self._tasks is None:
            self._tasks = SimpleQueue()
            threading.Thread(target=_serve, args=(self._tasks,), name="fairlead episode", daemon=True).start()
        self._tasks.put((function, future := Future[Any]()))
        return future

    def call(self, name: str, function: Function, *, is_local: bool = False) -> Any:
        """Return the result of a function that must not fail. Raises TrainingError, with its ``name``, if it does."""
        try:
            if is_local:
                return _resolve(function())
            return self.submit(lambda: _resolve(function())).result()
        except Exception as error:
            raise TrainingError(
                f"{name} raised {describe_error(error)}", hint="fix it, and run the same command to resume"
            ) from error

    def get_reward(self) -> Any:
        """Call the environment's method. If it needs signals, as math-verify does, call it again on this thread."""
        name = f"{type(self.environment).__name__}.get_reward"
        try:
            return self.call(name, self.environment.get_reward)
        except TrainingError as error:
            if not isinstance(error.__cause__, ValueError) or "signal" not in str(error.__cause__):
                raise
        return self.call(name, self.environment.get_reward, is_local=True)

    def close(self) -> Future[Any] | None:
        """End the thread and clean up the environment. That needs another thread if a call has not returned."""
        if self.is_stuck:
            self._end_thread()
        exiting = self.submit(partial(_exit, self.environment)) if hasattr(self.environment, "__exit__") else None
        self._end_thread()
        return exiting

    def _end_thread(self) -> None:
        if self._tasks is not None:
            self._tasks.put(None)
        self._tasks = None


class Toolbox:
    """The tools and the environments of a run, each a callable or a `module:name`, or else its agent.

    Raises ConfigError if one cannot be imported, or if a tool lacks the type hints or the docstring for its schema.
    """

    def __init__(
        self, tools: Any = (), environment_factory: Any = None, timeout: float | None = None, agent: Agent | None = None
    ) -> None:
        if agent is not None and (tools or environment_factory):
            raise ConfigError(
                "an agent cannot be combined with tools or environment_factory",
                hint="let the agent send its tools with its requests, and run them itself",
            )
        self.agent = agent
        tools = [tools] if callable(tools) or isinstance(tools, str) else tools or ()
        self._tools = [load_callable(tool, "tool") for tool in tools]
        self._timeout = timeout
        self._is_routed = isinstance(environment_factory, Mapping)
        factories = environment_factory if self._is_routed else {None: environment_factory}
        self._factories = {
            name: each and load_callable(each, "environment_factory") for name, each in factories.items()
        }
        self._idle: dict[str | None, list[Worker]] = {name: [] for name in factories}
        self._workers = set[Worker]()
        self._failed_tools = set[str]()
        self.close = weakref.finalize(self, _close_all, self._workers)
        """Cleans up every environment."""
        self.schemas: dict[str | None, Tools] = {}
        """The descriptions of the tools, by the name of the environment."""
        self.environment_types: list[type] = []
        for name, factory in self._factories.items():
            worker = self._create_worker(name)
            if factory is not None:
                self.environment_types.append(_check_environment(worker.environment))
            self.schemas[name] = tuple(map(_describe_tool, self._bind_tools(worker).values()))
            self.release(worker)

    def __enter__(self) -> None: ...

    def __exit__(self, *_: object) -> None:
        self.close()
        if self.agent is not None:
            self.agent.close()

    @property
    def makes_problems(self) -> bool:
        """Whether rows with the same prompt can be different problems."""
        return bool(self.environment_types) or self.agent is not None

    def find_name(self, prompt: Prompt) -> str | None:
        """Return the name of a prompt's environment. Raises DataError if there are several and it names none."""
        name = prompt.columns.get(ENVIRONMENT_COLUMN) if self._is_routed else None
        if not isinstance(name, str | None) or name not in self._factories:
            raise DataError(
                f"{prompt.place or 'a prompt'}: the column {ENVIRONMENT_COLUMN} is {name!r}",
                hint=f"name one of the environments in each row: {', '.join(map(str, self._factories))}",
            )
        return name

    def acquire(self, prompt: Prompt) -> Worker:
        name = self.find_name(prompt)
        return self._idle[name].pop() if self._idle[name] else self._create_worker(name)

    def release(self, worker: Worker) -> None:
        """Keep a worker for another episode, unless one of its calls never returned."""
        if not worker.is_stuck:
            self._idle[worker.name].append(worker)
        elif worker in self._workers:
            self._workers.remove(worker)
            worker.close()

    def reset(self, worker: Worker, prompt: Prompt, seed: int) -> str:
        """Start an episode, and return the text to append to its prompt.

        The generators of `random` and NumPy are seeded, so that all responses to a prompt get the same problem.
        """
        if worker.environment is None:
            return ""
        conversation = prompt.prompt if isinstance(prompt.prompt, str) else [dict(turn) for turn in prompt.prompt]
        row = {
            name: value for name, value in prompt.columns.items() if name != ENVIRONMENT_COLUMN or not self._is_routed
        }
        name = f"{type(worker.environment).__name__}.reset"
        with _seed_generators(seed):
            observation = worker.call(name, partial(worker.environment.reset, **row, prompt=conversation))
        if not isinstance(observation, str | None):
            raise TrainingError(f"{name} returned {observation!r:.80}", hint="return a string or None")
        return observation or ""

    def start_calls(self, worker: Worker, calls: Sequence[ToolCall]) -> Future[list[Result]]:
        """Run the calls of one turn in their order. Async tools run concurrently."""
        tools = self._bind_tools(worker)

        def call_tool(name: str, arguments: Mapping[str, Any]) -> Any:
            if name not in tools:
                raise _UnknownToolError(f"Tool {name} not found.")
            return tools[name](**arguments)

        return self._start(worker, [(call.name, partial(call_tool, *call)) for call in calls], _format_result)

    def run_calls(self, prompt: Prompt, calls: Sequence[ToolCall]) -> list[Result]:
        """Wait for the results of some calls. If one takes too long, each result is an error."""
        worker = self.acquire(prompt)
        future = self.start_calls(worker, calls)
        try:
            while not wait([future], 0.05).done and time.monotonic() < worker.deadline:
                pass
        finally:
            worker.is_stuck |= not future.done()
            self.release(worker)
        return (
            [Result(str({"error": "The call timed out."}), True)] * len(calls) if worker.is_stuck else future.result()
        )

    def start_reply(self, worker: Worker, text: str) -> Future[list[Result]]:
        """Ask a callable environment for the user's reply to a turn. The result is empty if the dialogue is over."""
        name = type(worker.environment).__name__
        return self._start(worker, [(name, partial(worker.environment, text))], lambda reply: reply and str(reply))

    def _start(self, worker: Worker, calls: Sequence[tuple[str, Function]], to_text: Function) -> Future[list[Result]]:
        def attempt(function: Function) -> Future[Any]:
            worker.deadline = self._compute_deadline()
            future = Future[Any]()
            try:
                if inspect.isawaitable(value := function()):
                    return schedule_awaitable(value)
                future.set_result(value)
            except BaseException as error:  # A tool that calls sys.exit must not end anything but its own call.
                future.set_exception(error)
            return future

        def read(name: str, future: Future[Any]) -> Result:
            if not wait([future], self._timeout).done:
                future.cancel()
                worker.is_stuck = True
            try:
                return Result(to_text(future.result(0)))
            except BaseException as error:
                self._report_failure(name, error, worker)
                return Result(str({"error": str(error)}), has_failed=True)

        def run() -> list[Result]:
            futures = [(name, attempt(function)) for name, function in calls if not worker.is_stuck]
            return [result for name, future in futures if isinstance((result := read(name, future)).text, str)]

        worker.deadline = self._compute_deadline()
        return worker.submit(run)

    def _compute_deadline(self) -> float:
        return time.monotonic() + (self._timeout or float("inf"))

    def _report_failure(self, name: str, error: BaseException, worker: Worker) -> None:
        """Show the first error of each tool, which may be a bug in the tool and not a mistake of the model."""
        if name not in self._failed_tools and not worker.is_stuck and not isinstance(error, _UnknownToolError):
            self._failed_tools.add(name)
            messages.log(
                f"{name} raised {describe_error(error):.200}; such errors are counted, and are not shown again"
            )

    def _create_worker(self, name: str | None) -> Worker:
        self._workers.add(worker := Worker(name, self._factories[name]))
        return worker

    def _bind_tools(self, worker: Worker) -> dict[str, Function]:
        """Return the functions that an episode may call: the tools, and the public methods of its environment."""
        members = inspect.getmembers(type(worker.environment), inspect.isfunction)
        names = [name for name, _ in members if not name.startswith("_") and name not in RESERVED_METHODS]
        functions = [*self._tools, *(getattr(worker.environment, name) for name in names)]
        tools = {getattr(function, "__name__", repr(function)): function for function in functions}
        if len(tools) < len(functions):
            raise ConfigError(f"two tools have the same name, among {', '.join(tools)}", hint="rename one of them")
        return tools


class _UnknownToolError(Exception):
    pass


def _check_environment(environment: Any) -> type:
    if not callable(getattr(environment, "reset", None)):
        raise ConfigError(
            f"the environment {type(environment).__name__} has no method reset",
            hint="add `def reset(self, **row)`, which starts an episode and may return text for the prompt",
        )
    return type(environment)


def _describe_tool(function: Function) -> dict[str, Any]:
    from transformers.utils.chat_template_utils import get_json_schema

    try:
        return get_json_schema(function)
    except Exception as error:
        raise ConfigError(
            f"the tool {getattr(function, '__name__', function)} cannot be described to the model: {error}",
            hint="give it type hints and a docstring with an `Args:` section. Every public method of an environment is "
            "a tool, so begin the names of the others with an underscore",
        ) from error


def _format_result(value: Any) -> str:
    """Return a tool's result as text. A list of text blocks is joined."""
    is_blocks = isinstance(value, list) and value and all(isinstance(block, Mapping) for block in value)
    if is_blocks and all(block.get("type") == "text" for block in value):
        return "".join(str(block.get("text", "")) for block in value)
    return str(value)


def _resolve(value: Any) -> Any:
    return schedule_awaitable(value).result() if inspect.isawaitable(value) else value


def _enter(factory: Function) -> Any:
    environment = factory()
    if hasattr(environment, "__enter__"):
        environment.__enter__()
    return environment


def _exit(environment: Any) -> None:
    try:
        environment.__exit__(None, None, None)
    except Exception as error:
        messages.warn(f"warning: {type(environment).__name__}.__exit__ raised {describe_error(error)}")


def _close_all(workers: set[Worker]) -> None:
    closing = [workers.pop().close() for _ in range(len(workers))]
    wait([future for future in closing if future is not None], EXIT_SECONDS)


def _serve(tasks: SimpleQueue[tuple[Function, Future[Any]] | None]) -> None:
    while task := tasks.get():
        try:
            task[1].set_result(task[0]())
        except BaseException as error:
            task[1].set_exception(error)
        del task  # It would keep the toolbox alive until the next one arrives.


@contextmanager
def _seed_generators(seed: int) -> Iterator[None]:
    states = random.getstate(), np.random.get_state()
    random.seed(seed)
    np.random.seed(seed % 2**32)
    try:
        yield
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])

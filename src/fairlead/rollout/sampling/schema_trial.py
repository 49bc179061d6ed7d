"""Compiles the JSON schemas of a request in another process first, under limits on time, memory and stack.

llguidance's own limits do not cover its schema compiler. A long chain of references overflows its stack, which ends
the process, and a schema of 3 KB can take exponential time, so no limit on the size of a schema would be enough.

This file is also the program of that process. It therefore imports nothing from Fairlead.
"""

from __future__ import annotations

import atexit
import faulthandler
import json
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import LifoQueue

COMPILE_SECONDS = 3.0
MASK_SECONDS = 0.5
"""The CPU time for the first `NUM_MASKS` characters of a reply. Every other reply of a batch waits for a mask."""
NUM_MASKS = 64
MEMORY_BYTES = 2**30
STACK_BYTES = 2**23
"""This is enough for a chain of several hundred references."""
NUM_WORKERS = 4

_STACK_LOCK = threading.Lock()


def call_with_stack[T](function: Callable[[], T], num_bytes: int) -> T:
    """Call ``function`` on a thread with a stack of this size. The default size depends on the platform."""
    with ThreadPoolExecutor(1) as pool:
        with _STACK_LOCK:
            previous = threading.stack_size(num_bytes)
            try:
                future = pool.submit(function)
            finally:
                threading.stack_size(previous)
        return future.result()


def is_within_limits(schemas: Sequence[str]) -> bool:
    """Return whether it is safe to compile these JSON texts. They may still be invalid."""
    worker = _WORKERS.get()
    try:
        return worker.try_schemas(schemas)
    finally:
        _WORKERS.put(worker)


class _Worker:
    """A process that is started on demand. It ends if it exceeds a limit, or when its input is closed."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None

    def try_schemas(self, schemas: Sequence[str]) -> bool:
        if self._process is None or self._process.poll() is not None:
            self._start()
        assert self._process and self._process.stdin and self._process.stdout

        has_survived = False
        try:
            self._process.stdin.write(json.dumps(schemas).encode() + b"\n")
            self._process.stdin.flush()
            has_survived = bool(self._process.stdout.readline())
        finally:
            if not has_survived:
                self.close()
        return has_survived

    def _start(self) -> None:
        self.close()
        atexit.register(self.close)
        command = [sys.executable, "-P", __file__, json.dumps(list(map(str, sys.path)))]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL)
        if not (self._process.stdout and self._process.stdout.readline()):
            raise OSError(f"the process that checks schemas did not start: {sys.executable} {__file__}")

    def close(self) -> None:
        if self._process is not None:
            with suppress(OSError), self._process:  # The block closes the pipes, and waits.
                self._process.kill()
            self._process = None
            atexit.unregister(self.close)


_WORKERS = LifoQueue[_Worker]()
for _ in range(NUM_WORKERS):
    _WORKERS.put(_Worker())


# --- The other process ---


def _answer_trials() -> None:
    """Print a line at the start, and one after each line of schemas."""
    from llguidance import LLMatcher, LLTokenizer

    vocabulary = LLTokenizer("byte")
    print(flush=True)
    for line in sys.stdin:
        _end_process_after(COMPILE_SECONDS)
        matchers = [LLMatcher(vocabulary, f"start: %json {schema}", log_level=0) for schema in json.loads(line)]

        for matcher in matchers:
            _end_process_after(MASK_SECONDS)
            for _ in range(NUM_MASKS):
                # The lowest visible character leads into a value, and not to its end.
                token = matcher.compute_logit_bias().translate(b"\0" + b"\1" * 255).find(1, ord("!"), 256)
                if token < 0 or not matcher.consume_token(token):
                    break
        matchers.clear()
        _end_process_after(0)
        print(flush=True)


def _end_process_after(seconds: float) -> None:
    """Replace the time limit, or remove it with 0. CPU time is used where possible, so that load does not matter."""
    if sys.platform != "win32":
        signal.setitimer(signal.ITIMER_PROF, seconds)
    elif seconds:
        faulthandler.dump_traceback_later(seconds, exit=True)
    else:
        faulthandler.cancel_dump_traceback_later()


if __name__ == "__main__":
    sys.path[:] = json.loads(sys.argv[1])
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # After Ctrl-C, a run finishes its step.
    if sys.platform != "win32":
        import resource

        for kind, limit in ((resource.RLIMIT_CORE, 0), (resource.RLIMIT_DATA, MEMORY_BYTES)):
            with suppress(ValueError, OSError):  # macOS refuses a limit on memory.
                resource.setrlimit(kind, (limit, limit))
    call_with_stack(_answer_trials, STACK_BYTES)

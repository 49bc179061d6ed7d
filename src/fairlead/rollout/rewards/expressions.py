"""Compares mathematical expressions in LaTeX with math-verify, which is in the `math` extra."""

from __future__ import annotations

import functools
import importlib.util
import logging
import os
import re
import signal
import threading
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from dataclasses import replace
from typing import Any

from fairlead.utils import messages
from fairlead.utils.extras import require_extra
from fairlead.utils.spawn import create_process_pool

MAX_CHARACTERS = 500
TIME_LIMIT_SECONDS = 5
_WORKER_LOCK = threading.Lock()
# A single letter at the end, as in `2h`, but not `2 cm` or `2\pi`.
_TRAILING_VARIABLE = re.compile(r"(?<![A-Za-z\\])[A-Za-z]\s*$")


@functools.cache
def can_parse() -> bool:
    """Return whether math-verify is installed, and warn once if it is not."""
    is_installed = importlib.util.find_spec("math_verify") is not None
    if not is_installed:
        messages.warn("warning: an answer such as 2^{10} scores 0 without math-verify; install the extra `math`")
    return is_installed


@functools.lru_cache(maxsize=16_384)
def parse_expression(latex: str) -> Any | None:
    """Return the SymPy form of the whole text, or None if it is not an expression."""
    library = _import_library()
    if not latex.strip() or len(latex) > MAX_CHARACTERS:
        return None

    config = library.LatexExtractionConfig(boxed_match_priority=0)
    if _TRAILING_VARIABLE.search(latex):  # The library would remove the h of 2h as a unit.
        config = replace(config, normalization_config=replace(config.normalization_config, units=False))

    parsed = library.parse(
        f"\\boxed{{{latex}}}",
        [config],
        fallback_mode="no_fallback",
        extraction_mode="first_match",
        parsing_timeout=_get_time_limit(),
    )
    return parsed[0] if parsed else None


def are_equivalent(expected: Any, actual: Any) -> bool:
    return bool(_import_library().verify(expected, actual, timeout_seconds=_get_time_limit()))


def match_latex(expected: str, actual: str) -> bool:
    """Return whether two texts are equivalent. They are not if that cannot be decided in time."""
    if _get_time_limit() is not None:
        return _parse_and_compare(expected, actual)

    # Without SIGALRM, a slow comparison can be stopped only by ending the process that runs it.
    with _WORKER_LOCK:
        pool, process_id = _start_worker()
        try:
            return pool.submit(_parse_and_compare, expected, actual).result(TIME_LIMIT_SECONDS)
        except (TimeoutError, BrokenProcessPool):
            with suppress(OSError):
                os.kill(process_id, signal.SIGTERM)
            _start_worker.cache_clear()
            return False


@functools.cache
def _start_worker() -> tuple[ProcessPoolExecutor, int]:
    """Return a pool of one process and the ID of that process, once it has imported math-verify."""
    pool = create_process_pool(1, _import_library)
    return pool, pool.submit(os.getpid).result()


def _parse_and_compare(expected: str, actual: str) -> bool:
    parsed = parse_expression(actual)
    return parsed is not None and are_equivalent(parse_expression(expected), parsed)


def _get_time_limit() -> int | None:
    """Return the time limit for math-verify, or None where it cannot enforce one.

    Its limit needs SIGALRM. On Windows or outside the main thread, a limit would make every comparison fail.
    """
    has_alarm = os.name == "posix" and threading.current_thread() is threading.main_thread()
    return TIME_LIMIT_SECONDS if has_alarm else None


def _import_library() -> Any:
    require_extra("math", "comparing mathematical expressions")
    import math_verify

    logging.getLogger("math_verify").setLevel(logging.ERROR)
    return math_verify

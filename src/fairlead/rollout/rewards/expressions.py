"""Compares mathematical expressions in LaTeX with math-verify, which is in the `math` extra."""

from __future__ import annotations

import functools
import logging
import os
import threading
from typing import Any

from fairlead.extras import require_extra

MAX_CHARACTERS = 500
TIME_LIMIT_SECONDS = 5


@functools.lru_cache(maxsize=16_384)
def parse_expression(latex: str) -> Any | None:
    """Return the SymPy form of the whole text, or None if it is not an expression."""
    library = _import_library()
    if not latex.strip() or len(latex) > MAX_CHARACTERS:
        return None
    parsed = library.parse(
        f"\\boxed{{{latex}}}",
        [library.LatexExtractionConfig(boxed_match_priority=0)],
        fallback_mode="no_fallback",
        extraction_mode="first_match",
        parsing_timeout=_get_time_limit(),
    )
    return parsed[0] if parsed else None


def are_equivalent(expected: Any, actual: Any) -> bool:
    return bool(_import_library().verify(expected, actual, timeout_seconds=_get_time_limit()))


def _get_time_limit() -> int | None:
    """math-verify's limit needs SIGALRM. On Windows or in another thread, it would fail every comparison."""
    return TIME_LIMIT_SECONDS if os.name == "posix" and threading.current_thread() is threading.main_thread() else None


def _import_library() -> Any:
    require_extra("math", "comparing mathematical expressions")
    import math_verify

    logging.getLogger("math_verify").setLevel(logging.ERROR)
    return math_verify

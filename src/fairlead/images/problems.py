"""Collects the images of a source that cannot be read, so that one message reports all of them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from fairlead.errors import DataError
from fairlead.images.markers import DIGEST_LENGTH, to_marker
from fairlead.images.retention import write_private
from fairlead.utils.files import get_cache_folder

BROKEN_DIGEST = "f" * DIGEST_LENGTH
BROKEN_MARKER = to_marker(BROKEN_DIGEST)
"""Takes the place of such an image until its record is dropped."""
BROKEN_IMAGE = "an image is missing or broken"
MAX_LISTED = 20

_PROBLEMS = ContextVar[dict[str, str] | None]("image_problems", default=None)


@contextmanager
def collect_problems() -> Iterator[dict[str, str]]:
    """Yield a dictionary that receives the message and the hint of each problem in the block."""
    problems: dict[str, str] = {}
    token = _PROBLEMS.set(problems)
    try:
        yield problems
    finally:
        _PROBLEMS.reset(token)


def report_problem(error: DataError) -> str:
    """Return `BROKEN_MARKER` if problems are being collected. Otherwise, raise the error."""
    problems = _PROBLEMS.get()
    if problems is None:
        raise error
    problems[error.message] = error.hint or ""
    return BROKEN_MARKER


def list_problems(messages: Sequence[str]) -> str:
    """Return the messages as one. A long list is shortened, and written to a file in full."""
    if len(messages) == 1:
        return messages[0]
    lines = [f"{len(messages):,} images cannot be used:", *messages[:MAX_LISTED]]
    if len(messages) > MAX_LISTED:
        content = "".join(f"{message}\n" for message in messages).encode(errors="replace")
        path = get_cache_folder("broken-images") / f"{hashlib.sha256(content).hexdigest()[:12]}.txt"
        with suppress(OSError):
            write_private(path, content)
            lines.append(f"all of them are listed in {path}")
    return "\n  ".join(lines)

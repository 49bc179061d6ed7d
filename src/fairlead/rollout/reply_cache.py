"""Keeps a judge's replies, so that an interrupted run or command does not pay for them twice.

A remote judge has no fingerprint: another model may answer under the same URL and name at any time. Its replies
therefore belong to one run, or to one output until that is complete, and are never shared.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

FILE_NAME = ".judge-replies"


class ReplyCache:
    """Replies by the hash of their request. Without a ``file``, they last as long as this object."""

    def __init__(self, file: Path | None = None) -> None:
        self.file = file
        self._replies: dict[str, str] = {}
        self._lock = threading.Lock()
        for line in file.read_bytes().splitlines() if file is not None and file.is_file() else ():
            with suppress(ValueError):  # A killed process may have left half a line.
                self._replies |= json.loads(line)

    def get(self, key: str) -> str | None:
        return self._replies.get(key)

    def add(self, key: str, reply: str) -> None:
        """Several threads and ranks may call this. Each entry starts a new line, and is appended in one write."""
        with self._lock:
            self._replies[key] = reply
            if self.file is not None:
                self.file.parent.mkdir(parents=True, exist_ok=True)
                with self.file.open("ab", buffering=0) as stream:
                    stream.write(b"\n" + json.dumps({key: reply}).encode())

    def clear(self) -> None:
        self._replies.clear()
        if self.file is not None:
            self.file.unlink(missing_ok=True)


@contextmanager
def keep_replies_until_done(output: Path | str | None) -> Iterator[Path | None]:
    """Yield the file for the replies that ``output`` needs. It is removed unless the block fails or is interrupted."""
    file = None if output is None else Path(output).with_name(f"{FILE_NAME}-{Path(output).name}")
    yield file
    if file is not None:
        file.unlink(missing_ok=True)

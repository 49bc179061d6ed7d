"""Strategies for hostile or corrupted input, and checks that it gives either a result or an error with a message."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fairlead.errors import FairleadError

SMUGGLED = "smuggled"
"""Every element, attribute and entity that `markup` injects has this name."""
markup = st.sampled_from(
    [
        f"<script {SMUGGLED}>alert(1)</script>",
        f"</title></style></svg><{SMUGGLED}>",
        f'" {SMUGGLED}="1" onmouseover="alert(1)',
        f"' {SMUGGLED}='1",
        f"--><{SMUGGLED}><!--",
        f"]]><{SMUGGLED}/>",
        f"&lt;{SMUGGLED}&gt;",
        f"<img src=x {SMUGGLED} onerror=alert(1)>",
        f"{{{{ 7 * 7 }}}}<{SMUGGLED}>{{% raw %}}",
        f"$\\frac{{<{SMUGGLED}>$",
        f"javascript:alert(1)//<{SMUGGLED}>",
    ]
)
texts = st.text(max_size=20) | markup | st.sampled_from(["", " ", "\0", "\ud800", "\x85", "nan", "1e999", "..", "/"])
numbers = st.integers() | st.floats() | st.sampled_from([10**400, -(10**400), 1 << 63, True, -0.0])
values = st.recursive(
    st.none() | st.booleans() | numbers | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=8,
)
"""This strategy generates any JSON value, and some values that JSON cannot represent."""
paths = st.lists(
    st.sampled_from(["..", ".", "", "a", "~", "\0", "\n", "a b", "x" * 300, "\ud800", "con", "ü"]),
    min_size=1,
    max_size=4,
).map("/".join) | st.sampled_from(["/", "/etc/x", "//x", "\\..\\x", "../../x", "a/../../x", "./a"])


def mutate_bytes(*samples: bytes) -> st.SearchStrategy[bytes]:
    """Return a strategy for random bytes and for samples with bytes replaced, deleted or inserted."""

    @st.composite
    def mutate(draw: Any) -> bytes:
        data = bytearray(draw(st.sampled_from(samples)))
        for _ in range(draw(st.integers(1, 4))):
            at, size = draw(st.integers(0, len(data))), draw(st.sampled_from([0, 0, 1, 2, 7, len(data)]))
            data[at : at + size] = draw(st.binary(max_size=4) | st.sampled_from(samples))
        return bytes(data[: 1 << 16])

    return st.binary(max_size=64) | mutate()


def check_property(num_examples: int, *strategies: st.SearchStrategy[Any]) -> Callable[[Callable[..., None]], None]:
    """Return a decorator that immediately checks a property on ``num_examples`` deterministic examples."""
    quiet = [HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much]
    options = settings(
        max_examples=num_examples, deadline=None, derandomize=True, database=None, suppress_health_check=quiet
    )

    def call(function: Callable[..., None]) -> None:
        options(given(*strategies)(function))()

    return call


@contextlib.contextmanager
def allow_fairlead_errors() -> Iterator[None]:
    """Suppress a `FairleadError` that has a message. Any other exception fails the test."""
    try:
        yield
    except FairleadError as error:
        assert error.message.strip()


# --- tracking writes -----------------------------------------------------------------------------------------------

_RECORDED_WRITES: list[list[Path]] = []
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_PATH_ARGUMENTS = {"os.mkdir": (0,), "os.rename": (0, 1), "os.remove": (0,), "os.rmdir": (0,), "os.symlink": (1,),
           "os.link": (1,), "os.truncate": (0,), "shutil.rmtree": (0,)}  # fmt: skip


def _record_write(event: str, arguments: tuple[Any, ...]) -> None:
    if not _RECORDED_WRITES:
        return
    if event == "open":
        path, _, flags = arguments
        targets = [path] if isinstance(flags, int) and flags & _WRITE_FLAGS else []
    elif event in ("os.remove", "os.rmdir") and arguments[1] != -1:
        return  # the path is relative to a folder that shutil.rmtree has already reported
    else:
        targets = [arguments[i] for i in _PATH_ARGUMENTS.get(event, ())]
    for target in targets:
        if isinstance(target, str | bytes | os.PathLike):
            _RECORDED_WRITES[-1].append(Path(os.path.abspath(os.fsdecode(target))))


@contextlib.contextmanager
def forbid_writes_outside(*folders: Path) -> Iterator[None]:
    """Fail if the block writes, creates, moves or removes anything outside ``folders``."""
    if not _HOOKED:
        sys.addaudithook(_record_write)
        _HOOKED.append(True)
    _RECORDED_WRITES.append([])
    try:
        yield
    finally:
        written = _RECORDED_WRITES.pop()
    allowed = [folder.resolve() for folder in (*folders, Path("/dev"))]
    outside = [path for path in written if not any(path.resolve().is_relative_to(folder) for folder in allowed)]
    assert not outside, outside


_HOOKED: list[bool] = []

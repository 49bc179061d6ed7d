"""Shows what a run is doing: a live display in a terminal, and otherwise one plain line every 30 seconds."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from io import StringIO
from typing import TYPE_CHECKING, Any, TextIO

from fairlead.utils.system import can_redraw

if TYPE_CHECKING:
    from fairlead.types import ShowProgress

PLAIN_INTERVAL_SECONDS = 30.0
"""The default number of seconds between progress lines outside a terminal."""
SHORT_INTERVAL_UNTIL_SECONDS = 300.0
"""The seconds after which a shorter interval than the default is extended to it, to keep long logs small."""


@contextmanager
def redirect_transformers_bars(progress: ShowProgress) -> Generator[None]:
    """Show the progress bars that transformers draws while loading weights as phases of ``progress``."""
    from transformers.utils import logging

    set_hook: Any = getattr(logging, "set_tqdm_hook", None)
    if set_hook is None:
        yield
        return
    with ExitStack() as phases:

        def hook(factory: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
            bar = factory(*args, **options | {"file": StringIO()})
            name = str(options.get("desc") or "reading")
            total = options.get("total")
            advance = phases.enter_context(progress(name.lower(), total))
            update = bar.update

            def update_both(number: float = 1) -> Any:
                advance(number)
                return update(number)

            bar.update = update_both
            return bar

        previous_hook = set_hook(hook)
        try:
            yield
        finally:
            set_hook(previous_hook)


def format_duration(seconds: float) -> str:
    """Format a duration as H:MM:SS."""
    return str(timedelta(seconds=round(seconds)))


@dataclass(slots=True, eq=False)
class _Phase:
    name: str
    total: float | None
    unit: str
    started: float
    done: float = 0.0

    def advance(self, number: float) -> None:
        self.done += number

    def __str__(self) -> str:
        elapsed = time.monotonic() - self.started
        parts = [self.name, f"{format_duration(elapsed)} elapsed"]
        if self.total is not None:
            parts.insert(1, f"{int(min(self.done + 1e-6, self.total)):,}/{self.total:,.0f} {self.unit}".rstrip())
        elif self.unit and self.done:
            parts.insert(1, f"{int(self.done):,} {self.unit}")
        if self.total is not None and self.done > 0:
            remaining = elapsed * (self.total / self.done - 1)
            # Early on, the time is mostly that of setting up, such as reading the prompts, and predicts nothing.
            is_predictable = self.done >= self.total / 10 or elapsed >= 60
            if is_predictable and remaining >= 1:
                parts.append(f"{format_duration(remaining)} left")
        return "  ".join(parts)


class ProgressLines:
    """A ``ShowProgress`` that displays the current phases below an optional status line.

    Outside a terminal, it prints the status and the innermost phase as one line, at most once per
    ``interval_seconds``. With ``quiet``, it shows nothing.
    """

    def __init__(
        self, *, quiet: bool = False, interval_seconds: float = PLAIN_INTERVAL_SECONDS, stream: TextIO | None = None
    ) -> None:
        self.quiet = quiet
        self._interval = interval_seconds
        self.stream = stream or sys.stderr
        self._phases: list[_Phase] = []
        self._status = ""
        self._stop: Callable[[], None] | None = None
        self._started = time.monotonic()
        self.printed_at: float | None = None
        """The monotonic time of the latest plain line."""

    @property
    def is_live(self) -> bool:
        return can_redraw(self.stream)

    @contextmanager
    def __call__(self, phase: str, /, total: float | None = None, unit: str = "") -> Generator[Callable[[float], None]]:
        entry = _Phase(phase, total, unit, time.monotonic())
        if self.quiet:
            yield entry.advance
            return
        self._phases.append(entry)
        self._update()
        try:
            yield entry.advance
        finally:
            self._phases.remove(entry)
            self._update()

    def keep(self, status: str) -> None:
        """Set the status line that is shown with the phases. An empty string removes it."""
        self._status = status
        self._update()

    def print_line(self, line: str) -> None:
        """Print a plain progress line, which restarts the interval."""
        self.printed_at = time.monotonic()
        print(line, file=self.stream, flush=True)

    def _update(self) -> None:
        """Start or stop the display. Its thread ends when nothing is shown, because the caller may fork next."""
        is_needed = bool(self._phases or (self._status and self.is_live))
        if is_needed and self._stop is None:
            self._stop = self._start_live() if self.is_live else self._start_plain()
        elif not is_needed and self._stop is not None:
            self._stop()
            self._stop = None

    def _start_live(self) -> Callable[[], None]:
        import rich.console
        from rich.console import Group
        from rich.live import Live
        from rich.spinner import Spinner
        from rich.text import Text

        spinner = Spinner("dots")

        def render() -> Group:
            first, *others = [line for line in (self._status, *map(str, [*self._phases])) if line] or [""]
            spinner.update(text=Text(first))
            return Group(spinner, *(Text(f"  {line}") for line in others))

        terminal = rich.console.Console(file=self.stream, force_terminal=True)
        live = Live(
            console=terminal, get_renderable=render, refresh_per_second=4, transient=True, redirect_stdout=False
        )
        live.start()
        return live.stop

    def _start_plain(self) -> Callable[[], None]:
        stopped = threading.Event()
        thread = threading.Thread(target=self._print_until, args=(stopped,), daemon=True, name="progress")
        thread.start()

        def stop() -> None:
            stopped.set()
            thread.join()

        return stop

    def _print_until(self, stopped: threading.Event) -> None:
        while not stopped.wait(min(0.5, self._interval / 4)):
            now = time.monotonic()
            interval = (
                self._interval
                if now - self._started < SHORT_INTERVAL_UNTIL_SECONDS
                else max(self._interval, PLAIN_INTERVAL_SECONDS)
            )
            if now - (self._started if self.printed_at is None else self.printed_at) >= interval:
                for phase in self._phases[-1:]:
                    self.print_line(f"{self._status}  | {phase}" if self._status else str(phase))

"""Shows what a run is doing: a live display in a terminal or a notebook, and otherwise a line every 30 seconds."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from importlib import import_module
from io import StringIO
from typing import TYPE_CHECKING, Any, TextIO

from fairlead.utils import messages
from fairlead.utils.system import can_redraw

if TYPE_CHECKING:
    from fairlead.types import ShowProgress

PLAIN_INTERVAL_SECONDS = 30.0
"""The default number of seconds between progress lines outside a terminal."""
SHORT_INTERVAL_UNTIL_SECONDS = 300.0
"""The seconds after which a shorter interval than the default is extended to it, to keep long logs small."""
PHASE_DELAY_SECONDS = 2.0
"""A phase appears below the live status only after this long, so that the phases of quick steps do not flicker."""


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


@dataclass(frozen=True, slots=True)
class Status:
    """How far training has come."""

    title: str
    step: int
    num_steps: int
    times: str = ""
    figures: str = ""

    @property
    def position(self) -> str:
        return f"{self.title}  {self.step}/{self.num_steps}"

    def __str__(self) -> str:
        return "  ".join(filter(None, [self.position, self.times, self.figures]))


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
    """A ``ShowProgress`` that displays the current phase below an optional status line.

    Outside a terminal or a notebook, it prints the status or the phase as one line, at most once per
    ``interval_seconds``. With ``quiet``, it shows nothing.
    """

    def __init__(
        self, *, quiet: bool = False, interval_seconds: float = PLAIN_INTERVAL_SECONDS, stream: TextIO | None = None
    ) -> None:
        self.quiet = quiet
        self._interval = interval_seconds
        self.stream = stream or sys.stderr
        self._phases: list[_Phase] = []
        self._status: Status | str = ""
        self._cell_output: Any = None
        self._stop: Callable[[], None] | None = None
        self._started = time.monotonic()
        self.last_status = ""
        """The latest status that was printed as a plain line."""
        self.printed_at: float | None = None
        """The monotonic time of the latest plain line."""

    @property
    def is_live(self) -> bool:
        return can_redraw(self.stream) or self._is_in_notebook

    @property
    def _is_in_notebook(self) -> bool:
        return type(self.stream).__module__.startswith("ipykernel.")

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

    def keep(self, status: Status | str) -> None:
        """Set the status line that is shown with the phases. An empty string removes it."""
        self._status = status
        self._update()

    def print_line(self, line: str) -> None:
        """Print a plain progress line, which restarts the interval."""
        self.printed_at = time.monotonic()
        if line == str(self._status):
            self.last_status = line
        print(messages.wrap(line, self.stream), file=self.stream, flush=True)

    def _update(self) -> None:
        """Start or stop the display. Its thread ends when nothing is shown, because the caller may fork next."""
        is_needed = bool(self._phases or (self._status and self.is_live))
        if is_needed and self._stop is None:
            self._stop = (
                self._start_live() if can_redraw(self.stream) and not self._is_in_notebook else self._start_thread()
            )
        elif not is_needed and self._stop is not None:
            self._stop()
            self._stop = None

    def _list_live_lines(self) -> list[str]:
        """Return the position, the latest figures and the innermost phase."""
        status = self._status
        lines = [f"{status.position}  {status.times}", status.figures] if isinstance(status, Status) else [status]
        delay = PHASE_DELAY_SECONDS if status else 0.0
        phases = [phase for phase in self._phases if time.monotonic() - phase.started >= delay]
        return [line for line in (*lines, *map(str, phases[-1:])) if line]

    def _start_live(self) -> Callable[[], None]:
        import rich.console
        from rich.console import Group
        from rich.live import Live
        from rich.spinner import Spinner
        from rich.text import Text

        spinner = Spinner("dots")

        def render() -> Group:
            first, *others = self._list_live_lines() or [""]
            spinner.update(text=Text(first))
            return Group(spinner, *(Text(f"  {line}") for line in others))

        terminal = rich.console.Console(file=self.stream, force_terminal=True)
        live = Live(
            console=terminal, get_renderable=render, refresh_per_second=4, transient=True, redirect_stdout=False
        )
        live.start()
        return live.stop

    def _start_thread(self) -> Callable[[], None]:
        stopped = threading.Event()
        if self._is_in_notebook and self._cell_output is None:  # Only this thread knows the cell.
            self._cell_output = import_module("IPython.display").display({"text/plain": ""}, raw=True, display_id=True)
        target = self._redraw_until if self._is_in_notebook else self._print_until
        thread = threading.Thread(target=target, args=(stopped,), daemon=True, name="progress")
        thread.start()

        def stop() -> None:
            stopped.set()
            thread.join()

        return stop

    def _redraw_until(self, stopped: threading.Event) -> None:
        while not stopped.wait(1.0):
            self._cell_output.update({"text/plain": "\n".join(self._list_live_lines())}, raw=True)
        self._cell_output.update({"text/plain": ""}, raw=True)

    def _describe_phase(self, phase: _Phase) -> str:
        """Return the line of the latest step if it is new, and otherwise that of the phase. Each has one clock."""
        status = self._status
        if isinstance(status, Status):
            if str(status) != self.last_status:
                return str(status)
            is_over = status.step >= status.num_steps
            outer = [each.name for each in self._phases[:1] if each is not phase]
            status = "  ".join([status.title, *outer]) if is_over else status.position
        return f"{status}  | {phase}" if status else str(phase)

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
                    self.print_line(self._describe_phase(phase))

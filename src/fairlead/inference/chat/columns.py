"""Displays streamed responses. Two are shown side by side if the terminal is wide enough, and otherwise in sequence."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any, Self

from fairlead.utils.system import can_redraw

MIN_TERMINAL_WIDTH = 60
"""The minimum terminal width for showing two responses side by side, in characters."""


class Columns:
    """A context manager that streams one response per model to stdout. ``names`` are the names of the models."""

    def __init__(self, names: Sequence[str]) -> None:
        from rich.console import Console

        self._names = names
        self._texts = [""] * len(names)
        self._console = Console()
        self._live = None
        self._is_side_by_side = len(names) > 1 and can_redraw(sys.stdout) and self._console.width >= MIN_TERMINAL_WIDTH

    def __enter__(self) -> Self:
        if self._is_side_by_side:
            from rich.live import Live

            self._live = Live(console=self._console, refresh_per_second=12, transient=True).__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        if self._live is not None:
            self._live.__exit__(*error)
            self._live = None

    def show(self, at: int, text: str) -> None:
        """Update response number ``at``. The new ``text`` must extend the previous one."""
        previous = self._texts[at]
        self._texts[at] = text
        if self._live is not None:
            self._live.update(self._build_table(self._console.height - 4))
        elif len(self._names) == 1:
            print(text[len(previous) :], end="", flush=True)

    def end(self, about: Sequence[str]) -> None:
        """Finish the display. ``about`` contains one line of statistics per response."""
        if self._live is not None:
            self.__exit__(None, None, None)
            self._console.print(self._build_table(None, about))
        elif len(self._names) == 1:
            print(flush=True)
            print(f"[{about[0]}]", file=sys.stderr, flush=True)
        else:
            for name, text, statistics in zip(self._names, self._texts, about, strict=True):
                print(f"{name}: {text}", flush=True)
                print(f"[{statistics}]", file=sys.stderr, flush=True)

    def _build_table(self, height: int | None, statistics: Sequence[str] = ()) -> Any:
        """Return a table of the responses, limited to their last ``height`` lines."""
        from rich.table import Table
        from rich.text import Text

        table = Table(box=None, expand=True, padding=(0, 2, 0, 0))
        for name in self._names:
            table.add_column(Text(name, style="bold"), ratio=1, overflow="fold")
        width = self._console.width // len(self._names) - 2
        table.add_row(
            *(Text(text if height is None else _keep_last_lines(text, width, height)) for text in self._texts)
        )
        if statistics:
            table.add_row(*(Text(line, style="dim") for line in statistics))
        return table


def _keep_last_lines(text: str, width: int, height: int) -> str:
    """Return the last lines of ``text`` that fit in ``width`` by ``height`` characters."""
    lines = text.split("\n")
    while len(lines) > 1 and sum(1 + len(line) // width for line in lines) > height:
        del lines[0]
    return "\n".join(lines)[-width * height :]

"""Builds a self-contained HTML report from run directories, without importing torch."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fairlead.results.report.build import build_report as build_report

__all__ = ["build_report"]


if not TYPE_CHECKING:  # A type checker would accept any attribute of a module that has __getattr__.

    def __getattr__(name: str) -> Any:
        """Import `build_report` lazily, so that the terminal summary of a run does not load matplotlib."""
        if name in __all__:
            from fairlead.results.report.build import build_report

            return build_report
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

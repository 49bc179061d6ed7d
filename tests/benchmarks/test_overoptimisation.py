"""The manual's table must be what today's rule gives on the recorded runs."""

from __future__ import annotations

from pathlib import Path

from benchmarks.quality.overoptimisation import format_table, read_test_runs


def test_the_manual_shows_the_shipped_rule_on_the_test_runs():
    page = Path(__file__).parents[2] / "benchmarks" / "methods" / "overoptimisation.md"
    assert format_table(read_test_runs()) in page.read_text("utf-8")

"""examples/first_model.ipynb runs from its first cell to its last in a Jupyter kernel."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.examples.notebooks import run_notebook


@pytest.mark.slow
def test_the_notebook_runs_on_a_tiny_model(chat_model: Path, tmp_path: Path) -> None:
    output = run_notebook(chat_model, tmp_path)
    assert "48 pairs" in output and "Why do birds migrate?\nbefore: " in output
    assert output.count("verdict: ") == 2 and "\x1b[?25l" not in output  # A notebook has no cursor to hide.
    assert (tmp_path / "report.html").is_file() and (tmp_path / "aligned" / "config.json").is_file()

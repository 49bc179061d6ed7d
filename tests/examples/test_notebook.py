"""examples/first_model.ipynb runs from its first cell to its last in a Jupyter kernel."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.examples.notebooks import run_notebook
from tests.tiny import build_tiny_base, build_tiny_tokenizer


@pytest.mark.slow
def test_the_notebook_runs_on_a_tiny_model(tmp_path: Path) -> None:
    chat_tokenizer = build_tiny_tokenizer()
    chat_tokenizer.chat_template = (
        "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}assistant: "
    )
    build_tiny_base(context_length=1024).model.save_pretrained(tmp_path / "model")
    chat_tokenizer.save_pretrained(tmp_path / "model")
    output = run_notebook(tmp_path / "model", tmp_path)
    assert "48 pairs" in output and "Why do birds migrate?\nbefore: " in output
    assert output.count("verdict: ") == 2 and "\x1b[?25l" not in output  # A notebook cannot redraw lines.
    assert (tmp_path / "report.html").is_file() and (tmp_path / "aligned" / "config.json").is_file()

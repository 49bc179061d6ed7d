"""examples/first_model.ipynb runs from its first cell to its last in a Jupyter kernel."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

from tests.tiny import build_tiny_base, build_tiny_tokenizer

NOTEBOOK = Path(__file__).parents[2] / "examples" / "first_model.ipynb"


def run_notebook(model: Path, folder: Path) -> str:
    """Execute the notebook with ``model``, skipping the installation, and return everything that it printed."""
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    nbformat.validate(notebook)
    (parameters,) = [cell for cell in notebook.cells if "parameters" in cell.metadata.get("tags", ())]
    parameters.source += f"\nMODEL = {str(model)!r}"
    client = NotebookClient(notebook, timeout=3600, skip_cells_with_tag="install")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    client.execute(cwd=str(folder), env=os.environ | {"PATH": path, "IPYTHONDIR": str(folder / ".ipython")})
    return "".join(output.get("text", "") for cell in notebook.cells for output in cell.get("outputs", ()))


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

"""Runs a notebook."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import nbformat
from nbclient import NotebookClient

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

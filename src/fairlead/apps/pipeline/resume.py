"""Resumes a pipeline from the file that it keeps in its folder."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fairlead.apps.pipeline.run import run_pipeline
from fairlead.apps.pipeline.spec import read_pipeline
from fairlead.errors import ConfigError
from fairlead.run.afterwards.fork import enter_project


def resume_pipeline(path: Path, settings: Sequence[str] = ()) -> dict[str, Any]:
    """Run the unfinished stages, from any working directory. A stage whose inputs have changed is an error."""
    file = path / "pipeline.yaml"
    if settings or int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise ConfigError(
            f"{path} is a pipeline, which `resume` runs in one process and without settings",
            hint=f"run `fairlead pipeline {file}`, which takes settings and --ranks",
        )
    stored = read_pipeline(file)
    with enter_project(path, stored.folder) as folder:
        # The stages have stored their paths as they were written then.
        folder = stored.folder if stored.folder.resolve() == folder.resolve() else folder
        return run_pipeline(stored.content, folder=folder, overwrite=False)

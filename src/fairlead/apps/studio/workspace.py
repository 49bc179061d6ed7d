"""The folder that a studio serves, with its labels and the commands that it has started."""

from __future__ import annotations

import itertools
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.processes import Commands
from fairlead.data.sources import read_source
from fairlead.data.sources.labels import FILE, PREFIX, WRITTEN
from fairlead.errors import ConfigError
from fairlead.run.inputs.command import format_value
from fairlead.utils import system

TRAINABLE_ALGORITHMS = ("dpo", "reward", "simpo", "sft")
"""The algorithms that can be trained on labels from the page."""


class Workspace:
    def __init__(self, folder: Path) -> None:
        self.folder = Path(os.path.abspath(folder))
        self.labels = Labels(self.folder / FILE)
        self.commands = Commands(self.folder / ".studio")
        self.labels_folder = (self.folder / FILE).parent
        self.samples_folder = self.labels_folder / "samples"

    def resolve_model(self, name: str) -> str:
        """Turn the name of a run into its path. Other paths and Hub IDs are returned unchanged."""
        return str(self.folder / name) if name and (self.folder / name / "recipe.yaml").is_file() else name

    def build_train_command(self, body: Mapping[str, Any], name: str | None = None) -> tuple[str, list[str]]:
        """Return the name of a new run on a task's labels, and the command-line arguments that start it."""
        algorithm = body["stage"]
        task = body["task"]
        if algorithm not in TRAINABLE_ALGORITHMS:
            raise ConfigError(
                f"cannot train {algorithm!r} on labels", hint=f"choose one of {', '.join(TRAINABLE_ALGORITHMS)}"
            )
        source = f"{PREFIX}{self.folder}/{task}"
        read_source(source, prefer=(WRITTEN,) if algorithm == "sft" else ())  # Raises if there are no usable labels.
        arguments = ["train", algorithm, f"model.path={self.resolve_model(body['model'])}", f"data.path={source}"]
        arguments += [f"run.directory={self.folder}", f"run.name={self._pick_free_name(name or f'{algorithm}-{task}')}"]
        arguments += system.split_command(body.get("settings") or "")
        names = [argument.removeprefix("run.name=") for argument in arguments if argument.startswith("run.name=")]
        return names[-1], arguments

    def build_align_arguments(self, body: Mapping[str, Any]) -> list[str]:
        """Return the settings of `fairlead align` for a new run in this folder."""
        name = (body.get("name") or "").strip() or self._pick_free_name("align")
        if (self.folder / name).is_relative_to(self.labels_folder):
            raise ConfigError(f"the studio keeps its labels in the folder {name}", hint="choose another name")
        values = {"model.path": self.resolve_model(body["model"].strip()), "data.path": body["file"].strip()}
        if body.get("method"):
            values["method"] = body["method"]
        values |= {"run.directory": str(self.folder), "run.name": name}
        extra = system.split_command(body.get("settings") or "")
        if any(setting.startswith(("run.", "run=")) for setting in extra):
            raise ConfigError("the studio starts runs only in its own folder", hint="use the field Name")
        return [*(f"{key}={format_value(value)}" for key, value in values.items()), *extra]

    def _pick_free_name(self, name: str) -> str:
        running = self.commands.states()[0]
        candidates = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
        return next(name for name in candidates if name not in running and not (self.folder / name).exists())

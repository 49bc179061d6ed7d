"""The folder that a studio serves, with its labels and its background jobs."""

from __future__ import annotations

import itertools
import os
import re
from pathlib import Path

from fairlead.apps.studio.jobs import Jobs
from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.names import check_file_name
from fairlead.apps.studio.uploads import hide_upload_folder
from fairlead.data.sources.labels import FILE
from fairlead.errors import ConfigError, FairleadError, RunError
from fairlead.utils import system

RUN_JOB = "run"
"""The kind of the job that trains a run. It has the name of that run."""
CHAT_TASK = "chat"
"""The labelling task that receives the choices of the Chat page."""
_MISSING_MODEL_HINT = "runs in the same folder: .*|check the path; a Hub ID has the form owner/name"


class Workspace:
    def __init__(self, folder: Path) -> None:
        self.folder = Path(os.path.abspath(folder))
        self.private_folder = self.folder / ".studio"
        self.labels_folder = (self.folder / FILE).parent
        self.samples_folder = self.labels_folder / "samples"
        self.uploads_folder = self.labels_folder / "uploads"
        self.exports_folder = self.folder / "exports"
        self.labels = Labels(self.folder / FILE)
        self.jobs = Jobs(self.private_folder / "jobs")

    def find_run(self, name: str) -> Path:
        """Return the directory of a run or a pipeline. Symlinks are followed, since runs may be on another disk."""
        run = Path(os.path.normpath(self.folder / name))
        if self.folder not in run.parents or not is_run(run):
            raise RunError(f"there is no run named {name!r} in {self.folder}", hint="choose one on the Runs page")
        return run

    def find_whole_name(self, name: str) -> str:
        """Return the name of the run that the user started, which for a stage is that of its pipeline."""
        parent = name.partition("/")[0]
        return parent if os.path.isfile(self.folder / parent / "pipeline.yaml") else name

    def resolve_model(self, name: str) -> str:
        """Turn the name of a run into its path. Other paths and Hub IDs are returned unchanged."""
        return str(self.folder / name) if name and os.path.isfile(self.folder / name / "recipe.yaml") else name

    def resolve_policy(self, name: str) -> str:
        """Like `resolve_model`, but raise an error now if the model does not exist or cannot write responses."""
        from fairlead.rollout.policy import require_policy

        if not name.strip():
            raise ConfigError("no model is named", hint="enter the name of a run, a path or a Hub ID")
        try:
            require_policy(path := self.resolve_model(name.strip()))
        except FairleadError as error:
            message, _, hint = self.list_own_runs(str(error)).partition("\nhint: ")
            raise type(error)(message, hint or None) from error
        return path

    def list_own_runs(self, error: str) -> str:
        """The hint for a mistyped model is about the working directory. In the studio, a name means one of its runs."""
        names = ", ".join(sorted(recipe.parent.name for recipe in self.folder.glob("*/recipe.yaml")))
        return re.sub(
            _MISSING_MODEL_HINT, lambda _: f"use a path, a Hub ID or a run of the studio: {names or 'none'}", error
        )

    def check_run_name(self, name: str) -> None:
        """Raise ConfigError unless a new run can have this name."""
        check_file_name(name, "run")
        if not self._is_free(name):
            raise ConfigError(
                f"the name {name} is taken in {self.folder}", hint=f"use another one, such as {self.pick_name(name)}"
            )

    def pick_name(self, name: str) -> str:
        """Return ``name``, with a number if it is taken."""
        candidates = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
        return next(filter(self._is_free, candidates))

    def _is_free(self, name: str) -> bool:
        is_reserved = name.casefold() in (self.labels_folder.name, self.exports_folder.name)
        return not (is_reserved or os.path.lexists(self.folder / name) or self.jobs.is_running(RUN_JOB, name))

    def shorten(self, text: str) -> str:
        """Return a message in which an uploaded file has the name that its owner knows."""
        return hide_upload_folder(text, self.uploads_folder)


def is_run(folder: Path) -> bool:
    return any(os.path.isfile(folder / name) for name in ("recipe.yaml", "pipeline.yaml"))


def split_settings(text: str | None) -> list[str]:
    """Split the field "Other settings" as a shell would."""
    try:
        return system.split_command(text or "")
    except ValueError as error:
        raise ConfigError(
            f"the settings {text} have a quotation mark or a backslash that is not closed",
            hint='close it, as in data.system_prompt="Be brief."',
        ) from error

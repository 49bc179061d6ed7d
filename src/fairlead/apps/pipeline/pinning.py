"""Gives all stages of a pipeline the same rows, even if the user edits the file while it runs.

Otherwise a later stage would split the data anew, and hold out prompts that an earlier one has trained on. Data that
several stages read are therefore copied when the first of them starts. A stage reads that copy only if the original has
changed since, so that messages and recipes normally name the user's own file.
"""

from __future__ import annotations

import shutil
import threading
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.apps.pipeline.markers import read_json
from fairlead.apps.pipeline.spec import PipelineStage
from fairlead.apps.pipeline.task import Task
from fairlead.data.sources import find_workbook, list_data_files
from fairlead.errors import FairleadError, RunError
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.moved import replace_input_paths
from fairlead.run.settings.input_hashes import hash_input, iter_texts
from fairlead.utils import messages

FOLDER = ".inputs"
OVERRIDES_FILE = f"{FOLDER}/overrides.json"
"""For each stage, the settings that point to the copies. Worker processes read it too."""
DATA_KEYS = ("path", "eval_path")


def apply_overrides(stage: PipelineStage) -> PipelineStage:
    """Return the stage with the copies of the data that have changed."""
    overrides = read_json(stage.home / OVERRIDES_FILE).get(stage.name)
    return replace(stage, settings=stage.settings | overrides) if overrides else stage


def _get_data(task: Task) -> dict[str, Any]:
    return {f"data.{key}": task.settings["data"].get(key) for key in DATA_KEYS} if task.resolved else {}


def _list_sources(task: Task) -> set[str]:
    return {name for _, name in iter_texts(_get_data(task)) if not Path(name).is_relative_to(task.stage.home)}


class PinnedData:
    """Use it while the pipeline's folder is locked."""

    def __init__(self, home: Path, tasks: Sequence[Task]) -> None:
        self._home = home
        self._tasks = tasks
        readers = Counter(name for task in tasks for name in _list_sources(task))
        self._shared = {name for name, count in readers.items() if count > 1}
        self._hashes: dict[str, str] = {}
        self._copies: dict[str, str] = {}
        self._changed: dict[str, str] = {}
        """Maps each source that has changed to its copy."""
        self._lock = threading.Lock()
        (home / OVERRIDES_FILE).unlink(missing_ok=True)

    def hold(self, task: Task) -> None:
        """Copy the shared data of a stage that is about to run."""
        with self._lock:
            for name in sorted((_list_sources(task) & self._shared) - self._hashes.keys()):
                if (digest := hash_input(name)) is None:  # Hub data and the studio's labels have revisions instead.
                    continue
                self._hashes[name] = digest
                folder = self._home / FOLDER / digest[:12]
                try:
                    self._copies[name] = _copy_source(name, folder)
                except OSError as error:
                    shutil.rmtree(folder, ignore_errors=True)
                    messages.warn(f"warning: do not edit {name}, which could not be copied: {error.strerror}")

    def follow_changes(self, finished: Sequence[PipelineStage]) -> None:
        """Point all stages to the copy of each source that has changed, including those that have ``finished``."""
        with self._lock:
            unchanged = self._hashes.keys() - self._changed.keys()
            names = [name for name in sorted(unchanged) if _try_hash(name) != self._hashes[name]]
            for name in names:
                if name not in self._copies:
                    raise RunError(f"{name} has changed while the pipeline ran", hint="restore it, and run again")
                self._changed[name] = self._copies[name]
                messages.warn(
                    f"warning: {name} has changed while the pipeline ran. All stages use its earlier content, "
                    f"which is kept in {self._copies[name]}."
                )
            if not names:
                return

            overrides = {task.stage.name: self._list_overrides(task) for task in self._tasks}
            RunDirectory(self._home).write_json(OVERRIDES_FILE, overrides)
            for run in (RunDirectory(stage.folder) for stage in finished if stage.verb == "train"):
                if run.manifest.is_file():
                    replace_input_paths(run, self._changed)

    def _list_overrides(self, task: Task) -> dict[str, Any]:
        def substitute(value: Any) -> Any:
            return list(map(substitute, value)) if isinstance(value, list) else self._changed.get(value, value)

        return {key: substitute(value) for key, value in _get_data(task).items() if substitute(value) != value}

    def release(self) -> None:
        """Delete the copies that no stage refers to."""
        (self._home / OVERRIDES_FILE).unlink(missing_ok=True)
        manifests = [read_json(task.stage.folder / "manifest.json") for task in self._tasks]
        settings = [*(task.settings for task in self._tasks), *(manifest.get("inputs") for manifest in manifests)]
        used = {part for _, name in iter_texts(settings) if FOLDER in name for part in Path(name).parts}
        folder = self._home / FOLDER
        copies = list(folder.glob("*"))
        unused = [copy for copy in copies if copy.name not in used]
        for path in [folder] if unused == copies else unused:
            shutil.rmtree(path, ignore_errors=True)


def _try_hash(name: str) -> str | None:
    try:
        return hash_input(name)
    except FairleadError:  # For example, the sheet was renamed.
        return None


def _copy_source(name: str, folder: Path) -> str:
    """Return the name under which the copy is read."""
    source = find_workbook(name) or Path(name)
    target = folder / source.resolve().name if source.is_dir() else folder / source.name
    files = {source / each: target / each for each in list_data_files(source)} if source.is_dir() else {source: target}
    for original, copy in files.items():
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(original, copy)
    return str(target) if Path(name).exists() else f"{target}:{name.rpartition(':')[2]}"

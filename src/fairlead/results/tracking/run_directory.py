"""The folder with a run's files. Training writes it, and reports read nothing else.

Files are replaced atomically or appended to by line, so they remain readable after a crash at any moment. Their
content is described in ``docs/reference/run-directory.md``.
"""

from __future__ import annotations

import errno
import json
import math
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any, Self

import yaml

from fairlead.config.files import read_mapping
from fairlead.errors import RunError
from fairlead.results.tracking import upgrade
from fairlead.utils import files

IN_MEMORY = "given in Python"
"""In the manifest, this is the path of an input that was passed as an object."""
REPLACED = "_replaced"
MARKER = ".stage.json"
"""The file in the folder of a pipeline's stage that records its settings, and the hashes of its inputs and result."""

_FILES_WITH_STEPS = (
    "metrics.jsonl",
    "samples.jsonl",
    "eval_prompts.jsonl",
    "alarms.jsonl",
    "heldout.jsonl",
    "first_epoch.jsonl",
    "interventions.jsonl",
)

_HINTS = {
    errno.ENOSPC: "the disk is full: free some space, then continue with `fairlead resume`",
    errno.EDQUOT: "your quota is used up: free some space, then continue with `fairlead resume`",
    errno.EROFS: "the file system is read-only: set run.directory to a writable folder",
    errno.EACCES: "you have no permission there: set run.directory to a writable folder",
    errno.EPERM: "you have no permission there: set run.directory to a writable folder",
    errno.EEXIST: "a file of that name exists: choose another name, or remove it",
    errno.ENOTDIR: "part of the path is a file: set run.directory to another folder",
}


@contextmanager
def _explain_errors(action: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        hint = _HINTS.get(error.errno or 0, "check that the folder exists and is writable")
        raise RunError(f"cannot {action} {path}: {error.strerror or error}", hint) from error


def _replace_non_finite(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _replace_non_finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_non_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def _encode(value: Any, indent: int | None = None) -> bytes:
    text = json.dumps(_replace_non_finite(value), ensure_ascii=False, allow_nan=False, indent=indent)
    # A lone surrogate has no UTF-8, but its backslash escape is valid JSON.
    return text.encode("utf-8", "backslashreplace") + b"\n"


@dataclass(frozen=True, slots=True)
class RunDirectory:
    """A run's folder. Every file system failure is raised as a ``RunError`` with a hint."""

    path: Path

    @property
    def recipe(self) -> Path:
        return self.path / "recipe.yaml"

    @property
    def manifest(self) -> Path:
        return self.path / "manifest.json"

    @property
    def metrics(self) -> Path:
        return self.path / "metrics.jsonl"

    @property
    def samples(self) -> Path:
        return self.path / "samples.jsonl"

    @property
    def log(self) -> Path:
        return self.path / "train.log"

    @property
    def alarms(self) -> Path:
        return self.path / "alarms.jsonl"

    @property
    def summary(self) -> Path:
        return self.path / "summary.json"

    @property
    def snapshots(self) -> Path:
        """The weights that vLLM servers load. The folder is removed when the run finishes."""
        return self.path / "snapshots"

    @property
    def rounds(self) -> Path:
        return self.path / "rounds"

    @property
    def checkpoints(self) -> Path:
        return self.path / "checkpoints"

    @property
    def model(self) -> Path:
        return self.path / "model"

    @property
    def best(self) -> Path:
        """The model that `fairlead salvage` has found, as a run."""
        return self.path / "best"

    @property
    def is_checking(self) -> bool:
        """Whether the trained model is saved, but the run has yet to judge it."""
        if not self.recipe.is_file() or not self.model.is_dir():
            return False
        return not self.summary.is_file() or self.read_json("summary.json").get("status") != "finished"

    @property
    def candidates(self) -> Path:
        """Earlier weights to select from. A finished run keeps them only for `fairlead salvage`."""
        return self.path / "candidates"

    @property
    def calibration(self) -> Path:
        """The file with the measurements that the interventions took before the first step."""
        return self.path / "calibration.json"

    @property
    def interventions(self) -> Path:
        """Every action of an intervention, with its step and its reason."""
        return self.path / "interventions.jsonl"

    @property
    def evaluation(self) -> Path:
        return self.path / "evaluation"

    @property
    def report(self) -> Path:
        return self.path / "report.html"

    def find_replaced_folder(self, name: str) -> Path:
        """Return a new path in `_replaced/`, which keeps the models and stages that something else has replaced."""
        folder = self.path / REPLACED
        with _explain_errors("create", folder):
            folder.mkdir(exist_ok=True)
        return next(path for number in count(1) if not (path := folder / f"{name}-{number}").exists())

    @classmethod
    def create(cls, path: Path | str, recipe: str) -> Self:
        """Create a run for ``recipe``, the resolved recipe as YAML. An existing run of the same recipe is left as it
        is.

        Raises ``RunError`` if the folder contains anything else, apart from hidden files.
        """
        run = cls(Path(path))
        with _explain_errors("create", run.path):
            run.path.mkdir(parents=True, exist_ok=True)
            present = sorted(entry.name for entry in run.path.iterdir() if not entry.name.startswith("."))
            same = run.recipe.exists() and run.recipe.read_bytes() == recipe.encode("utf-8")
        if not present:
            run.write_text("recipe.yaml", recipe)
        elif not same:
            names = ", ".join(present[:4]) + (" ..." if len(present) > 4 else "")
            content = "a run with a different recipe" if run.recipe.exists() else "files that do not belong to a run"
            resume = f"resume that run with `fairlead resume {path}`, " if run.recipe.exists() else ""
            raise RunError(
                f"{path} already contains {content}: {names}", f"choose another name, {resume}or remove {path}"
            )
        return run

    @classmethod
    def open(cls, path: Path | str) -> Self:
        """Return an existing run. Raises ``RunError`` if there is none."""
        run = cls(Path(path))
        if not run.recipe.is_file():
            siblings = sorted(str(recipe.parent) for recipe in run.path.parent.glob("*/recipe.yaml"))
            raise RunError(
                f"{path} is not a run: it has no recipe.yaml",
                f"runs in the same folder: {', '.join(siblings) or 'none'}",
            )
        return run

    def write_text(self, name: str, text: str) -> None:
        """Replace a file atomically, so that a reader sees either the old or the new content."""
        self.write_bytes(name, text.encode("utf-8"))

    def write_json(self, name: str, value: Any) -> None:
        """Replace a file atomically with JSON. Non-finite numbers are written as ``null``."""
        self.write_bytes(name, _encode(value, indent=2))

    def append(self, name: str, rows: Iterable[Mapping[str, Any]]) -> None:
        """Append one line per row, without buffering. Either all rows are written, or none."""
        path = self.path / name
        data = b"".join(map(_encode, rows))
        with _explain_errors("write", path), path.open("ab", buffering=0) as file:
            end = file.seek(0, os.SEEK_END)
            try:
                while data:
                    data = data[file.write(data) :]
            except OSError:
                with suppress(OSError):
                    file.truncate(end)  # A partial line would corrupt the next one.
                raise

    def read_json(self, name: str) -> dict[str, Any]:
        """Read an object that ``write_json`` wrote. Raises ``RunError`` if the file is damaged."""
        path = self.path / name
        with _explain_errors("read", path):
            data = path.read_bytes()
        hint = "restore it, or start a new run under another run.name"
        try:
            value = json.loads(data)
        except ValueError as error:
            raise RunError(f"{path} is damaged: {error}", hint) from error
        if not isinstance(value, dict):
            raise RunError(f"{path} is damaged: it is not a JSON object", hint)
        return value

    def read_recipe(self) -> dict[str, Any]:
        """Return the run's settings in today's form. Raises ``ConfigError`` if the file is damaged."""
        return upgrade.upgrade_recipe(read_mapping(self.recipe)[0], self.read_calibration(), self._read_last_state())

    def read_manifest(self) -> dict[str, Any]:
        """Return the manifest in today's form. It is empty until the run is ready for its first step."""
        if not self.manifest.is_file():
            return {}
        recipe = read_mapping(self.recipe)[0] if self.recipe.is_file() else {}
        stored = self.read_json(self.manifest.name)
        return upgrade.upgrade_manifest(stored, recipe, self.read_calibration(), self._read_last_state())

    def read_calibration(self) -> dict[str, Any]:
        """Return what each intervention has measured before the first step."""
        if self.calibration.is_file():
            return self.read_json(self.calibration.name)
        if (self.path / upgrade.FORMER_CALIBRATION_FILE).is_file():
            return upgrade.upgrade_calibration(self.read_json(upgrade.FORMER_CALIBRATION_FILE))
        return {}

    def _read_last_state(self) -> dict[str, Any]:
        for file in sorted(self.checkpoints.glob("step-*/state.json"), reverse=True):
            with suppress(RunError):  # Resuming reports a damaged checkpoint, and uses the previous one too.
                return self.read_json(str(file.relative_to(self.path)))
        return {}

    def store_upgrade(self) -> None:
        """Write the manifest and the recipe in today's form, and keep the originals. The caller must have the lock.

        Checkpoints and rounds are converted only in memory, so that their checksums hold.
        """
        # The manifest comes first, because only the original recipe shows what the run continues without.
        manifest = self.read_manifest()
        if manifest and manifest != self.read_json(self.manifest.name):
            self.keep_original(self.manifest)
            self.write_json(self.manifest.name, manifest)

        recipe = self.read_recipe()
        if recipe != read_mapping(self.recipe)[0]:
            self.keep_original(self.recipe)
            self.write_text(self.recipe.name, yaml.safe_dump(recipe, sort_keys=False, allow_unicode=True))

    def keep_original(self, file: Path) -> None:
        """Before a file is replaced, copy it to the run's folder, as `recipe.yaml` to `recipe.original.yaml`."""
        original = self.path / f"{file.stem}.original{file.suffix}"
        if not original.exists():
            self.write_bytes(original.name, file.read_bytes())

    def read_jsonl(self, name: str) -> list[dict[str, Any]]:
        """Return the rows of a file, or none if it is missing. A last line that a crash left incomplete is skipped."""
        return [row for _, row in self._read_lines(name)]

    def truncate_after(self, step: int) -> None:
        """Remove the lines that were written after ``step``, from which the run resumes."""
        for name in _FILES_WITH_STEPS:
            kept = b"".join(line + b"\n" for line, row in self._read_lines(name) if row["step"] <= step)
            path = self.path / name
            if path.exists() and path.read_bytes() != kept:
                self.write_bytes(name, kept)

    def clear_leftovers(self) -> None:
        """Remove the partial files of killed processes. The caller must have the lock."""
        for pattern in (".*.tmp", ".writing-*", "checkpoints/.writing-*", "rounds/*/.*.tmp", "rounds/*/.writing-*"):
            for path in self.path.glob(pattern):
                with _explain_errors("remove", path):
                    if path.is_dir():
                        shutil.rmtree(path)
                    else:
                        path.unlink()

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Prevent other processes from training here. The lock is released when the process ends, even if it is
        killed.
        """
        path = self.path / ".lock"
        stack = ExitStack()
        with _explain_errors("lock", path):
            try:
                stack.enter_context(files.lock(path))
            except files.InUse as error:
                raise RunError(
                    f"{self.path} is in use by process {error}",
                    "wait until it ends, stop it, or choose another name for this run",
                ) from error
        with stack:
            yield

    def write_bytes(self, name: str, data: bytes) -> None:
        path = self.path / name
        with _explain_errors("write", path), files.atomic_write(path) as file:
            file.write(data)

    def _read_lines(self, name: str) -> Iterator[tuple[bytes, dict[str, Any]]]:
        path = self.path / name
        with _explain_errors("read", path):
            # A text may contain U+0085 or U+2028, at which str.splitlines() would split.
            lines = path.read_bytes().split(b"\n") if path.exists() else []
        for number, line in enumerate(lines, start=1):
            try:
                row = json.loads(line) if line else None
            except ValueError as error:
                if number < len(lines):
                    raise RunError(f"{path}, line {number} is not JSON: {error}", "fix or remove that line") from error
                row = None
            if row is not None:
                yield line, row

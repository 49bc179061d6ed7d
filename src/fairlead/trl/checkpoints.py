"""Writes the folders `checkpoint-N` that scripts expect in `output_dir`, and finds the run that one belongs to.

Such a folder has a model that transformers or peft can load. The state for resuming stays in the run's checkpoint.
"""

from __future__ import annotations

import itertools
import json
import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from safetensors import SafetensorError

from fairlead.errors import RunError, describe_error
from fairlead.results.tracking import RunDirectory
from fairlead.training.checkpoint import list_checkpoints
from fairlead.trl.saving import BackgroundUpload, write_model
from fairlead.utils import messages
from fairlead.utils.files import move

LINK_FILE = "fairlead_run.json"


@dataclass(frozen=True, slots=True)
class _Folder:
    path: Path
    run: str
    """The name of its run, which is in the same `output_dir`."""
    step: int
    is_scheduled: bool
    """Whether TRL would have saved it. Any other is kept only while it is the newest or the best."""


def _read_folder(path: Path) -> _Folder | None:
    link = path / LINK_FILE
    return _Folder(path, **json.loads(link.read_text("utf-8"))) if link.is_file() else None


def _list_folders(run: Path) -> list[_Folder]:
    folders = filter(None, map(_read_folder, run.parent.glob("checkpoint-*")))
    return sorted((each for each in folders if each.run == run.name), key=lambda each: each.step)


class CheckpointFolders:
    """The folders of one run. Only the main process writes and uploads them."""

    def __init__(self, trainer: Any, run: Path) -> None:
        self._trainer = trainer
        self._run = run
        self._upload = BackgroundUpload(trainer)

    def locate(self, step: int) -> Path:
        return self._run.parent / f"checkpoint-{step}"

    def write(self, *, is_scheduled: bool) -> None:
        """Save the present step. A failure does not end the run, whose own checkpoint is complete."""
        trainer = self._trainer
        if not trainer.is_world_process_zero():
            return
        step = trainer.state.global_step
        path = self.locate(step)
        temporary = self._run / ".writing-checkpoint"
        try:
            write_model(trainer, temporary)
            trainer.state.save_to_json(str(temporary / "trainer_state.json"))
            link = {"run": self._run.name, "step": step, "is_scheduled": is_scheduled}
            (temporary / LINK_FILE).write_text(json.dumps(link), "utf-8")
            self._make_room(path)
            move(temporary, path)
        except (OSError, SafetensorError) as error:
            shutil.rmtree(temporary, ignore_errors=True)
            messages.warn(f"warning: {path} was not written: {describe_error(error)}")
            return

        if (
            is_scheduled
            and trainer.args.push_to_hub
            and trainer.args.hub_strategy != "end"
            and step < trainer.state.max_steps
        ):
            self._upload.start(path, f"Training in progress, step {step}", [LINK_FILE, "trainer_state.json"])
        self._prune(step)

    def _make_room(self, path: Path) -> None:
        """Move the folders of earlier runs into those runs, so that `get_last_checkpoint` finds the present one."""
        for folder in filter(None, map(_read_folder, list(path.parent.glob("checkpoint-*")))):
            if folder.run != self._run.name:
                target = path.parent / folder.run / folder.path.name
                shutil.rmtree(target, ignore_errors=True)
                target.parent.mkdir(exist_ok=True)
                move(folder.path, target)
                messages.log(f"{folder.path} belongs to an earlier run, and is now {target}")
            elif folder.path == path:
                shutil.rmtree(path)
        if path.exists() and any(path.iterdir()):
            raise FileExistsError("Fairlead did not write the folder of that name, and leaves it as it is")

    def _prune(self, step: int) -> None:
        folders = _list_folders(self._run)
        kept = {step, self._trainer.state.best_global_step or step}
        scheduled = [each.step for each in folders if each.is_scheduled and each.step <= step]
        limit = self._trainer.args.save_total_limit or len(scheduled)
        for earlier in reversed(scheduled):
            if len(kept.intersection(scheduled)) < limit:
                kept.add(earlier)
        for folder in folders:
            if folder.step not in kept and not self._upload.is_reading(folder.path):
                shutil.rmtree(folder.path, ignore_errors=True)

    def close(self) -> None:
        """Wait for the last upload, and remove the folder that it may have kept."""
        self._upload.wait()
        if self._trainer.is_world_process_zero():
            self._prune(self._trainer.state.global_step)


def locate_new_run(args: Any) -> Path:
    """Return the first free folder. A new run never overwrites an earlier one."""
    latest, free = _find_latest_run(args)
    if latest is not None and not latest.model.is_dir():
        messages.warn(f"warning: {latest.path} is unfinished; resume_from_checkpoint=True would continue it")
    return free


def _find_latest_run(args: Any) -> tuple[RunDirectory | None, Path]:
    name = Path(args.run_name or "run").name
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    folders = (RunDirectory(Path(args.output_dir, each)) for each in names)
    latest = None
    while (free := next(folders)).recipe.is_file():
        latest = free
    return latest, free.path


def locate_checkpoint(args: Any, checkpoint: bool | str | Path) -> tuple[Path, int | None]:
    """Return the run that `resume_from_checkpoint` names, and the step, which is None for the run's newest one."""
    path = Path(str(checkpoint))
    named_step = re.fullmatch(r"(?:step|checkpoint)-(\d+)", path.name)
    step = int(named_step[1]) if named_step else None
    if named_step and (path.parent.parent / "recipe.yaml").is_file():
        return path.parent.parent, step

    run = _find_latest_run(args)[0]
    if folder := _read_folder(path):
        was_moved = (path.parent / "recipe.yaml").is_file() and path.parent.name == folder.run
        run = RunDirectory(path.parent if was_moved else path.parent / folder.run)
        if [folder] == _list_folders(run.path)[-1:]:  # The process may have been killed before it wrote a later one.
            step = None
    elif named_step and (path / "trainer_state.json").is_file():
        run = None
    if run is None or not list_checkpoints(run.checkpoints):
        raise RunError(
            f"resume_from_checkpoint={checkpoint}, but Fairlead has no such checkpoint in {args.output_dir}",
            hint="remove the argument. To start from a checkpoint of TRL, pass its folder as the model",
        )
    if not named_step and str(checkpoint).lower() != "true" and path not in (run.path, run.path.parent):
        raise RunError(f"{checkpoint} is not a checkpoint", hint=f"pass True, or a folder in {run.checkpoints}")
    return run.path, step

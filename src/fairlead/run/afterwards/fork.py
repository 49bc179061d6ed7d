"""Resumes a run from a checkpoint, or forks a new run with other settings from it."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.config.files import parse_override
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import CheckpointError, ConfigError, DataError, MemoryLimitError, ModelError, RunError
from fairlead.results.diagnostics import damage, user_metric
from fairlead.results.diagnostics.overoptimisation import assess_run
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.tracking import RunDirectory, tree_sha256
from fairlead.results.tracking.moved import update_moved_paths
from fairlead.results.tracking.run_directory import MARKER
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.loading.manifest import fingerprint_inputs, format_now, require_objects
from fairlead.run.settings.identity import flatten_recipe, is_free
from fairlead.run.settings.resolve import resolve
from fairlead.run.train import RunResult, run_stage
from fairlead.training.checkpoint import WEIGHTS_PREFIX, list_checkpoints, verify
from fairlead.utils import messages
from fairlead.utils.files import move

_WEIGHTS = "the checkpoint contains the weights of this model"
_RECORDS = "the checkpoint stores a position in these records"
_OPTIMIZER = "the checkpoint contains the state of this optimizer"
FIXED_SETTINGS = {
    "algorithm": "the checkpoint contains the state of this algorithm",
    "seed": "the order of the records and all sampling depend on it",
    "threads": "a run keeps the number of CPU threads that it started with",
    **{
        f"model.{key}": _WEIGHTS
        for key in ("path", "scratch", "tokenizer", "add_tokens", "adapter", "quantize", "num_layers_unfrozen")
    },
    "model.roles": _WEIGHTS,
    "model.dtype": _WEIGHTS,
    "data": _RECORDS,
    "train.batch_size": _RECORDS,
    "train.micro_batch_tokens": "the checkpoint stores the micro-batch size, which does not affect the results",
    "train.best_metric": "the best checkpoint so far was chosen by it",
    "optim.name": _OPTIMIZER,
    "optim.state_dtype": _OPTIMIZER,
}
"""The settings that a checkpoint's state depends on, each with the reason why a fork cannot change it."""
CHANGEABLE_SETTINGS = ("data.workers", "data.cache", "data.eval_path")
"""The exceptions to `FIXED_SETTINGS`."""


def resume(path: Path, settings: Sequence[str] = ()) -> RunResult:
    """Resume a run from its last checkpoint. With ``at=STEP``, go back to that step and resume there.

    Raises ConfigError for a setting that could affect the result, and RunError for a step without a checkpoint.
    """
    directory = RunDirectory.open(path)
    update_moved_paths(directory)
    recipe = directory.read_recipe()
    overrides = dict(map(parse_override, settings))
    step = overrides.pop("at", None)
    if fixed := [key for key in overrides if not is_free(key)]:
        raise ConfigError(
            f"resume takes no settings that could affect the result, got {', '.join(fixed)}",
            hint=f"fairlead fork {path} at=STEP {' '.join(f'{key}=...' for key in fixed)}",
        )
    require_objects(directory)
    with enter_project(directory.path, get_location(recipe, directory)) as folder:
        directory = RunDirectory(folder)
        resolved = _filter_warnings(resolve(recipe, overrides), directory)
        with nullcontext() if step is None else rewind(directory, _parse_step(step)):
            return run_stage(resolved, folder=folder)


def fork(path: Path, settings: Sequence[str]) -> RunResult:
    """Start a new run with changed settings from the checkpoint ``at=STEP`` of another, or resume that fork.

    By default the fork is created next to its parent as ``NAME-at-STEP``. Its manifest names the parent and the hash
    of the checkpoint. Raises ConfigError for settings that the checkpoint's state depends on, and RunError for a step
    without a checkpoint.
    """
    parent = RunDirectory.open(path)
    update_moved_paths(parent)
    overrides = dict(map(parse_override, settings))
    if "at" not in overrides:
        raise ConfigError("fork needs the step to start from, at=STEP", hint=_describe_checkpoints(parent))
    step = _parse_step(overrides.pop("at"))
    require_objects(parent, available=["reward"] if any(key.endswith(".reward") for key in overrides) else [])
    origin = {"run": str(parent.path), "step": step, "checkpoint": tree_sha256(_find_checkpoint(parent, step))}
    parent_recipe = parent.read_recipe()
    location = {"run.directory": str(parent.path.parent), "run.name": f"{parent.path.resolve().name}-at-{step}"}
    resolved = _filter_warnings(resolve(parent_recipe, location | overrides), parent, overrides)
    _check_changes(parent_recipe, resolved, step)
    run = resolved.recipe.run
    child = RunDirectory(Path(run.directory) / str(run.name))
    is_new = not child.path.exists()
    if is_new:
        _copy_run(parent, child, step, resolved, origin)
        with messages.recording_to(child.log):
            messages.log(f"{child.path}: forked from {parent.path} after step {step}")
    elif not child.manifest.is_file() or child.read_json("manifest.json").get("parent") != origin:
        raise RunError(
            f"{child.path} already exists, and is not a fork of {parent.path} at step {step}", "choose another run.name"
        )
    try:
        return run_stage(resolved)
    except (ConfigError, DataError, ModelError, CheckpointError, RunError):
        if is_new and [_get_step(folder) for folder in list_checkpoints(child.checkpoints)][-1:] == [step]:
            shutil.rmtree(child.path)  # The fork never started, and the corrected command will need its name.
        raise


def get_location(recipe: Mapping[str, Any], directory: RunDirectory) -> Path:
    """Return where a run is according to its stored recipe."""
    run = recipe.get("run") or {}
    return Path(str(run.get("directory", "runs")), str(run.get("name") or directory.path.resolve().name))


@contextmanager
def enter_project(path: Path, relative: Path) -> Iterator[Path]:
    """Change to the folder that a run's paths are relative to, and yield the run's ``path`` from there.

    The folder is derived from ``relative``, the location in the run's settings, so it is found after a move.
    """
    absolute = path.resolve()
    project = Path(*absolute.parts[: -len(relative.parts)])
    if relative.is_absolute() or project / relative != absolute or project == Path.cwd():
        yield path
        return
    sys.path.append(str(project))  # A reward function may be defined in a module there.
    try:
        with chdir(project):
            yield relative
    finally:
        sys.path.remove(str(project))


def _filter_warnings(resolved: ResolvedRecipe, original: RunDirectory, changed: Iterable[str] = ()) -> ResolvedRecipe:
    """Drop the warnings about settings that the user never chose. A run's recipe.yaml lists every setting."""
    notes = original.read_json("manifest.json")["notes"] if original.manifest.is_file() else ()
    kept = (warning for warning in resolved.warnings if warning in notes or warning.partition(" ")[0] in changed)
    return replace(resolved, warnings=tuple(kept))


@contextmanager
def rewind(directory: RunDirectory, step: int) -> Iterator[None]:
    """Take a run back to a step, for a block that resumes it. If the run refuses to resume, this is undone.

    Its later models are moved to `_replaced/` as a run of their own. If this is killed, the run can still be resumed.
    """
    if (directory.path / MARKER).is_file() and directory.model.is_dir():
        raise RunError(
            f"{directory.path} is a finished stage of a pipeline, whose later stages and verdict depend on its model",
            hint=f"continue a copy with `fairlead fork {directory.path} at={step} run.directory=runs`",
        )

    with directory.lock(), messages.recording_to(directory.log):
        checkpoint = _find_checkpoint(directory, step)
        aside = RunDirectory(directory.find_replaced_folder("before-resume"))
        moved = _set_aside(directory, aside, checkpoint)

    is_refused = False
    try:
        yield
    except (ConfigError, DataError, ModelError, CheckpointError, RunError, MemoryLimitError):
        has_progressed = directory.model.is_dir() or list_checkpoints(directory.checkpoints)[-1:] != [checkpoint]
        is_refused = not has_progressed
        raise
    finally:
        if is_refused:
            _put_back(directory, aside, moved)
        for folder in (aside.checkpoints, aside.rounds) if aside.model.is_dir() else (aside.path,):
            shutil.rmtree(folder, ignore_errors=True)
        with suppress(OSError):  # It is not empty if it has a model.
            aside.path.parent.rmdir()


def _set_aside(directory: RunDirectory, aside: RunDirectory, checkpoint: Path) -> list[Path]:
    """Move what was written after a checkpoint, and return the relative paths. The settings and logs are copied."""
    step = _get_step(checkpoint)
    results = [directory.summary, directory.model, directory.best, directory.evaluation, directory.report]
    results += [directory.path / name for name in (damage.FILE_NAME, user_metric.FILE_NAME)]

    # Results go first, then the newest checkpoints, then rounds, so what remains is always a consistent run.
    later = [path for path in results if path.exists()]
    later += [path for path in reversed(list_checkpoints(directory.checkpoints)) if _get_step(path) > step]
    later += [path for path in _list_rounds(directory) if int(path.name) >= _read_next_round(checkpoint)]
    names = [path.relative_to(directory.path) for path in later]

    kept = f"; its later model is kept in {aside.path}" if directory.model.is_dir() else ""
    messages.log(f"{directory.path} goes back to step {step}{kept}")
    aside.path.mkdir()
    for file in directory.path.glob("[!.]*"):
        if file.is_file() and file not in later:
            shutil.copyfile(file, aside.path / file.name)
    for name in names:
        (aside.path / name).parent.mkdir(exist_ok=True)
        move(directory.path / name, aside.path / name)
    return names


def _put_back(directory: RunDirectory, aside: RunDirectory, names: Sequence[Path]) -> None:
    for log in aside.path.glob("*.jsonl"):
        move(log, directory.path / log.name)
    for name in reversed(names):
        shutil.rmtree(directory.path / name, ignore_errors=True)  # The run may have begun this round again.
        move(aside.path / name, directory.path / name)
    messages.log(f"{directory.path} is as it was before")


def _copy_run(
    parent: RunDirectory, child: RunDirectory, step: int, resolved: ResolvedRecipe, origin: Mapping[str, Any]
) -> None:
    """Copy the parent up to a step. The child's folder appears atomically."""
    checkpoint = _find_checkpoint(parent, step)
    manifest = parent.read_manifest()
    temporary = RunDirectory(child.path.with_name(f".forking-{child.path.name}"))
    shutil.rmtree(temporary.path, ignore_errors=True)
    try:
        _copy_folder(checkpoint, temporary.checkpoints / checkpoint.name)
        for folder in _list_rounds(parent):
            if int(folder.name) < _read_next_round(checkpoint):
                _copy_folder(folder, temporary.rounds / folder.name)
        for folder in list_checkpoints(parent.candidates):
            if _get_step(folder) <= step:
                _copy_folder(folder, temporary.candidates / folder.name)
        for log in parent.path.glob("*.jsonl"):
            shutil.copyfile(log, temporary.path / log.name)
        temporary.truncate_after(step)
        for kept in _list_kept_checkpoints(parent, temporary, checkpoint):
            _copy_folder(kept, temporary.checkpoints / kept.name)
        parent_reward = resolve(parent.recipe).recipe.common.reward
        if parent_reward == resolved.recipe.common.reward:
            if calibration := parent.read_calibration():
                temporary.write_json(temporary.calibration.name, calibration)
        else:
            # Scores of different rewards must not be compared in the verdict.
            rows = [row | {"setup": None} for row in temporary.read_jsonl("heldout.jsonl")]
            temporary.write_text("heldout.jsonl", "".join(f"{json.dumps(row)}\n" for row in rows))
        temporary.write_text("recipe.yaml", resolved.as_yaml())
        inputs = _inherit_inputs(manifest["inputs"], resolved)
        changes = {"name": child.path.name, "created": format_now(), "parent": origin, "inputs": inputs, "notes": []}
        temporary.write_json("manifest.json", manifest | changes)
        if problem := verify(temporary.checkpoints / checkpoint.name):
            raise RunError(f"{checkpoint} changed while it was copied: {problem}", "run the same command again")
        move(temporary.path, child.path)
    except OSError as error:
        raise RunError(
            f"{child.path} could not be written: {error}", "free some disk space, or choose another run.name"
        ) from error
    finally:
        shutil.rmtree(temporary.path, ignore_errors=True)


def _copy_folder(source: Path, target: Path) -> None:
    """Copy the content without the permissions, because the fork of a read-only run must be able to delete it."""
    target.mkdir(parents=True)
    for path in source.iterdir():
        (_copy_folder if path.is_dir() else shutil.copyfile)(path, target / path.name)


def _list_kept_checkpoints(parent: RunDirectory, child: RunDirectory, checkpoint: Path) -> list[Path]:
    """Return the parent's earlier checkpoints that a fork may go back to when it saves its model."""
    state = json.loads((checkpoint / "state.json").read_text("utf-8"))
    assessment = assess_run(read_run(child.path))
    steps = {state["checkpointer"]["best_step"], assessment and assessment.best_step} - {_get_step(checkpoint)}
    folders = [*list_checkpoints(parent.checkpoints), *parent.checkpoints.glob(f"{WEIGHTS_PREFIX}*")]
    return [folder for folder in folders if int(folder.name.rpartition("-")[2]) in steps]


def _inherit_inputs(parent_inputs: Mapping[str, Any], resolved: ResolvedRecipe) -> dict[str, Any]:
    """Return the fork's inputs. One with the parent's path keeps the parent's hash, so that a change is noticed."""
    return {
        name: parent_inputs[name] if parent_inputs.get(name, {}).get("path") == entry["path"] else entry
        for name, entry in fingerprint_inputs(resolved.recipe, PythonInputs(), parent_inputs).items()
    }


def _check_changes(parent_recipe: Mapping[str, Any], resolved: ResolvedRecipe, step: int) -> None:
    old = flatten_recipe(resolve(parent_recipe).as_dict())
    new = flatten_recipe(resolved.as_dict())
    for key in sorted(key for key in old.keys() | new.keys() if old.get(key) != new.get(key)):
        rules = [rule for rule in FIXED_SETTINGS if key == rule or key.startswith(f"{rule}.")]
        if rules and key not in CHANGEABLE_SETTINGS:
            raise ConfigError(
                f"{key} cannot be changed in a fork: {FIXED_SETTINGS[rules[0]]}",
                hint="start a new run from this run's model instead, with model.path=RUN",
            )
    steps = resolved.recipe.train.steps
    if steps is not None and steps < step:
        raise ConfigError(f"train.steps={steps} is before step {step}, where the fork begins", hint="raise train.steps")


def _find_checkpoint(directory: RunDirectory, step: int) -> Path:
    """Return the intact checkpoint of a step, or raise a RunError that lists the available ones."""
    for folder in list_checkpoints(directory.checkpoints):
        if _get_step(folder) == step:
            if problem := verify(folder):
                raise RunError(problem, hint=_describe_checkpoints(directory))
            return folder
    raise RunError(f"{directory.path} has no checkpoint of step {step}", hint=_describe_checkpoints(directory))


def _describe_checkpoints(directory: RunDirectory) -> str:
    steps = ", ".join(str(_get_step(folder)) for folder in list_checkpoints(directory.checkpoints))
    available = f"there are checkpoints of steps {steps}" if steps else "there are no checkpoints"
    return f"{available}; train.keep_checkpoints sets how many are kept"


def _read_next_round(checkpoint: Path) -> int:
    """Return the first round that had not started at a checkpoint. This is 0 for an offline run."""
    source = json.loads((checkpoint / "state.json").read_text("utf-8"))["source"]
    return source.get("round", 0) + bool(source.get("position"))


def _list_rounds(directory: RunDirectory) -> list[Path]:
    return [path for path in sorted(directory.rounds.glob("*")) if path.name.isdigit()]


def _get_step(checkpoint: Path) -> int:
    return int(checkpoint.name.removeprefix("step-"))


def _parse_step(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or value < 0:
        raise ConfigError(f"at={value} is not the number of a step", hint="for example at=100")
    return value

"""Run the stages of a pipeline in order, and skip those that are up to date.

A stage is up to date if its ``.stage.json`` marks it as finished, the hash of its inputs is unchanged, and its
result still exists. The hash covers the resolved settings, the content of the files that they name, and the results
of the stages that they refer to. It does not cover paths, so a pipeline folder can be moved.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import yaml

from fairlead._compat.recipes import drop_added_defaults, is_equivalent_recipe, resolve_as_releases
from fairlead._compat.releases import BUILTIN_REWARD_HASHES
from fairlead.apps.pipeline.markers import MARKER, OMITTED_FILE, list_subject_runs, read_json, read_omitted
from fairlead.apps.pipeline.processes import WorkerPool, run_stages
from fairlead.apps.pipeline.ranks import check_ranks, run_on_ranks
from fairlead.apps.pipeline.spec import (
    INPUTS,
    MAKES_FOLDER,
    WRITES_FILE,
    Pipeline,
    PipelineStage,
    read_pipeline,
    require_inputs,
)
from fairlead.apps.pipeline.steps import STAGE_RESOLVERS, get_report_path, isolate_stage
from fairlead.config.resolve import ResolvedRecipe
from fairlead.data.sources import get_revision, is_labels, pin_revision
from fairlead.errors import FairleadError, Interrupted, RunError
from fairlead.results.tracking import RunDirectory, file_sha256, tree_sha256
from fairlead.run.interventions.objective import preview_job, preview_objective
from fairlead.run.preflight import require_packages
from fairlead.utils import messages, system
from fairlead.utils.files import move

FORMAT_VERSION = 1
OMITTED = "omitted"
"""The status, and the output, of a stage whose condition does not hold."""
_OMITTED_LOCK = threading.Lock()


@dataclass(frozen=True, slots=True)
class _Task:
    stage: PipelineStage
    settings: dict[str, Any]
    """The fully resolved settings."""
    call: Callable[[], Any]
    resolved: ResolvedRecipe | None = None

    @property
    def readings(self) -> list[dict[str, Any]]:
        """The settings as each version resolves them. A stage that any version finished is not run again."""
        if self.resolved is None:
            return [self.settings]
        return [self.settings | reading for reading in resolve_as_releases(self.resolved).values()]


def plan(
    source: str | Path | Mapping[str, Any],
    overrides: Sequence[str] | Mapping[str, Any] = (),
    *,
    folder: Path | None = None,
) -> list[tuple[str, str, dict[str, Any]]]:
    """Return the name, command and resolved settings of each stage without running anything.

    Raises the same validation errors as ``run_pipeline``.
    """
    tasks = map(_resolve_task, read_pipeline(source, overrides, folder).stages)
    return [(task.stage.name, task.stage.verb, task.settings) for task in tasks]


def preview_objectives(
    source: str | Path | Mapping[str, Any], overrides: Sequence[str] | Mapping[str, Any] = ()
) -> dict[str, list[str]]:
    """Return the objective of each training stage, as far as its settings determine it."""
    tasks = (_resolve_task(stage) for stage in read_pipeline(source, overrides).stages if stage.verb == "train")
    return {task.stage.name: preview_objective(preview_job(task.resolved)) for task in tasks if task.resolved}


def run_pipeline(
    source: str | Path | Mapping[str, Any],
    overrides: Sequence[str] | Mapping[str, Any] = (),
    *,
    settings: Sequence[str] | Mapping[str, Any] = (),
    folder: Path | None = None,
    jobs: int = 1,
    ranks: int = 1,
    say: Callable[[str], None] = messages.log,
    overwrite: bool = True,
) -> dict[str, Any]:
    """Run the stages of a pipeline that are not up to date, and return its summary.

    ``source`` is a file, the name of a built-in pipeline or a mapping. ``settings`` override its values, as in
    `train`, and ``overrides`` is an alias for it. Up to ``jobs`` independent stages run concurrently. With
    ``ranks``, each training stage runs in that many processes, one for each GPU. A stage whose inputs have changed is
    run again, which replaces its result. With ``overwrite=False``, that is an error if it has a model or a checkpoint.
    ``folder`` replaces the location that the file gives, and ``say`` receives each progress message.

    All stages are validated before the first one starts. After a failure or an interruption, call the function again
    to resume. Raises a FairleadError whose message starts with the name of the stage that failed.
    """
    check_ranks(ranks, jobs)
    pipeline = read_pipeline(source, settings or overrides, folder)
    tasks = [_resolve_task(stage) for stage in pipeline.stages]
    for index, task in enumerate(tasks):
        if ranks > 1 and task.stage.verb == "train":
            tasks[index] = replace(task, call=partial(run_on_ranks, task.stage, ranks, say))
        if task.resolved is not None:
            with _prefix_errors(task.stage):
                require_packages(task.resolved.recipe)
    directory = RunDirectory(pipeline.folder)
    if directory.recipe.exists() and not (directory.path / "pipeline.yaml").exists():
        raise RunError(
            f"{directory.path} contains a run, not a pipeline", "choose a different name=... or directory=..."
        )
    try:
        directory.path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        hint = "choose a different directory=..."
        raise RunError(f"cannot create {directory.path}: {error.strerror}", hint) from error
    with directory.lock():
        if not overwrite:
            _refuse_overwriting(pipeline, tasks)
        for leftover in (*directory.path.glob(".*.removing"), *directory.path.glob("*/*/.*.removing")):
            shutil.rmtree(leftover, ignore_errors=True)
        directory.write_text("pipeline.yaml", yaml.safe_dump(pipeline.content, sort_keys=False, allow_unicode=True))
        return _run(pipeline, tasks, directory, jobs, say)


def list_trained_stages(folder: Path) -> list[str]:
    """Return the stages in a pipeline's folder that have a model or a checkpoint."""
    runs = [RunDirectory(marker.parent) for marker in sorted(folder.glob(f"*/{MARKER}"))]
    return [run.path.name for run in runs if run.model.is_dir() or any(run.checkpoints.glob("step-*"))]


def _refuse_overwriting(pipeline: Pipeline, tasks: Sequence[_Task]) -> None:
    """Raise RunError if the folder has trained stages that these tasks would delete or leave behind."""
    from fairlead.run.resolve import find_free_name

    markers = {task.stage.name: {"output": None} | read_json(task.stage.folder / MARKER) for task in tasks}
    trained = list_trained_stages(pipeline.folder)
    kept: set[str] = set()
    for task in (task for task in tasks if task.stage.name in trained):
        stage = task.stage
        marker = markers[stage.name]
        is_intact = marker["output"] == _hash_output(stage) if marker["output"] else _can_resume(task)
        if is_intact and _is_unchanged(task, markers, marker, _hash_inputs(task, markers, task.settings)):
            kept.add(stage.name)

    if changed := [str(pipeline.folder / name) for name in trained if name not in kept]:
        raise RunError(
            f"{pipeline.folder} has stages that were trained with other data or settings: {', '.join(changed)}",
            hint=f"choose a new name, such as {find_free_name(pipeline.folder)} (run.name=... for `fairlead align`), "
            "or remove those stages to replace them",
        )


def _run(
    pipeline: Pipeline, tasks: Sequence[_Task], directory: RunDirectory, jobs: int, log: Callable[[str], None]
) -> dict[str, Any]:
    statuses = dict[str, str]()
    markers = dict[str, dict[str, Any]]()
    numbered = {task.stage.name: (number, task) for number, task in enumerate(tasks, start=1)}
    has_result = any(stage.verb == "result" for stage in pipeline.stages)

    def run_stage(stage: PipelineStage, processes: WorkerPool | None) -> None:
        number, task = numbered[stage.name]
        prefix = f"[{number}/{len(tasks)}] {stage.name}: "
        with _prefix_errors(stage):
            if reason := _decide_omission(stage):
                log(f"{prefix}omitted. {reason}")
                outcome = OMITTED, {"output": OMITTED, "seconds": 0.0}
            else:
                outcome = _run_task(task, markers, processes, lambda text: log(prefix + text), is_brief=has_result)
        statuses[stage.name], markers[stage.name] = outcome

    status = "failed"
    try:
        if jobs > 1:
            run_stages(pipeline.stages, jobs, run_stage, log)
        else:
            for stage in pipeline.stages:
                run_stage(stage, None)
        status = "finished"
    except (KeyboardInterrupt, Interrupted):
        status = "interrupted"
        raise
    finally:
        summary = _summarise(pipeline, status, statuses, markers)
        with nullcontext() if status == "finished" else suppress(RunError):  # Do not mask the original error.
            directory.write_json("summary.json", summary)
    return summary


def _decide_omission(stage: PipelineStage) -> str | None:
    """Return why a stage does not run, if it does not, and record that for the later stages."""
    reason = None
    if stage.condition is not None:
        from fairlead.results.diagnostics.doubts import find_reward_failure

        failure = find_reward_failure(stage.home / stage.condition.reward)
        if stage.condition.must_work != (failure is None):
            reason = failure or "The reward model beats chance and the length rule."

    with _OMITTED_LOCK:
        omitted = read_omitted(stage.home)
        # A command that takes a list of runs uses those that were not omitted.
        can_do_without = isinstance(stage.subject, list) and bool(list_subject_runs(stage))
        if not can_do_without and (missing := [name for name in stage.upstream if name in omitted]):
            reason = f"It needs {missing[0]}, which was omitted."
        if omitted.pop(stage.name, None) != reason:
            RunDirectory(stage.home).write_json(OMITTED_FILE, omitted | ({stage.name: reason} if reason else {}))
    return reason


def _summarise(
    pipeline: Pipeline, status: str, statuses: Mapping[str, str], markers: Mapping[str, Mapping[str, Any]]
) -> dict[str, Any]:
    """Summarise the finished stages: their durations and the results of the evaluations."""
    finished = [stage for stage in pipeline.stages if stage.name in markers]
    summary: dict[str, Any] = {
        "pipeline": pipeline.name,
        "status": status,
        "seconds": round(sum(markers[stage.name]["seconds"] for stage in finished), 3),
        "stages": {
            stage.name: {
                "verb": stage.verb,
                "status": statuses[stage.name],
                "seconds": markers[stage.name]["seconds"],
            }
            for stage in finished
        },
    }
    for stage in (stage for stage in finished if statuses[stage.name] != OMITTED):
        if stage.verb == "result":
            summary = read_json(stage.folder / "summary.json") | summary
        if stage.verb == "evaluate":
            prefix = "" if stage.round is None else f"{stage.name.rpartition('/')[0]}/"
            for run, metrics in read_json(stage.folder / "metrics.json").items():
                summary.setdefault("models", {}).setdefault(prefix + run, {"metrics": {}})["metrics"] |= metrics
        if stage.verb == "cross_validate":
            summary.setdefault("crossval", {})[stage.name] = read_json(stage.folder / "crossval.json")
        if stage.verb == "baselines":
            summary.setdefault("baselines", {})[stage.name] = read_json(stage.folder / "baselines.json")
    return summary


def _is_unchanged(
    task: _Task, markers: Mapping[str, Mapping[str, Any]], marker: Mapping[str, Any], inputs: str
) -> bool:
    """Return whether a stage's ``marker`` has the hash ``inputs``, or the one that an earlier version computes."""
    if not marker.get("inputs"):
        return False
    former = (_hash_inputs(task, markers, reading) for reading in task.readings[1:])
    return marker["inputs"] == inputs or marker["inputs"] in former


def _run_task(
    task: _Task,
    markers: Mapping[str, Mapping[str, Any]],
    processes: WorkerPool | None,
    log: Callable[[str], None],
    *,
    is_brief: bool,
) -> tuple[str, dict[str, Any]]:
    """Run a stage unless it is up to date. Return its status (ran, continued or skipped) and its marker.

    With ``is_brief``, only the first line of a verdict is shown, because the pipeline ends with its own.
    """
    stage = task.stage
    run = RunDirectory(task.stage.folder)
    inputs = _hash_inputs(task, markers, task.settings)
    old_marker = read_json(stage.folder / MARKER)
    unchanged = _is_unchanged(task, markers, old_marker, inputs)
    if unchanged and old_marker["output"] and old_marker["output"] == _hash_output(stage):
        log("unchanged, skipped")
        return "skipped", old_marker
    resumes = unchanged and not old_marker["output"] and _can_resume(task)
    if not resumes:
        _discard(stage, is_owned=bool(old_marker) and not stage.folder.is_symlink())
    partial_results = [*run.path.glob("**/checkpoints/step-*"), *run.path.parent.glob(f".{stage.result.name}.*/")]
    status = "continued" if resumes and partial_results else "ran"
    if status == "continued":
        prefix = "resuming "
    elif old_marker and not unchanged:
        prefix = "changed, rerunning "
    else:
        prefix = ""
    log(f"{prefix}{stage.verb} {_describe_subject(stage.subject)}")
    marker = {"format_version": FORMAT_VERSION, "verb": stage.verb, "inputs": inputs, "output": None}
    if stage.verb not in MAKES_FOLDER:
        run.write_json(MARKER, marker)
    started = time.monotonic()
    if processes is not None:
        processes.run(stage)
    else:
        with isolate_stage():
            task.call()
    seconds = round(time.monotonic() - started, 3)
    marker |= {
        "output": _hash_output(stage),
        "seconds": seconds,
        "finished": datetime.now(UTC).isoformat(timespec="seconds"),
    }
    assert marker["output"], f"{stage.verb} produced no result"
    run.write_json(MARKER, marker)
    if stage.verb == "train" and (verdict := read_json(run.summary).get("verdict")):
        from fairlead.results.diagnostics.wording import format_headline, format_verdict

        log(format_headline(verdict) if is_brief else format_verdict(verdict))
    if stage.verb == "baselines":
        log(read_json(stage.folder / "baselines.json")["verdict"])
    log(f"{seconds:.{0 if seconds >= 10 else 1}f} s")
    return status, marker


@contextmanager
def _prefix_errors(stage: PipelineStage) -> Iterator[None]:
    """Prefix the message of any FairleadError with the name of the stage."""
    try:
        yield
    except FairleadError as error:
        error.message = f"stage {stage.name}: {error.message}"
        raise


# --- resolving a stage -----------------------------------------------------------------------------------------------


def _resolve_task(stage: PipelineStage) -> _Task:
    """Resolve a stage's settings. Raises ConfigError for invalid or missing settings, and DataError for missing
    files.
    """
    with _prefix_errors(stage):
        settings, call, *resolved = STAGE_RESOLVERS[stage.verb](stage)
        require_inputs(settings, stage.home)
        return _Task(stage, settings, call, *resolved)


# --- deciding whether a stage is up to date --------------------------------------------------------------------------


def _hash_inputs(task: _Task, markers: Mapping[str, Mapping[str, Any]], settings: Mapping[str, Any]) -> str:
    """Hash everything that a stage's result depends on. A report also depends on what its runs logged."""
    stage = task.stage
    is_report = task.stage.verb == "report"
    # The location of a run and its trackers do not affect its result.
    settings = {key: value for key, value in drop_added_defaults(settings).items() if key not in ("run", "tracking")}
    folders = {str(stage.home / name): f"${{{name}}}" for name in stage.upstream}
    content = {
        "verb": stage.verb,
        "settings": _replace_paths(settings, "", folders),
        "upstream": {name: markers[name] if is_report else markers[name]["output"] for name in stage.upstream},
    }
    return hashlib.sha256(json.dumps(content, sort_keys=True, default=str).encode()).hexdigest()


def _replace_paths(value: Any, key: str, folders: Mapping[str, str]) -> Any:
    """Replace stage folders with references and input paths with hashes of their content."""
    if isinstance(value, Mapping):
        return {name: _replace_paths(item, key if key in INPUTS else name, folders) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_paths(item, key, folders) for item in value]
    if not isinstance(value, str):
        return value
    for folder, reference in folders.items():
        value = re.sub(rf"{re.escape(folder)}(?=[/\\]|$|\.jsonl$)", reference, value)
    if is_labels(value):
        return pin_revision(value, get_revision(value) or "")
    if key not in (*INPUTS, "algorithm", "clean", "discard") and "/" not in value and os.sep not in value:
        return value
    path = Path(value)
    if re.fullmatch(r".+\.py:[\w.]+", value):
        path = Path(value.rpartition(":")[0])
    elif re.fullmatch(r"[\w.]+:\w+", value) and not path.exists():
        module = value.partition(":")[0]
        if module in BUILTIN_REWARD_HASHES:
            return BUILTIN_REWARD_HASHES[module]
        path = _find_module_file(module) or path
    try:
        if path.is_dir():
            return tree_sha256(path / "model" if (path / "model").is_dir() else path)
        return file_sha256(path) if path.is_file() else value
    except OSError as error:
        raise RunError(f"{path} cannot be read: {error.strerror}", "check the path and its permissions") from error


def _find_module_file(module: str) -> Path | None:
    """Return the source file of a Python module, or None if it has none."""
    try:
        spec = find_spec(module)
    except (ImportError, ValueError):
        return None
    return Path(spec.origin) if spec is not None and spec.has_location and spec.origin else None


def _hash_output(stage: PipelineStage) -> str | None:
    """Return the hash of a stage's result, or None if the result is missing."""
    folder = stage.folder
    if stage.verb == "train":
        return tree_sha256(folder / "model") if (folder / "model").is_dir() else None
    files = {
        "prepare": sorted([*folder.glob("*.jsonl"), *folder.glob("*.parquet")]),
        "merge": sorted([*folder.glob("*.safetensors"), *folder.glob("config.json")]),
        "cross_validate": [folder / "crossval.json"],
        "baselines": [folder / "baselines.json"],
        "evaluate": [folder / "metrics.json"],
        "result": [folder / "summary.json"],
        "report": [get_report_path(stage)],
    }.get(stage.verb, [stage.result])
    required = [*files]
    if stage.verb == "evaluate":  # Reports read the copy in each run's folder, which a later evaluation may replace.
        required += [run / "evaluation" / "metrics.json" for run in list_subject_runs(stage)]
    if stage.verb == "result" and not (stage.home / "model").is_dir():
        return None
    if not files or not all(file.is_file() for file in required):
        return None
    hashes = "".join(f"{file.name}\0{file_sha256(file)}\n" for file in files)
    return hashlib.sha256(hashes.encode()).hexdigest()


def _can_resume(task: _Task) -> bool:
    """Return whether an unfinished stage would accept its own files. Its check is stricter, as it compares paths
    too.
    """
    run = RunDirectory(task.stage.folder)
    if task.resolved is None:
        return True
    if task.stage.verb == "cross_validate":
        recipe = read_json(run.path / "plan.json").get("recipe", {})
        return not recipe or is_equivalent_recipe(recipe, task.resolved)
    if not run.recipe.exists():
        return True
    from fairlead.run.build import PythonInputs
    from fairlead.run.manifest import fingerprint_inputs
    from fairlead.run.resolve import follow_adapter, match_stored_recipe

    with suppress(RunError):
        original = match_stored_recipe(run.path, follow_adapter(task.resolved))
        inputs = read_json(run.manifest).get("inputs")
        current = fingerprint_inputs(original.recipe, PythonInputs(), inputs or {})
        return inputs is None or all(current.get(name) == fingerprint for name, fingerprint in inputs.items())
    return False


def _discard(stage: PipelineStage, *, is_owned: bool) -> None:
    """Remove an outdated stage's folder. It is renamed first, so a kill never leaves it partly deleted."""
    folder = stage.folder
    if not is_owned:
        contents = [] if not folder.is_dir() else [path for path in folder.iterdir() if not path.name.startswith(".")]
        hint = "move it elsewhere, or choose a different name=..."
        # The commands in MAKES_FOLDER check for themselves whether a folder without a marker is their own.
        if stage.verb not in MAKES_FOLDER and (contents or (folder.exists() and not folder.is_dir())):
            raise RunError(f"{folder} was not created by this pipeline", hint)
        if stage.result.is_file():
            raise RunError(f"{stage.result} was not created by this pipeline", hint)
        return
    trash = folder.with_name(f".{folder.name}.removing")
    try:
        if stage.verb in WRITES_FILE:
            stage.result.unlink(missing_ok=True)
        with RunDirectory(folder).lock():
            if not system.IS_WINDOWS:
                folder.rename(trash)
        if system.IS_WINDOWS:  # It refuses to rename a folder while any process has the lock file open.
            move(folder, trash)
        shutil.rmtree(trash)
    except OSError as error:
        raise RunError(f"cannot remove {folder}: {error.strerror}", "remove it and run again") from error


def _describe_subject(subject: Any) -> str:
    if isinstance(subject, Mapping):
        return str(subject.get("algorithm"))
    return ", ".join(subject) if isinstance(subject, list) else str(subject)

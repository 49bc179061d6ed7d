"""Runs the stages of a pipeline in order, and skips those that are up to date."""

from __future__ import annotations

import shutil
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import yaml

from fairlead.apps.pipeline.decisions import describe_decision, read_decision, settle_stage, skip_worse_start
from fairlead.apps.pipeline.freshness import can_resume, describe_stage, explain_change, hash_output, is_intact
from fairlead.apps.pipeline.guards import refuse_replacing_inputs, refuse_replacing_stages
from fairlead.apps.pipeline.markers import (
    OMITTED,
    OMITTED_FILE,
    list_subject_runs,
    read_json,
    read_marker,
    read_omitted,
)
from fairlead.apps.pipeline.pinning import PinnedData, apply_overrides
from fairlead.apps.pipeline.processes import WorkerPool, run_stages
from fairlead.apps.pipeline.ranks import check_ranks, run_on_ranks
from fairlead.apps.pipeline.spec import (
    IF_FALLS_SHORT,
    IF_FLAWED,
    IF_REWARD_WORKS,
    MAKES_FOLDER,
    WRITES_FILE,
    Condition,
    Pipeline,
    PipelineStage,
    read_pipeline,
)
from fairlead.apps.pipeline.steps import isolate_stage
from fairlead.apps.pipeline.stored import announce_removed_values, complete_markers
from fairlead.apps.pipeline.task import Task, prefix_errors, resolve_task
from fairlead.errors import Interrupted, RunError, Terminated
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.run_directory import MARKER
from fairlead.results.tracking.upgrade import MARKER_VERSION
from fairlead.run.ending.evidence_files import lock_evidence, upgrade_evidence
from fairlead.run.inputs.preflight import require_packages
from fairlead.run.interventions.objective import preview_job, preview_objective
from fairlead.run.loop.signals import note_stop_signals
from fairlead.utils import messages, system
from fairlead.utils.files import move

OWN_KEYS = ("pipeline", "status", "seconds", "stages", "models", "crossval", "baselines")
"""The part of a pipeline's summary that is about its stages. The rest is about the model that it has delivered."""
_OMITTED_LOCK = threading.Lock()


def plan(
    source: str | Path | Mapping[str, Any],
    overrides: Sequence[str] | Mapping[str, Any] = (),
    *,
    folder: Path | None = None,
) -> list[tuple[str, str, dict[str, Any]]]:
    """Return the name, command and resolved settings of each stage without running anything.

    Raises the same validation errors as ``run_pipeline``.
    """
    tasks = map(resolve_task, read_pipeline(source, overrides, folder).stages)
    return [(task.stage.name, task.stage.verb, task.settings) for task in tasks]


def preview_objectives(
    source: str | Path | Mapping[str, Any], overrides: Sequence[str] | Mapping[str, Any] = ()
) -> dict[str, list[str]]:
    """Return the objective of each training stage, as far as its settings determine it."""
    tasks = (resolve_task(stage) for stage in read_pipeline(source, overrides).stages if stage.verb == "train")
    return {task.stage.name: preview_objective(preview_job(task.resolved)) for task in tasks if task.resolved}


def run_pipeline(
    source: str | Path | Mapping[str, Any],
    settings: Sequence[str] | Mapping[str, Any] = (),
    *,
    folder: Path | None = None,
    jobs: int = 1,
    ranks: int = 1,
    say: Callable[[str], None] = messages.log,
    overwrite: bool = True,
) -> dict[str, Any]:
    """Run the stages of a pipeline that are not up to date, and return its summary.

    All stages are validated before the first one starts. After a failure or an interruption, the same call resumes.

    Args:
        source: a file, the name of a built-in pipeline, or a mapping.
        settings: overrides of the recipe, as a mapping with dotted keys or as `key=value` strings.
        folder: replaces the location that the file gives.
        jobs: the number of independent stages that run in parallel.
        ranks: the number of GPUs that train each stage together.
        say: receives each progress message.
        overwrite: whether a stage whose inputs have changed is run again, which replaces its result. If it has a model
            or a checkpoint, it is first moved to `_replaced/`. With False, such a stage is an error.

    Raises:
        FairleadError: if a stage fails. The message starts with the name of that stage.
    """
    check_ranks(ranks, jobs)
    pipeline = read_pipeline(source, settings, folder)
    tasks = [resolve_task(stage) for stage in pipeline.stages]
    for task in tasks:
        if task.resolved is not None:
            with prefix_errors(task.stage):
                require_packages(task.resolved.recipe)
    refuse_replacing_inputs(pipeline, tasks)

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
        complete_markers(directory, tasks)
        if not overwrite:
            refuse_replacing_stages(pipeline, tasks)
        for leftover in (*directory.path.glob(".*.removing"), *directory.path.glob("*/*/.*.removing")):
            shutil.rmtree(leftover, ignore_errors=True)
        announce_removed_values(directory)
        for run in (directory.path, *(stage.folder for stage in pipeline.stages if stage.verb == "train")):
            upgrade_evidence(run)
        directory.write_text("pipeline.yaml", yaml.safe_dump(pipeline.content, sort_keys=False, allow_unicode=True))
        return _Execution(pipeline, tasks, PinnedData(pipeline.folder, tasks), ranks, say).run(jobs)


@dataclass
class _Execution:
    """One call of `run_pipeline`, which has locked the pipeline's folder."""

    pipeline: Pipeline
    tasks: Sequence[Task]
    data: PinnedData
    num_ranks: int
    say: Callable[[str], None]
    statuses: dict[str, str] = field(default_factory=dict[str, str])
    markers: dict[str, dict[str, Any]] = field(default_factory=dict[str, dict[str, Any]])

    @property
    def home(self) -> RunDirectory:
        return RunDirectory(self.pipeline.folder)

    @property
    def result_stage(self) -> PipelineStage | None:
        return next((stage for stage in self.pipeline.stages if stage.verb == "result"), None)

    def run(self, num_jobs: int) -> dict[str, Any]:
        status = "failed"
        try:
            if num_jobs > 1:
                run_stages(self.pipeline.stages, num_jobs, self._visit, self.say)
            else:
                self._visit_in_order()
            status = "finished"
            self.data.release()
        except (KeyboardInterrupt, Interrupted):
            status = "interrupted"
            raise
        finally:
            summary = _summarise(self.pipeline, status, self.statuses, self.markers)
            with nullcontext() if status == "finished" else suppress(RunError):  # Do not mask the original error.
                if status == "interrupted":
                    self._publish_best_so_far()
                summary = self._write_summary(summary)
        return summary

    def _write_summary(self, of_stages: dict[str, Any]) -> dict[str, Any]:
        if self.result_stage is None:
            self.home.write_json("summary.json", of_stages)
            return of_stages

        with lock_evidence(self.home.path):  # A vote may change the verdict at any time.
            of_model = {key: value for key, value in read_json(self.home.summary).items() if key not in OWN_KEYS}
            self.home.write_json("summary.json", of_model | of_stages)
        return of_model | of_stages

    def _visit_in_order(self) -> None:
        with note_stop_signals() as signals:
            for stage in self.pipeline.stages:
                if signals:
                    error_type = Terminated if signals[0].name == "SIGTERM" else Interrupted
                    raise error_type(f"stopped by {signals[0].name}", hint="run the same command to resume")
                self._visit(stage, None)

    def _publish_best_so_far(self) -> None:
        """Hand over the best model of the stages that were decided, unless none has run since the last delivery."""
        from fairlead.apps.pipeline.result import publish_unfinished

        stage = self.result_stage
        if stage is None or "verdict" in read_json(self.home.summary):
            return
        runs = [run for run in list_subject_runs(stage) if run.relative_to(stage.home).as_posix() in self.markers]
        if any(map(read_decision, runs)):
            publish_unfinished(stage.home, runs)

    def _visit(self, stage: PipelineStage, processes: WorkerPool | None) -> None:
        index = self.pipeline.stages.index(stage)
        numbered = self.pipeline.numbered_stages
        counter = f"[{numbered.index(stage) + 1}/{len(numbered)}] " if stage in numbered else ""

        def log(text: str) -> None:
            kind = type(text) if stage in numbered else messages.RoutineText
            self.say(kind(f"{counter}{stage.name}: {text}"))

        with prefix_errors(stage):
            reason = _decide_omission(stage)
            self._follow_changed_data()
        if reason:
            log(type(reason)(f"omitted. {reason}"))
            self.statuses[stage.name], self.markers[stage.name] = OMITTED, {"output": OMITTED, "seconds": 0.0}
            return

        if stage.condition is not None and stage.condition.key == IF_FALLS_SHORT:
            log("The responses are not clearly like the good ones yet. Ctrl-C leaves the best model so far.")

        current = skip_worse_start(apply_overrides(stage))
        task = self.tasks[index] if current == self.tasks[index].stage else resolve_task(current)
        with prefix_errors(stage):
            self.statuses[stage.name], self.markers[stage.name] = self._update(task, processes, log)
            if stage.keep_if_better:
                self._follow_changed_data()  # The decision reads the data again.
                log(describe_decision(settle_stage(stage)))
            if stage.verb == "result":
                self._update_verdict()

    def _update_verdict(self) -> None:
        """The metric is not part of what makes a stage up to date, because it changes no model."""
        from fairlead.apps.pipeline.result import update_verdict

        delivered = read_json(self.home.summary)["model_stage"]
        resolved = next(task.resolved for task in self.tasks if task.stage.name == delivered)
        update_verdict(self.home.path, resolved.recipe.train.metric if resolved else None)

    def _follow_changed_data(self) -> None:
        self.data.follow_changes([each for each in self.pipeline.stages if each.name in self.markers])

    def _update(
        self, task: Task, processes: WorkerPool | None, log: Callable[[str], None]
    ) -> tuple[str, dict[str, Any]]:
        """Run a stage unless it is up to date. Return its status (ran, continued or skipped) and its marker."""
        stage = task.stage
        run = RunDirectory(stage.folder)
        description = describe_stage(task, self.markers)
        old_marker = read_marker(stage.folder)
        unchanged = explain_change(task, old_marker, description) is None
        if unchanged and is_intact(stage, old_marker):
            log("unchanged, skipped")
            return "skipped", old_marker

        self._withdraw_summary()
        self.data.hold(task)
        resumes = bool(old_marker) and not old_marker.get("output") and can_resume(task, has_same_inputs=unchanged)
        is_owned = bool(old_marker) and not stage.folder.is_symlink()
        if not resumes and (kept := _discard(stage, is_owned=is_owned, written=old_marker.get("output"))):
            log(f"the earlier run is kept in {kept}")

        partial_results = [*run.path.glob("**/checkpoints/step-*"), *run.path.parent.glob(f".{stage.result.name}.*/")]
        status = "continued" if resumes and partial_results else "ran"
        prefix = "resuming " if status == "continued" else "changed, rerunning " if old_marker and not unchanged else ""
        log(f"{prefix}{stage.verb} {_describe_subject(stage.subject)}")

        marker = {"format_version": MARKER_VERSION, **description, "output": None}
        if stage.verb not in MAKES_FOLDER:
            run.write_json(MARKER, marker)
        seconds = self._call(task, processes)
        finished = datetime.now(UTC).isoformat(timespec="seconds")
        marker |= {"output": hash_output(stage), "seconds": seconds, "finished": finished}
        assert marker["output"], f"{stage.verb} produced no result"
        run.write_json(MARKER, marker)

        self._show_verdict(stage, log)
        log(messages.RoutineText(f"{seconds:.{0 if seconds >= 10 else 1}f} s"))
        return status, marker

    def _withdraw_summary(self) -> None:
        """If the process is killed from now on, the folder must not claim to be finished with an earlier verdict."""
        if self.result_stage is None or self.result_stage.name not in self.markers:
            with suppress(OSError), nullcontext() if self.result_stage is None else lock_evidence(self.home.path):
                self.home.summary.unlink(missing_ok=True)

    def _call(self, task: Task, processes: WorkerPool | None) -> float:
        """Return the duration in seconds."""
        started = time.monotonic()
        if processes is not None:
            processes.run(task.stage)
        elif self.num_ranks > 1 and task.stage.verb == "train":
            with isolate_stage():
                run_on_ranks(task.stage, self.num_ranks, self.say)
        else:
            with isolate_stage():
                task.call()
        return round(time.monotonic() - started, 3)

    def _show_verdict(self, stage: PipelineStage, log: Callable[[str], None]) -> None:
        """If the pipeline ends with a verdict of its own, show only the first line of a stage's."""
        if stage.verb == "train" and (verdict := read_json(RunDirectory(stage.folder).summary).get("verdict")):
            from fairlead.results.diagnostics.wording import format_headline, format_verdict

            log(
                format_verdict(verdict) if self.result_stage is None else messages.RoutineText(format_headline(verdict))
            )
        if stage.verb == "baselines":
            log(read_json(stage.folder / "baselines.json")["verdict"])


def _decide_omission(stage: PipelineStage) -> str | None:
    """Return why a stage does not run, if it does not, and record that for the later stages."""
    reason = None if stage.condition is None else _explain_unmet(stage.condition, stage.home)

    with _OMITTED_LOCK:
        omitted = read_omitted(stage.home)
        # A command that takes a list of runs uses those that were not omitted.
        can_do_without = isinstance(stage.subject, list) and bool(list_subject_runs(stage))
        if not can_do_without and (missing := [name for name in stage.upstream if name in omitted]):
            reason = messages.RoutineText(f"It needs {missing[0]}, which was omitted.")
        if omitted.pop(stage.name, None) != reason:
            RunDirectory(stage.home).write_json(OMITTED_FILE, omitted | ({stage.name: reason} if reason else {}))
    return reason


def _explain_unmet(condition: Condition, home: Path) -> str | None:
    """Return why a condition does not hold, or None if it holds."""
    from fairlead.results.diagnostics.doubts import find_reward_failure

    decision = read_decision(home / condition.stage)
    if condition.key == IF_FLAWED:
        return "Hardly any bad responses are left." if decision and decision.is_flawless else None
    if condition.key == IF_FALLS_SHORT:
        return None if decision is None or decision.falls_short else "The responses are already like the good ones."

    failure = find_reward_failure(home / condition.stage)
    if condition.key == IF_REWARD_WORKS:
        return failure
    return None if failure else "The reward model beats chance and the length rule."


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
        if (decision := read_decision(stage.folder)) is not None:
            summary["stages"][stage.name]["decision"] = describe_decision(decision)
        if stage.verb == "evaluate":
            prefix = "" if stage.round is None else f"{stage.name.rpartition('/')[0]}/"
            for run, metrics in read_json(stage.folder / "metrics.json").items():
                summary.setdefault("models", {}).setdefault(prefix + run, {"metrics": {}})["metrics"] |= metrics
        if stage.verb == "cross_validate":
            summary.setdefault("crossval", {})[stage.name] = read_json(stage.folder / "crossval.json")
        if stage.verb == "baselines":
            summary.setdefault("baselines", {})[stage.name] = read_json(stage.folder / "baselines.json")
    return summary


def _discard(stage: PipelineStage, *, is_owned: bool, written: str | None) -> Path | None:
    """Remove an outdated stage's folder. It is renamed first, so a kill never leaves it partly deleted.

    A stage with a model or a checkpoint is only moved, and its new place is returned. So is one whose data were
    edited, which no longer have the hash ``written``.
    """
    folder = stage.folder
    if not is_owned:
        contents = [] if not folder.is_dir() else [path for path in folder.iterdir() if not path.name.startswith(".")]
        hint = "move it elsewhere, or choose a different name=..."
        # The commands in MAKES_FOLDER check for themselves whether a folder without a marker is their own.
        if stage.verb not in MAKES_FOLDER and (contents or (folder.exists() and not folder.is_dir())):
            raise RunError(f"{folder} was not created by this pipeline", hint)
        if stage.result.is_file():
            raise RunError(f"{stage.result} was not created by this pipeline", hint)
        return None

    run = RunDirectory(folder)
    is_edited = stage.verb in ("prepare", *WRITES_FILE) and bool(written) and hash_output(stage) not in (None, written)
    is_kept = is_edited or run.model.is_dir() or any(run.checkpoints.glob("step-*"))
    trash = folder.with_name(f".{folder.name}.removing")
    if is_kept:
        trash = RunDirectory(stage.home).find_replaced_folder(stage.name.replace("/", "-"))
    try:
        if stage.verb in WRITES_FILE and is_edited:
            move(stage.result, folder / stage.result.name)
        elif stage.verb in WRITES_FILE:
            stage.result.unlink(missing_ok=True)
        with RunDirectory(folder).lock():
            if not system.IS_WINDOWS:
                folder.rename(trash)
        if system.IS_WINDOWS:  # It refuses to rename a folder while any process has the lock file open.
            move(folder, trash)
        if is_kept:
            return trash
        shutil.rmtree(trash)
        return None
    except OSError as error:
        raise RunError(f"cannot remove {folder}: {error.strerror}", "remove it and run again") from error


def _describe_subject(subject: Any) -> str:
    if isinstance(subject, Mapping):
        return str(subject.get("algorithm"))
    return ", ".join(subject) if isinstance(subject, list) else str(subject)

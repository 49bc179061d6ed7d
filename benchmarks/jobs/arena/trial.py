"""Runs one route on one task with one seed, and measures its model. Finished steps are not repeated."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from benchmarks.common import results_file
from benchmarks.jobs.arena.grading import measure_template
from benchmarks.jobs.arena.judge import judge_model
from benchmarks.jobs.arena.routes import BEFORE, FILE, RESULT, ROUTES, Command, Inputs, build_command
from benchmarks.jobs.arena.stages import measure_stages, store_stages
from benchmarks.jobs.arena.tasks import TASKS, Files, draw_files
from benchmarks.quality.tasks import Row
from huggingface_hub.constants import HF_HOME

import fairlead
from fairlead.data.sources.write import write_jsonl
from fairlead.results.diagnostics.runs import read_run


def run_trial(name: str, route: str, seed: int, data: Path, work: Path, stages_file: Path) -> Row:
    """Return the record of a trial. The stages of the default route are added to ``stages_file``."""
    task = TASKS[name]
    files = draw_files(task, data, seed)
    start = _prepare_start(name, files, work)
    folder = work / name / f"{route}-{seed}"
    record: Row = {"task": name, "route": route, "seed": seed}

    if route == BEFORE:
        record["chosen_template"] = measure_template([row["chosen"] for row in files.tests])
        return record | judge_model(task, start, files.tests, data, folder)

    training = folder / "training.json"
    if not training.is_file():
        shutil.rmtree(folder, ignore_errors=True)  # The time of a resumed run would be too short.
        folder.mkdir(parents=True)
        write_jsonl(folder / FILE, files.feedback)
        commit = results_file.read_commit("src")
        seconds = run_commands(ROUTES[route](Inputs(start, task.is_thumbs, seed)), folder)
        training.write_text(json.dumps({"commit": commit, "seconds": seconds, **_read_outcome(folder / RESULT)}))
    record |= json.loads(training.read_text())

    if route == "default":
        store_stages(stages_file, record, measure_stages(task, folder / RESULT, files.tests, folder))
        if not read_run(folder / RESULT).has_other_weights and (folder / record["model_stage"]).is_dir():
            shutil.copytree(folder / record["model_stage"], folder, dirs_exist_ok=True)  # These are its responses.
    return record | judge_model(task, str(folder / RESULT), files.tests, data, folder)


def run_commands(commands: Sequence[Command], folder: Path) -> int:
    """Return the CPU seconds of the commands, on one thread and with an empty cache. output.txt has what they print."""
    environment = os.environ | {
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": str(results_file.BENCHMARKS.parent / "src"),
        "XDG_CACHE_HOME": str(folder / "cache"),
        "HF_HOME": HF_HOME,
    }
    began = os.times()
    with (folder / "output.txt").open("w", encoding="utf-8") as output:
        for command in commands:
            subprocess.run(command, cwd=folder, env=environment, stdout=output, stderr=output, check=True)
    ended = os.times()
    return round(ended.children_user + ended.children_system - began.children_user - began.children_system)


def _prepare_start(name: str, files: Files, work: Path) -> str:
    """Return the model from which all routes of a task start."""
    task = TASKS[name]
    if not files.demonstrations:
        return task.model

    folder = work / name / "start"
    merged = folder / "merged"
    if not merged.is_dir():
        folder.mkdir(parents=True, exist_ok=True)
        write_jsonl(folder / FILE, files.demonstrations)
        run_commands([build_command(Inputs(task.model, is_thumbs=False, seed=0), "train", "sft")], folder)
        fairlead.merge(folder / RESULT, merged)
    return str(merged)


def _read_outcome(run: Path) -> Row:
    """TRL leaves a model and no summary."""
    if not (run / "summary.json").is_file():
        return {}
    summary = json.loads((run / "summary.json").read_bytes())
    stages = {name: round(stage["seconds"]) for name, stage in summary.get("stages", {}).items() if stage["seconds"]}
    model_stage = "start" if summary.get("untrained") else summary.get("model_stage")
    return {"verdict": summary["verdict"]["result"], "model_stage": model_stage, "stages": stages}

"""Mixes kills, edits and repeated commands at random, and checks what `train`, `align` and a pipeline make of them.

Whatever has happened before, a command either delivers the model of a clean run on the present inputs, or it refuses
and names what has changed. It never changes its inputs.
"""

import itertools
import json
import os
import random
import shutil
import warnings
from dataclasses import dataclass, replace
from pathlib import Path

import openpyxl
import pytest
from tests.apps.align.files import COLD, KIND, save_model

import fairlead
from fairlead.errors import RunError
from fairlead.utils.files import file_sha256

SETTINGS = {
    "model.adapter": None,
    "train.steps": 3,
    "train.save_every": 1,
    "train.check_prompts": 0,
    "train.num_samples": 0,
    "tracking.console": False,
}
NUM_COMMANDS = 8
MAX_WRITES = 40
"""A run is killed before one of its first so many atomic writes."""


@dataclass(frozen=True)
class Inputs:
    """The values that decide a run's result."""

    num_rows: int = 48
    rate: float = 0.01


class Project:
    def __init__(self, command, source):
        self.command = command
        self.source = source
        self.inputs = Inputs()
        self.free_settings = {}
        self.trained = None
        """The inputs of the weights or checkpoints in the run's folder."""
        self._clean_hashes = {}
        save_model(Path("chat"))
        self.save_rows()

    def save_rows(self):
        rows = [(f"Question {number}?", KIND, COLD) for number in range(self.inputs.num_rows)]
        columns = ("prompt", "chosen", "rejected")
        if self.source.endswith(".jsonl"):
            Path(self.source).write_text(
                "".join(json.dumps(dict(zip(columns, row, strict=True))) + "\n" for row in rows)
            )
            return
        book = openpyxl.Workbook()
        book.active.append(["A note on another sheet", random.random()])
        sheet = book.create_sheet("pairs")
        for row in (columns, *rows):
            sheet.append(row)
        book.save("book.xlsx")

    def run(self, name="run"):
        settings = SETTINGS | self.free_settings | {"optim.learning_rate": self.inputs.rate}
        if self.command == "train":
            fairlead.train("dpo", settings | {"run.name": name}, model="chat", data=self.source)
        elif self.command == "align":
            fairlead.align(settings | {"run.name": name, "sft": True}, model="chat", data=self.source, method="dpo")
        else:
            stage = settings | {"train": "dpo", "model.path": "chat", "data.path": self.source}
            fairlead.run_pipeline({"name": name, "stages": {"dpo": stage, "result": {"result": "dpo"}}})

    def run_until_killed(self, num_writes):
        with warnings.catch_warnings(action="ignore"):
            child = os.fork()
        if child:
            os.waitpid(child, 0)
            return
        writes = itertools.count()
        replace_file = Path.replace
        Path.replace = lambda path, target: os._exit(0) if next(writes) == num_writes else replace_file(path, target)
        try:
            self.run()
        finally:
            os._exit(0)

    def hash_clean_model(self):
        if self.inputs not in self._clean_hashes:
            name = f"clean-{len(self._clean_hashes)}"
            self.run(name)
            self._clean_hashes[self.inputs] = hash_model(name)
        return self._clean_hashes[self.inputs]

    def hash_inputs(self):
        return [file_sha256(path) for path in (self.source.partition(":")[0], "chat/model.safetensors")]


def hash_model(name="run"):
    return file_sha256(f"runs/{name}/model/model.safetensors")


def is_finished():
    summary = Path("runs/run/summary.json")
    return summary.is_file() and json.loads(summary.read_bytes())["status"] == "finished"


def edit_rows(project, rng):
    project.inputs = replace(project.inputs, num_rows=rng.choice([48, 52]))
    project.save_rows()


def edit_rate(project, rng):
    project.inputs = replace(project.inputs, rate=rng.choice([0.01, 0.02]))


def make_harmless_changes(project, rng):
    project.save_rows()
    project.free_settings = {"train.keep_checkpoints": rng.randint(1, 3), "train.timeout": f"{rng.randint(5, 9)}min"}
    for folder in (Path("chat"), *Path("runs").glob("run/*/model")):
        (folder / rng.choice([".DS_Store", "README.md", "notes.txt"])).write_text(str(rng.random()))


def start_again(project, rng):
    shutil.rmtree("runs/run", ignore_errors=True)
    project.trained = None


def kill(project, rng):
    if project.command != "pipeline" and project.trained not in (None, project.inputs):
        return  # The command would be refused, which `repeat` checks.
    project.run_until_killed(rng.randrange(MAX_WRITES))
    recorded = "runs/run/manifest.json" if project.command == "train" else "runs/run/*/checkpoints/step-*"
    if any(Path().glob(recorded)) or any(Path("runs/run").glob("*/model")):
        project.trained = project.inputs
    elif project.command == "train":
        start_again(project, rng)  # Before its manifest is written, a run has settled its settings but not its rows.


def repeat(project, rng):
    trained = project.trained
    if project.command != "pipeline" and trained not in (None, project.inputs):
        change = (
            "optim.learning_rate was" if trained.rate != project.inputs.rate else rf"data.path \({project.source}\)"
        )
        is_done = project.command == "train" and is_finished() and trained.rate == project.inputs.rate
        with pytest.raises(RunError, match="already contains a finished run" if is_done else change):
            project.run()
        return

    if project.command == "train" and is_finished():
        with pytest.raises(RunError, match="already contains a finished run"):
            project.run()
    else:
        project.run()
    assert is_finished()
    assert hash_model() == project.hash_clean_model()
    project.trained = project.inputs


EDITS = (edit_rows, edit_rate, make_harmless_changes, make_harmless_changes, start_again)


@pytest.mark.sample("align-0")
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("command", ["train", "align", "pipeline"])
def test_a_command_gives_the_clean_result_or_names_what_has_changed(command, seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = random.Random(f"{command} {seed}")
    project = Project(command, "rows.jsonl" if seed % 2 else "book.xlsx:pairs")

    for _ in range(NUM_COMMANDS):
        rng.choice(EDITS)(project, rng)
        hashes = project.hash_inputs()
        rng.choice([kill, kill, repeat])(project, rng)
        assert project.hash_inputs() == hashes

    project.inputs = project.trained or project.inputs
    project.save_rows()
    repeat(project, rng)

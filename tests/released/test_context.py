"""Custom algorithms and training scripts that were written against a release's `RunContext` still work."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest
from fairlead.algorithms.shared.steering import SteeredSource
from fairlead.tracking import ProgressLines, RunDirectory

import fairlead
from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.run.build import PythonInputs, assemble
from fairlead.run.callbacks import Callbacks
from fairlead.run.manifest import write_manifest
from fairlead.run.resolve import resolve
from fairlead.run.trainer import Trainer
from tests.end_to_end.rows import PAIRS, SCRATCH, build_run_settings

DPO = find("dpo")
SETTINGS = {"model.scratch": SCRATCH, "train.steps": 2}


def build_source(stage):
    source = DPO.source(stage)
    stage.opened["calls"] = []
    stage.notes += ["a note of my own"]
    stage.steps_per_epoch = 8
    return source


def build_evaluation(stage):
    evaluate = DPO.evaluation(stage)
    num_steps = stage.num_steps

    def measure():
        stage.opened["calls"].append(stage.step())
        own = {"calls": len(stage.opened["calls"]), "steps": num_steps, "epoch": stage.get_trainer_state().epoch}
        return evaluate() | {f"eval/{name}": value for name, value in own.items() if stage.is_logging}

    return measure


ALGORITHM = replace(DPO, source=build_source, evaluation=build_evaluation)


def test_an_algorithm_reads_and_assigns_the_former_fields(tmp_path):
    settings = build_run_settings("dpo", tmp_path, **SETTINGS) | {"train.eval_every": 1}
    run = fairlead.train({"algorithm": f"{__name__}:ALGORITHM"}, settings, data=PAIRS)
    assert [run.summary["metrics"][f"eval/{name}"]["mean"] for name in ("calls", "steps", "epoch")] == [3, 2, 0.25]
    assert "a note of my own" in (run.path / "train.log").read_text()


def test_the_former_fields_are_arguments_and_are_copied():
    rows = []
    stage = RunContext(*[None] * 7, {}, {}, {"mine": 1}, lambda: 5, num_steps=9, record_heldout=rows.append)
    copy = replace(stage, is_logging=False)
    copy.record_heldout({"kind": "score"})
    assert (copy.opened, copy.step(), copy.num_steps, rows) == ({"mine": 1}, 5, 9, [{"kind": "score"}])
    assert (stage.is_logging, copy.is_logging) == (True, False)


def test_a_script_trains_a_steered_source_with_the_former_trainer(tmp_path):
    resolved = resolve({"algorithm": "dpo"}, build_run_settings("dpo", tmp_path, **SETTINGS))
    directory = RunDirectory.create(tmp_path / "dpo", resolved.as_yaml())
    stage, _ = assemble(resolved.recipe, DPO, PythonInputs(data=PAIRS), directory.path)
    write_manifest(directory, stage, DPO, {}, (), steps=2)
    source = SteeredSource(DPO.source(stage), stage, 8.0, is_strict=True)
    events = []
    trainer = Trainer(directory, stage, DPO, source, DPO.evaluation(stage), Callbacks([events.append], stage))
    assert trainer.train(ProgressLines(quiet=True))["metrics"]["steering/kl"]["mean"] > 0
    assert [event.step for event in events] == [0, 1, 2]


@pytest.mark.parametrize("release", ["5a49e98", "7b97f86", "2a63dc1", "f1f64bb"])
def test_a_stored_verdict_is_read_without_loss(release):
    with tarfile.open(Path(__file__).with_name(f"{release}.tar.gz")) as archive:
        summaries = [json.load(archive.extractfile(each)) for each in archive if each.name.endswith("/summary.json")]
    verdicts = [summary["verdict"] for summary in summaries if "verdict" in summary]
    assert verdicts
    for stored in verdicts:
        rewritten = Verdict.from_summary({"verdict": stored}).as_dict()
        if release in ("2a63dc1", "f1f64bb"):
            assert json.dumps(rewritten) == json.dumps(stored)
        assert stored.keys() <= rewritten.keys() and rewritten["result"] == stored["result"]

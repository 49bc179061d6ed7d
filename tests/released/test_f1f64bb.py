"""Runs of f1f64bb keep the rules with which they began. `test_since_7b97f86.py` checks their losses."""

import json
import tarfile
from pathlib import Path

import pytest
from typer.testing import CliRunner

from fairlead.apps.cli.verbs import app
from tests.released import stopping_rules
from tests.released.resume import read_losses, stop_after_step

pytestmark = pytest.mark.whole_runs

HERE = Path(__file__).parent
ENDINGS = json.loads((HERE / "f1f64bb-stops.json").read_text("utf-8"))
ALIGN = (
    "align model.path=runs/sft data.path=pairs.jsonl sft=false method=ppo run.name=align-stopped "
    "ppo.max_new_tokens=24 ppo.train.steps=400 ppo.train.save_every=5 data.max_length=128"
)


def unpack(name, folder):
    with tarfile.open(HERE / f"{name}.tar.gz") as archive:
        archive.extractall(folder, filter="data")


@pytest.mark.sample("patience")
@pytest.mark.parametrize("name", ENDINGS)
def test_a_stored_run_ends_where_and_why_the_release_ended_it(tmp_path, monkeypatch, name):
    unpack("f1f64bb-stops", tmp_path)
    monkeypatch.chdir(tmp_path)
    assert stopping_rules.train(name) == ENDINGS[name]


def test_the_original_command_continues_align_with_the_losses_of_the_release(tmp_path, monkeypatch):
    unpack("f1f64bb", tmp_path)
    monkeypatch.chdir(tmp_path / "f1f64bb")
    reward_summary = Path("runs/align-stopped/reward/summary.json").read_bytes()
    with stop_after_step(10):
        result = CliRunner().invoke(app, ALIGN.split())

    expected = json.loads((HERE / "f1f64bb.json").read_text("utf-8"))["align"]
    logged = read_losses(Path("runs/align-stopped/ppo"))
    assert max(logged) == 10, (result.output, result.exception)
    assert {step: logged[int(step)] for step in expected} == pytest.approx(expected, rel=1e-3, abs=1e-5)
    assert Path("runs/align-stopped/reward/summary.json").read_bytes() == reward_summary

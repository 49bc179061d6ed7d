"""Follows a verdict's advice from where it is printed: a command, `align`, a pipeline, a call and a script."""

import ast
import re
from pathlib import Path

import pytest
from tests.apps.align.files import COLD, KIND, prefer_kind, save_model, write_rows
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli import app
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.tracking import RunDirectory
from fairlead.trl import GRPOConfig, GRPOTrainer
from fairlead.utils import system

QUICK = ["train.check_prompts=0", "train.num_samples=0", "train.steps=2"]
PROMPTS = [{"prompt": [{"role": "user", "content": f"Question {number}?"}]} for number in range(40)]


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))
    write_rows(Path("my rows.jsonl"), prefer_kind, 120)


def run_command(*words):
    result = CliRunner().invoke(app, list(words))
    assert result.exit_code == 0, result.output


def count_steps(run):
    return RunDirectory(Path(run)).read_json("summary.json")["steps"]


def is_kind(completions, **_):
    return [float(KIND in str(each)) for each in completions]


@pytest.mark.parametrize(
    ("command", "first", "second"),
    [
        (["train", "dpo"], "runs/dpo", "runs/dpo-2"),
        (["align", "method=dpo"], "runs/align", "runs/align-2/dpo"),
    ],
    ids=["train", "align"],
)
def test_the_settings_and_the_next_command_of_a_verdict_can_be_pasted(command, first, second):
    command = [*command, "model.path=chat", "data.path=my rows.jsonl", *QUICK]
    run_command(*command)
    verdict = read_verdict(first)

    settings = re.search(r"To move it further, set (.*)\.$", verdict.limit)[1]
    run_command(*command, *system.split_command(settings))
    assert count_steps(second) == 4

    program, *words = system.split_command(verdict.next)
    assert (program, words[0]) == ("fairlead", "train")
    run_command(*words, "train.steps=3", "run.name=next")  # The suggested 60 steps would only take longer.


def test_a_pipeline_gets_the_setting_of_its_stage():
    stage = {"train": "dpo", "model.path": "chat", "data.path": "my rows.jsonl", "train.check_prompts": 0}
    pipeline = {"stages": {"tune": stage | {"train.steps": 2}}}
    fairlead.run_pipeline(pipeline)

    settings = re.search(r"set (.*)\.$", read_verdict("runs/pipeline/tune").limit)[1]
    fairlead.run_pipeline(pipeline, system.split_command(settings))
    assert count_steps("runs/pipeline/tune") == 4


def test_a_call_with_objects_gets_settings_for_the_same_call():
    rows = [{"prompt": f"{number}?", "chosen": KIND, "rejected": COLD} for number in range(120)]
    advice = fairlead.train("dpo", QUICK, model="chat", data=rows).summary["verdict"]["next"]
    assert ast.literal_eval(re.search(r"\{.*\}", advice)[0]) == {"run.name": "dpo-2", "train.steps": 60}


def test_a_trl_script_gets_a_field_of_its_configuration():
    def train(folder, **fields):
        config = GRPOConfig(folder, max_steps=1, num_generations=4, use_cpu=True, report_to="none", **fields)
        GRPOTrainer("chat", is_kind, config, train_dataset=PROMPTS).train()
        return next(Path(folder).rglob("train.log")).read_text()

    arguments = re.search(r"if they need more room, train with (.*)", train("short", max_completion_length=1))[1]
    assert arguments == "max_completion_length=4"
    assert "cut off" not in train("long", max_completion_length=4)

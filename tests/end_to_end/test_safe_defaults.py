"""Under the default settings, no command publishes a key, loses a file or a model, or drops a setting."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.apps.align.files import LEARNS, prefer_kind, save_model, write_rows
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli import app
from fairlead.errors import ConfigError, FairleadError
from fairlead.rollout.rewards import sources
from fairlead.rollout.rewards.http import HttpScorer
from fairlead.rollout.rewards.judge import JudgeReward
from fairlead.run.arguments import KEYS, read_arguments
from fairlead.types import Scores
from fairlead.utils import messages
from fairlead.utils.files import file_sha256

GRPO = LEARNS | {"grpo.max_new_tokens": 4, "train.steps": 1, "data.eval_fraction": 0}


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_rows(Path("pairs.jsonl"), prefer_kind, 40)


def test_no_credential_or_rubric_reaches_the_card_the_report_a_tracker_or_the_log(monkeypatch):
    server = {"url": "http://me:hidden-1@localhost/score?key=hidden-2", "headers": {"Authorization": "Bearer hidden-3"}}
    judge = {"judge": "http://localhost/v1?key=hidden-4", "model": "any", "rubric": "Our private rubric."}
    tracked = []
    monkeypatch.setattr(HttpScorer, "__call__", lambda _, asked: list(map(len, asked.outputs)))
    monkeypatch.setattr(JudgeReward, "__call__", lambda _, rollouts: Scores((1.0,) * len(rollouts)))
    monkeypatch.setattr("fairlead.run.loop.training_plan.estimate_judge_cost", lambda *_: [])
    monkeypatch.setattr("fairlead.run.trainer.flatten", tracked.append)

    settings = GRPO | {"grpo.reward": [server, judge]}
    run = fairlead.train(
        "grpo",
        settings,
        model=save_model(Path("chat")),
        data="pairs.jsonl",
        callbacks=lambda _: messages.log(str(server)),
    )

    card = (run.path / "model" / "README.md").read_text()
    assert "grpo.reward: a server + an LLM judge" in card and "private rubric" not in card
    report = fairlead.build_report(run.path, "report.html").read_text()
    for text in (report, (run.path / "train.log").read_text(), str(tracked)):
        assert "localhost/score" in text and "hidden-" not in text


@pytest.mark.parametrize(
    "command",
    [
        "inspect pairs.jsonl --html pairs.jsonl",
        "score rule:length samples.jsonl --out pairs.jsonl",
        "select samples.jsonl --out pairs.jsonl",
    ],
)
def test_a_command_does_not_replace_a_file_of_the_user(command):
    write_rows(Path("samples.jsonl"), lambda number: {"response": "Yes.", "score": number})
    before = file_sha256("pairs.jsonl")

    error = CliRunner().invoke(app, command.split()).exception

    assert isinstance(error, ConfigError) and "pairs.jsonl" in error.message and file_sha256("pairs.jsonl") == before


def test_a_pipeline_keeps_the_model_of_a_stage_that_it_runs_again():
    stage = {"train": "grpo", "model.path": save_model(Path("chat")), "data.path": "pairs.jsonl"} | GRPO
    pipeline = {"stages": {"tune": stage | {"grpo.reward": "rule:length"}}}
    fairlead.run_pipeline(pipeline)
    trained = file_sha256("runs/pipeline/tune/model/model.safetensors")

    with pytest.raises(FairleadError, match="no_such_module"):
        fairlead.run_pipeline(pipeline, {"stages.tune.grpo.reward": "no_such_module:score"})

    assert file_sha256("runs/pipeline/_replaced/tune-1/model/model.safetensors") == trained


@pytest.mark.parametrize("algorithm", ["grpo", "rloo", "ppo"])
@pytest.mark.parametrize("player", ["agent", "environment_factory"])
@pytest.mark.parametrize(
    "reward",
    ["rule:length", {"rule": "length", "weight": 0.2}, {"judge": "http://localhost/v1", "rubric": "Kind."}, ["a:b"]],
)
def test_a_reward_in_any_form_survives_an_agent_or_an_environment(algorithm, player, reward):
    nothing = dict.fromkeys(KEYS)
    as_setting = {f"{algorithm}.reward": reward, f"{algorithm}.{player}": "module:name"}
    for settings, episodes in ((as_setting, {}), ({f"{algorithm}.reward": reward}, {player: object})):
        resolved, _ = read_arguments(algorithm, settings, nothing, None, None, (), episodes)
        assert sources(resolved.recipe.common.reward) == sources(reward)


@pytest.mark.slow
@pytest.mark.parametrize("module", ["fairlead.run.train", "fairlead.models.merge.run", "fairlead.trl"])
def test_lora_works_beside_an_old_torchao(module):
    Path("torchao").mkdir()
    Path("torchao/__init__.py").touch()
    Path("torchao-0.10.0.dist-info").mkdir()
    Path("torchao-0.10.0.dist-info/METADATA").write_text("Metadata-Version: 2.1\nName: torchao\nVersion: 0.10.0\n")
    wrap = "peft.get_peft_model(torch.nn.Sequential(torch.nn.Linear(2, 2)), peft.LoraConfig(target_modules=['0']))"
    subprocess.run([sys.executable, "-c", f"import {module}, peft, torch; {wrap}"], check=True)

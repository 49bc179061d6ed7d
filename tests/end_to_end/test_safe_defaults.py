"""Under the default settings, no command publishes a key, loses a file or a model, or drops a setting."""

import errno
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from safetensors import SafetensorError
from tests.apps.align.files import LEARNS, prefer_kind, save_model, write_rows
from tests.end_to_end.rows import PROMPTS, SCRATCH, build_run_settings
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli import app, main
from fairlead.errors import ConfigError, FairleadError
from fairlead.rollout.rewards import sources
from fairlead.rollout.rewards.http import HttpScorer
from fairlead.rollout.rewards.judge import JudgeReward
from fairlead.rollout.rewards.load import WeightedReward
from fairlead.run.arguments import KEYS, read_arguments
from fairlead.types import Scores
from fairlead.utils import messages
from fairlead.utils.credentials import mask_settings
from fairlead.utils.files import file_sha256

GRPO = LEARNS | {"grpo.max_new_tokens": 4, "train.steps": 1, "data.eval_fraction": 0}


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_rows(Path("pairs.jsonl"), prefer_kind, 40)


def test_no_credential_or_rubric_reaches_the_card_the_report_a_tracker_or_the_log(monkeypatch, capsys):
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
    for text in (report, (run.path / "train.log").read_text(), str(tracked), capsys.readouterr().err):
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


def test_a_pipeline_keeps_a_file_of_a_stage_that_was_edited():
    write_rows(
        Path("samples.jsonl"),
        lambda n: {"prompt": f"{n // 2}?", "response": f"{n}.", "sample": n % 2, "finished": True, "score": n},
    )
    pipeline = {"stages": {"best": {"select": "samples.jsonl"}}}
    fairlead.run_pipeline(pipeline)
    Path("runs/pipeline/best.jsonl").write_text('{"prompt": "Mine?", "response": "Yes."}')

    fairlead.run_pipeline(pipeline)

    assert "Mine?" in Path("runs/pipeline/_replaced/best-1/best.jsonl").read_text()


def test_compare_does_not_replace_a_file_of_the_user():
    Path("comparison.json").write_text("Mine.")
    models = [save_model(Path(name)) for name in ("first", "second")]
    with pytest.raises(ConfigError, match=r"comparison\.json already exists"):
        fairlead.compare(models, "pairs.jsonl", out=".")


def test_credentials_in_the_arguments_of_a_function_are_masked():
    arguments = {"api_key": "hidden-1", "database": "postgres://me:hidden-2@localhost/db", "end_token": "</s>"}
    masked = {"api_key": "***", "database": "postgres://***@localhost/db", "end_token": "</s>"}
    assert mask_settings({"reward": {"arguments": arguments}}) == {"reward": {"arguments": masked}}


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        (OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), "hint: the disk is full"),
        (SafetensorError(f"I/O error: {os.strerror(errno.EFBIG)} (os error 27)"), "hint: the disk is full"),
        (ConfigError("http://localhost/v1?key=hidden does not reply"), "http://localhost/v1?key=*** does not reply"),
    ],
)
def test_any_command_reports_a_full_disk_and_hides_the_key_of_a_url(error, shown, monkeypatch, capsys):
    monkeypatch.setattr("fairlead.apps.cli.verbs.app", Mock(side_effect=error))
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "argv", ["fairlead", "check", "runs/dpo"])
    with pytest.raises(SystemExit):
        main()
    assert shown in capsys.readouterr().err


@pytest.mark.parametrize("algorithm", ["ppo", "grpo", "rloo", "reinforce", "raft", "rft", "online_dpo"])
def test_a_reward_of_none_is_not_the_best_score_of_a_negative_reward(algorithm, monkeypatch):
    def read_some(completions, **_):
        return [None if index % 2 else -1.0 for index in range(len(completions))]

    def count_characters(completions, **_):
        return list(map(len, completions))

    differences = []
    score = WeightedReward.__call__

    def record(reward, *arguments):
        scores = score(reward, *arguments)
        differences.extend(
            value - other for value, other in zip(scores.values, scores.parts["count_characters"], strict=True)
        )
        return scores

    monkeypatch.setattr(WeightedReward, "__call__", record)
    settings = build_run_settings(algorithm, Path("runs"), **{"model.scratch": SCRATCH, "train.steps": 1})
    fairlead.train({"algorithm": algorithm}, settings, data=PROMPTS, reward=[read_some, count_characters])

    assert len(differences) > 6 and set(differences) == {-1.0}


@pytest.mark.parametrize("executor", ["ThreadPoolExecutor", "ProcessPoolExecutor"])
def test_a_process_ends_although_a_worker_of_an_agent_hangs(executor):
    script = f"""
import concurrent.futures, sys, threading, time
from fairlead.utils.threads import abandon_workers_at_exit, start_thread

def play():
    with concurrent.futures.{executor}(1) as pool:
        pool.submit(time.sleep, 0).result()
        task = pool.submit(time.sleep, 120)
        started.set()
        task.result()

started = threading.Event()
abandon_workers_at_exit()
start_thread(play)
started.wait()
concurrent.futures.ThreadPoolExecutor().submit(lambda: time.sleep(0.1) or print("finished"))
sys.exit(3)
"""
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert (process.returncode, process.stdout) == (3, "finished\n")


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

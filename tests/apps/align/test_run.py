"""`fairlead align` ends as one finished run, falls back to DPO, and resumes."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tests.apps.align.files import (
    COLD,
    KIND,
    LEARNS,
    QUICK,
    prefer_either,
    prefer_kind,
    prefer_longer,
    save_model,
    write_rows,
)
from tests.end_to_end.scripted_runs import respond
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli import app
from fairlead.apps.studio.runs import list_runs
from fairlead.errors import ConfigError, FairleadError, MemoryLimitError, RunError
from fairlead.utils.files import file_sha256

pytestmark = pytest.mark.whole_runs


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))


def align(build_row=prefer_kind, settings=(), defaults=LEARNS, **arguments):
    data = write_rows(Path("rows.jsonl"), build_row)
    return fairlead.align(defaults | dict(settings), model="chat", data=data, **arguments)


def list_statuses(summary):
    return {name: stage["status"] for name, stage in summary["stages"].items() if stage["verb"] == "train"}


def is_kind(outputs, **_):
    return [float(text == KIND) for text in outputs]


def test_pairs_give_one_finished_run_that_is_never_overwritten():
    result = align()
    assert repr(result) == f"AlignResult(path={result.path!r})"  # A notebook prints this below the verdict.
    assert list_statuses(result.summary) == {"reward": "ran", "ppo": "ran", "dpo": "omitted"}
    assert (respond("chat"), respond(result), result.summary["verdict"]["result"]) == (COLD, KIND, "improved")
    assert json.loads(Path("runs/align/summary.json").read_bytes()) == result.summary
    assert "align: improved" in Path("runs/align/report.html").read_text("utf-8")
    entry, *stages = list_runs(Path("runs").resolve())
    assert (entry["name"], entry["opens"], entry["model"], len(stages)) == ("align", "align", "policy", 2)

    for change in ({"build_row": prefer_either}, {"settings": {"ppo.kl_coef": 0.2}}, {"method": "dpo"}):
        with pytest.raises(RunError, match="align-2"):
            align(**change)
    assert list_statuses(align().summary) == {"reward": "skipped", "ppo": "skipped", "dpo": "omitted"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build_row", "fallback", "reason"),
    [
        (prefer_either, "dpo", "above chance"),
        (prefer_longer, "dpo", "longer wins"),
        (lambda n: {"response": KIND * (1 + n % 2), "stars": 5 - 4 * (n % 2)}, "kto", "shorter wins"),
    ],
)
def test_a_reward_model_that_beats_no_baseline_is_not_used(build_row, fallback, reason):
    summary = align(build_row).summary
    assert list_statuses(summary) == {"reward": "ran", "ppo": "omitted", fallback: "ran"}
    assert any(reason in warning and "omitted" in warning for warning in summary["verdict"]["warnings"])


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ppo", "dpo"])
def test_the_verdict_after_sft_is_against_the_given_model(method, monkeypatch):
    """SFT does all the work here, so the last stage changes nothing."""
    probes = []
    monkeypatch.setattr("fairlead.algorithms.shared.online.reward_check._CheckedReward._check", probes.append)
    result = align(
        settings={"sft": True, "sft.optim.learning_rate": 0.1, f"{method}.optim.learning_rate": 1e-9}, method=method
    )
    verdict = result.summary["verdict"]
    assert verdict["result"] == "improved" and f"{method}: no measurable change" in verdict["cause"]
    check = json.loads(Path("runs/align/response_check.json").read_bytes())
    assert [check[side]["greedy"][0]["answer"] for side in ("start", "model")] == [COLD, KIND]
    assert len(probes) == {"ppo": 1, "dpo": 0}[method]  # The final comparison does not repeat PPO's warnings.


@pytest.mark.slow
def test_a_final_comparison_that_fails_does_not_cost_the_result(monkeypatch):
    def fail(*_):
        raise MemoryLimitError("it does not fit")

    monkeypatch.setattr("fairlead.run.chain.judge_against", fail)
    result = align(settings={"sft": True}, method="dpo")
    assert respond(result) == KIND and "it does not fit" in result.summary["verdict"]["warnings"][-1]


@pytest.mark.slow
def test_the_result_of_adapters_works_with_the_other_commands(monkeypatch):
    result = align(settings={"sft": True, "train.steps": 2}, defaults=QUICK)
    assert "compared with chat" in result.summary["verdict"]["cause"]
    assert fairlead.evaluate(result, reference="beginning", max_new_tokens=4).keys() == {"chat", "align"}
    for command in (
        "merge runs/align --out merged",
        "report runs/align",
        "pipeline runs/align/pipeline.yaml",
        "train dpo model.path=runs/align data.path=rows.jsonl train.steps=1",
    ):
        assert CliRunner().invoke(app, command.split(), catch_exceptions=False).exit_code == 0
    monkeypatch.chdir("runs")
    assert "verdict:" in CliRunner().invoke(app, ["resume", "align"], catch_exceptions=False).stderr


@pytest.mark.slow
def test_a_failed_stage_keeps_the_finished_ones():
    with pytest.raises(FairleadError, match=r"(?s)stage ppo.*finished stages are kept"):
        align(settings={"ppo.data.max_length": 16})
    assert list_statuses(align().summary) == {"reward": "skipped", "ppo": "ran", "dpo": "omitted"}


@pytest.mark.slow
def test_a_loaded_model_rows_and_a_function_are_accepted():
    inputs = {"model": fairlead.load("chat").model, "data": [{"prompt": f"Question {number}?"} for number in range(60)]}
    result = fairlead.align(LEARNS, reward=is_kind, **inputs)
    assert respond(result) == KIND and result.model.config.model_type == "llama"
    assert list_statuses(fairlead.align(LEARNS, reward=is_kind, **inputs).summary) == {"grpo": "skipped"}
    with pytest.raises(ConfigError, match="top level"):
        fairlead.align(LEARNS, reward=lambda outputs: [], **inputs)


@pytest.mark.slow
def test_a_run_that_is_killed_in_each_stage_gives_the_same_result():
    settings = {"sft": True, "sft.optim.learning_rate": 0.002, "train.save_every": 1, "train.steps": 8}
    whole = align(settings=settings | {"run.name": "whole"})
    arguments = [f"{key}={json.dumps(value)}" for key, value in (LEARNS | settings).items()]
    command = [sys.executable, "-m", "fairlead", "align", "model.path=chat", "data.path=rows.jsonl", *arguments]

    training = [f"{stage}/checkpoints/step-*2" for stage in ("sft", "reward", "ppo")]
    for pattern in (*training, "result/.comparison/weights-0", "report/.stage.json"):
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
            while not any(Path("runs/align").glob(pattern)):
                assert process.poll() is None
                time.sleep(0.01)
            process.kill()
        assert json.loads(Path("runs/align", pattern.split("/")[0], ".stage.json").read_bytes())["output"] is None

    resumed = align(settings=settings)
    assert len({file_sha256(each.path / "model/model.safetensors") for each in (whole, resumed)}) == 1
    assert resumed.summary["verdict"]["change"] == whole.summary["verdict"]["change"]

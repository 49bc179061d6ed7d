"""A run has one status, one Stop and one Resume, and its page offers its responses, its advice and its model."""

import io
import json
import os
import shutil
import subprocess
import sys
import zipfile
from contextlib import suppress

import psutil
import pytest
import torch
import yaml
from tests.apps.align.files import LEARNS, prefer_kind, save_model, write_rows
from tests.apps.studio.owner import Owner
from tests.apps.studio.owner import commands as commands
from tests.results.report.run_directories import write_run
from transformers import AutoModelForCausalLM, AutoTokenizer

import fairlead
from fairlead.apps.studio.exports import stream_zip
from fairlead.apps.studio.launching import format_arguments, start_run
from fairlead.apps.studio.run_routes import list_differences
from fairlead.apps.studio.workspace import Workspace
from fairlead.utils import system

IMPROVED = {"result": "improved", "metric": "reward", "before": 0.25, "after": 0.75, "change": {"mean": 0.5}}

WAITING_METRIC = """
import pathlib, time

def measure(completions, **_):
    if list(pathlib.Path("runs").glob("*/*/model")) and not pathlib.Path("is-waiting").exists():
        pathlib.Path("is-waiting").touch()
        time.sleep(200)
    return [float("Gladly" in str(each)) for each in completions]
"""


@pytest.fixture
def owner(tmp_path):
    """Jobs outlive a studio, so those of a failed test are killed."""
    yield Owner(tmp_path / "runs")
    for child in psutil.Process().children():
        with suppress(psutil.Error):
            if str(tmp_path) in " ".join(child.cmdline()):
                child.kill()


def write_stopped_pipeline(home):
    stages = {"first": {"train": "reward", "data.path": "a"}, "second": {"train": "ppo", "ppo.reward": "${first}"}}
    write_run(home / "first", summary={"status": "finished", "verdict": IMPROVED})
    (home / "first/.stage.json").write_text('{"output": "abc"}')
    (home / "pipeline.yaml").write_text(yaml.safe_dump({"stages": stages}))


def wait_for_status(owner, name, *statuses):
    return owner.wait_for(lambda page: page["run"]["status"] in statuses, "run", name=name)["run"]


@pytest.mark.parametrize("name", ["chain", "chain/first"])
def test_every_stage_has_the_status_and_the_resume_of_its_pipeline(owner, commands, tmp_path, name):
    write_stopped_pipeline(home := tmp_path / "runs/chain")
    page = owner.get("run", name=name)
    run = page["run"]
    assert (run["name"], run["status"], run["verdict"], run["step"], run["steps"]) == ("chain", "stopped", None, 1, 2)
    assert [(stage["name"], stage["status"]) for stage in run["stages"]] == [
        ("first", "finished"),
        ("second", "stopped"),
    ]
    assert [run["name"] for run in owner.get("runs")["runs"] if not run["is_stage"]] == ["chain"]
    owner.post("run/resume", name=name)
    assert commands.started == [["resume", str(home)]]


def test_an_error_outlasts_a_restart_until_a_terminal_takes_over(owner, commands, tmp_path):
    write_stopped_pipeline(home := tmp_path / "runs/chain")
    commands.end = {"status": "failed", "error": "the disk is full"}
    owner.post("run/resume", name="chain")
    run = Owner(tmp_path / "runs").get("run", name="chain")["run"]
    assert (run["status"], run["error"]) == ("failed", "the disk is full")

    (home / ".lock").touch()
    os.utime(home / ".lock", (2**32, 2**32))
    run = owner.get("run", name="chain")["run"]
    assert (run["status"], run["error"]) == ("stopped", None)


def test_a_run_that_fails_before_it_has_a_folder_has_a_page_with_its_error(owner, tmp_path):
    start_run(Workspace(tmp_path / "runs"), "mine", ["resume", str(tmp_path / "nothing")], algorithm="dpo")
    assert owner.get("runs")["runs"][0]["status"] in ("starting", "failed")
    assert "nothing" in wait_for_status(owner, "mine", "failed", "stopped")["error"]
    assert "error:" in owner.get("run/log", name="mine")["text"]
    owner.post("run/dismiss", name="mine")
    assert owner.get("runs")["runs"] == []


def test_sweeps_and_pipelines_are_listed_with_their_results(owner, tmp_path):
    sweep, pipeline = tmp_path / "runs/sweep", tmp_path / "runs/chain"
    write_run(sweep / "trials/000", summary={"status": "finished"})
    write_run(pipeline / "dpo", summary={"status": "finished", "verdict": IMPROVED})
    best = {"state": "finished", "run": "trials/000", "value": 1.5}
    (sweep / "sweep.json").write_text(json.dumps({"metric": "loss", "planned": 1, "best": best, "trials": [best]}))
    for path in (sweep / "plan.json", sweep / "base.yaml", pipeline / "pipeline.yaml"):
        path.write_text("{}")
    (pipeline / "summary.json").write_text('{"status": "finished"}')
    entries = {entry["name"]: entry for entry in owner.get("runs")["runs"]}
    assert (entries["sweep"]["status"], entries["sweep"]["result"]) == ("finished", "best: trials/000, loss 1.5")
    assert "sweep/trials/000" in entries and entries["chain"]["verdict"]["result"] == "improved"


def test_examples_have_different_prompts_and_begin_with_a_change(owner, tmp_path):
    def write_check(name, *texts):
        sides = {"start": ["Hm."] * 3, "model": texts}
        prompts = ["Tea?", "Milk?", "Milk?"]
        rows = {
            side: [{"prompt": p, "text": t} for p, t in zip(prompts, each, strict=True)] for side, each in sides.items()
        }
        write_run(tmp_path / "runs" / name, response_check={side: {"greedy": each} for side, each in rows.items()})

    def list_texts(rows):
        return [[row["prompt"], *(each["response"] for each in row["responses"])] for row in rows]

    write_check("one", "Hm.", "Oat.", "Oat.")
    write_check("two", "Green.", "Oat.", "Oat.")
    assert list_texts(owner.get("run", name="one")["examples"]) == [["Milk?", "Hm.", "Oat."], ["Tea?", "Hm.", "Hm."]]
    assert list_texts(owner.get("compare", name=["one", "two"])["responses"]) == [
        ["Tea?", "Hm.", "Green."],
        ["Milk?", "Oat.", "Oat."],
    ]


def test_only_the_settings_that_tell_runs_apart_are_compared():
    shared = {"auto": ["train.steps"], "seed": 0}
    dpo = {"algorithm": "dpo", "dpo": {"beta": 0.1}, "model": {"adapter": None}, "train": {"steps": 5, "log_every": 1}}
    ppo = {
        "algorithm": "ppo",
        "ppo": {"gamma": 1},
        "model": {"adapter": {"rank": 8}},
        "train": {"steps": 9, "log_every": 2},
    }
    rows = list_differences([shared | dpo | {"run": {"name": "a"}}, shared | ppo | {"run": {"name": "b"}}])
    assert [row[0] for row in rows] == ["algorithm", "model.adapter"]


def test_advice_starts_another_run_from_the_folder_of_the_first(owner, commands, tmp_path):
    verdict = {"result": "worse", "next": "fairlead train runs/dpo/recipe.yaml run.name=dpo-2 optim.kl_budget=0.5"}
    alarms = [{"step": 1, "alarm": "length", "fix": ["a.b=[c, d]"]}]
    run = write_run(tmp_path / "runs/dpo", summary={"status": "finished", "verdict": verdict}, alarms=alarms)
    write_run(tmp_path / "runs/dpo-2")
    assert owner.get("run", name="dpo")["advice"].keys() == {"next", "alarm length"}
    assert owner.post("run/advice", name="dpo", key="next") == {"name": "dpo-3"}
    location = [f"run.directory={run.parent}", "run.name=dpo-3"]
    assert commands.started == [["train", str(run / "recipe.yaml"), "optim.kl_budget=0.5", *location]]
    assert json.loads(next(run.parent.glob(".studio/jobs/*/job.json")).read_text())["directory"] == str(tmp_path)


def test_advice_that_needs_another_file_is_no_button(owner, tmp_path):
    verdict = {"result": "worse", "next": "fairlead train runs/dpo/recipe.yaml data.eval_path=MORE_ROWS.jsonl"}
    write_run(tmp_path / "runs/dpo", summary={"status": "finished", "verdict": verdict})
    assert owner.get("run", name="dpo")["advice"] == {}


def test_a_streamed_archive_has_every_file(tmp_path):
    files = {"config.json": b"{}", "more/weights": os.urandom(3 << 20)}
    (tmp_path / "more").mkdir()
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    pieces = list(stream_zip(tmp_path, "dpo"))
    with zipfile.ZipFile(io.BytesIO(b"".join(pieces))) as archive:
        assert {name: archive.read(f"dpo/{name}") for name in files} == files
    assert max(map(len, pieces)) < 2 << 20


def describe_form(tmp_path, **settings):
    rows = write_rows(tmp_path / "pairs.jsonl", prefer_kind)
    return {
        "model": save_model(tmp_path / "chat"),
        "file": rows,
        "settings": system.join_command(format_arguments(LEARNS | settings)),
    }


@pytest.mark.slow
def test_a_run_is_stopped_in_the_studio_and_finished_in_a_terminal(owner, tmp_path):
    form = describe_form(tmp_path, **{"reward.train.steps": 60, "ppo.train.steps": 2})
    owner.post("estimate", **form, method="ppo", id="mine")
    estimate = owner.wait_for(lambda state: state["status"] != "running", "estimate", id="mine")
    assert estimate["lines"][0].startswith("estimated time") and owner.get("runs")["runs"] == []

    owner.post("align", **form, method="ppo", start=True)
    owner.wait_for(lambda page: page["shown"] and page["shown"]["step"], "run", name="align")
    restarted = Owner(tmp_path / "runs")
    restarted.post("run/stop", name=restarted.get("run", name="align")["shown"]["name"])
    assert wait_for_status(restarted, "align", "stopped", "failed", "finished")["status"] == "stopped"

    subprocess.run([sys.executable, "-m", "fairlead", "resume", str(tmp_path / "runs/align")], check=True)
    run = owner.get("run", name="align")["run"]
    assert (run["status"], run["model"], run["error"]) == ("finished", "policy", None)
    assert {stage["status"] for stage in run["stages"]} == {"finished"}


@pytest.mark.slow
def test_a_stop_during_the_check_of_a_stage_neither_skips_that_check_nor_starts_the_next_stage(
    owner, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "waiting.py").write_text(WAITING_METRIC)
    owner.post("align", **describe_form(tmp_path, **{"train.metric": "waiting:measure"}), start=True)
    owner.wait_for(lambda page: (tmp_path / "is-waiting").exists() or page["run"]["error"], "run", name="align")
    owner.post("run/stop", name="align")
    run = wait_for_status(owner, "align", "stopped", "failed", "finished")
    assert [stage["status"] for stage in run["stages"][:2]] == ["stopped", "waiting"]

    owner.post("run/resume", name="align")
    first = wait_for_status(owner, "align", "failed", "finished")["stages"][0]["run"]
    assert (tmp_path / "runs" / first["name"] / "response_check.json").is_file()


@pytest.mark.slow
def test_the_buttons_of_a_verdict_run_from_another_working_directory(owner, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    describe_form(tmp_path)
    settings = {"optim.kl_budget": 8, "train.check_prompts": 0, "train.num_samples": 0, "train.steps": 2}
    fairlead.align(settings, model="chat", data="pairs.jsonl", method="dpo")
    monkeypatch.chdir(tmp_path / "chat")

    assert owner.post("run/advice", name="align", key="limit") == {"name": "align-2"}
    run = wait_for_status(owner, "align-2", "stopped", "failed", "finished")
    assert (run["status"], run["error"], run["stages"][-1]["run"]["step"]) == ("finished", None, 4)
    assert owner.post("run/advice", name="align", key="next") == {"name": "align-3"}
    run = wait_for_status(owner, "align-3", "stopped", "failed", "finished")
    assert (run["status"], run["error"]) == ("finished", None)


@pytest.mark.slow
def test_a_downloaded_model_loads_without_its_base_and_gives_the_outputs_of_the_run(owner, tmp_path):
    form = describe_form(tmp_path)
    settings = LEARNS | {"model.adapter": "lora", "run.directory": str(tmp_path / "runs")}
    trained = fairlead.train("dpo", settings, model=form["model"], data=form["file"])
    tokens = torch.tensor([[1, 2, 3]])
    expected = fairlead.load(trained.path).model(tokens).logits

    owner.post("run/export", name="dpo", format="merged")
    state = owner.wait_for(lambda states: states["merged"]["status"] != "running", "run/exports", name="dpo")["merged"]
    assert "folder = 'dpo'" in state["usage"]
    download = owner.client.get("/api/run/download", params={"name": "dpo", "format": "merged"})
    zipfile.ZipFile(io.BytesIO(download.content)).extractall(tmp_path / "elsewhere")
    for name in ("chat", "runs"):
        shutil.rmtree(tmp_path / name)
    assert AutoTokenizer.from_pretrained(tmp_path / "elsewhere/dpo").chat_template
    torch.testing.assert_close(
        AutoModelForCausalLM.from_pretrained(tmp_path / "elsewhere/dpo")(tokens).logits, expected, atol=1e-3, rtol=1e-3
    )

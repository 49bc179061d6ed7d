"""The studio's feedback loop, and the care of its tasks. Commands are imitated, so no model is loaded."""

import json
import shutil

import pytest
import yaml
from tests.apps.studio.owner import Owner, imitate
from tests.apps.studio.owner import commands as commands

from fairlead.apps.studio.labels import Labels
from fairlead.data.reading.records import load_records
from fairlead.data.sources import get_revision, write_jsonl
from fairlead.data.sources.labels import FILE
from fairlead.types import Preference


@pytest.fixture
def owner(tmp_path, commands, monkeypatch):
    monkeypatch.setattr("fairlead.apps.studio.labels.REPEAT_PROBABILITY", 0.0)
    prompts = [f"q{number}" for number in range(30)]
    write_jsonl(tmp_path / "prompts.jsonl", [{"prompt": text} for text in [*prompts[:15], "same", *prompts[15:]]])
    return Owner(tmp_path / "runs")


def create_task(owner, tmp_path):
    file = str(tmp_path / "prompts.jsonl")
    return owner.post("tasks", name="tea", file=file, models="org/sft", settings="data.limit=10 top_k=9")


@pytest.fixture
def labelled(owner, tmp_path):
    create_task(owner, tmp_path)
    owner.prefer("tea", "sft 0")
    return owner


def read_stages(folder):
    return yaml.safe_load((folder / "pipeline.yaml").read_text())["stages"]


def read_status(owner, name):
    return owner.get("run", name=name)["run"]["status"]


def test_each_round_restarts_from_the_first_model_and_meets_the_previous_one_on_new_prompts(labelled, tmp_path):
    owner = labelled
    assert owner.get("wins", task="tea") == {"standings": [], "unused_prompts": 21}
    assert owner.post("round", task="tea") == {"run": "tea-round-1"}
    owner.prefer("tea", "round-1")
    owner.post("round", task="tea")
    owner.prefer("tea", "round-1")

    source = f"studio:{tmp_path}/runs/tea"
    for number in (1, 2):
        stages = read_stages(tmp_path / f"runs/tea-round-{number}")
        assert stages["dpo"]["model.path"] == "org/sft" and stages["dpo"]["data.path"].startswith(f"{source}@")
        assert stages["old-responses"]["top_k"] == stages["new-responses"]["top_k"] == 9
    pairs = load_records(source, Preference)[0]
    assert len({pair.prompt for pair in pairs}) == len(pairs) == 29

    second, first = owner.get("wins", task="tea")["standings"]
    assert (first["new"], first["old"], first["result"], first["rate"]) == ("tea-round-1", "org/sft", "better", 0.95)
    assert (first["wins"], first["identical"], first["reused_prompts"]) == (9, 1, 0)
    assert (second["new"], second["old"], second["result"]) == ("tea-round-2", "tea-round-1", "worse")
    assert owner.get("tasks")[0]["identical"] == 1


def test_a_round_that_cannot_start_changes_nothing(owner, tmp_path):
    create_task(owner, tmp_path)
    assert "has no comparisons yet" in owner.post("round", task="tea")["error"]
    owner.prefer("tea", "sft 0")
    assert "dpo.bet" in owner.post("round", task="tea", settings="dpo.bet=1")["error"]
    assert owner.get("runs")["runs"] == [] and owner.post("round", task="tea") == {"run": "tea-round-1"}


def test_the_comparisons_of_a_round_can_be_labelled_by_themselves(owner, tmp_path):
    create_task(owner, tmp_path)
    owner.get("tasks")
    owner.post("vote", task="tea", person="me", item=1, order=[0, 1], choice=0)
    owner.post("round", task="tea")
    owner.prefer("tea", "round-1", round="tea-round-1")
    task = owner.get("task", task="tea", person="me")
    assert (task["items"], task["done"], task["rounds"]) == (19, 10, [{"name": "tea-round-1", "items": 9, "done": 9}])


@pytest.mark.parametrize("end", [{"status": "stopped"}, {"status": "failed", "error": "no such model"}])
@pytest.mark.parametrize("is_in_terminal", [False, True])
def test_an_unfinished_round_waits_for_a_resume_and_then_adds_its_comparisons(
    labelled, commands, tmp_path, end, is_in_terminal
):
    commands.end = end
    labelled.post("round", task="tea")
    commands.started.clear()
    commands.end = {"status": "finished"}

    restarted = Owner(tmp_path / "runs")
    (awaited,) = restarted.get("task", task="tea")["awaited"]
    assert (awaited["status"], awaited["error"], commands.started) == (end["status"], end.get("error"), [])

    folder = tmp_path / "runs/tea-round-1"
    if is_in_terminal:
        (folder / ".lock").touch()
        imitate(["resume", str(folder)])
    else:
        restarted.post("run/resume", name="tea-round-1")
    task = restarted.get("task", task="tea")
    assert (task["items"], task["awaited"], read_status(restarted, "tea-round-1")) == (19, [], "finished")


def test_stopped_generation_stays_stopped_until_it_is_resumed_even_under_another_name(owner, commands, tmp_path):
    commands.end = {"status": "stopped"}
    create_task(owner, tmp_path)
    commands.end = {"status": "finished"}
    restarted = Owner(tmp_path / "runs")
    restarted.post("task/rename", task="tea", name="chai")
    assert restarted.get("tasks")[0]["job"]["status"] == "stopped" and len(commands.started) == 1
    more = {"task": "chai", "file": str(tmp_path / "prompts.jsonl"), "models": "org/sft"}
    assert "resume or discard" in restarted.post("task/add", **more)["error"]

    restarted.post("task/resume", task="chai")
    assert [(task["items"], task["job"]) for task in restarted.get("tasks")] == [(10, None)]


def test_a_backup_alone_is_enough_for_the_next_round(labelled, tmp_path):
    labelled.post("round", task="tea")
    (tmp_path / "new/labels").mkdir(parents=True)
    (tmp_path / "new" / FILE).write_bytes(labelled.client.get("/api/backup").content)
    shutil.rmtree(tmp_path / "runs")
    (tmp_path / "prompts.jsonl").unlink()

    restored = Owner(tmp_path / "new")
    assert restored.post("round", task="tea") == {"run": "tea-round-2"}
    second, first = restored.get("wins", task="tea")["standings"]
    assert (second["new"], second["remaining"], second["reused_prompts"]) == ("tea-round-2", 10, 0)
    assert (first["new"], first["remaining"]) == ("tea-round-1", 9)


def test_a_task_of_the_previous_release_gets_the_prompts_of_its_file_or_new_ones(commands, tmp_path):
    labels = Labels(tmp_path / FILE)
    write_jsonl(tmp_path / "kept.jsonl", [{"ask": "one"}, {"ask": "two"}])
    for name in ("kept", "lost"):
        labels.create(name)
        labels.add(name, [("one", [{"text": "a"}, {"text": "b"}])])
        labels.vote(name, *labels.read_comparisons(name), "me", 0, [0, 1])
        labels.write_note(name, "generation", [str(tmp_path / f"{name}.jsonl"), ["data.columns={prompt: ask}"]])
    owner = Owner(tmp_path)
    assert (labels.read_prompts("kept"), labels.read_prompts("lost")) == (["one", "two"], [])

    owner.post("round", task="lost", model="org/sft", file=str(tmp_path / "kept.jsonl"), roles={"ask": "prompt"})
    assert owner.get("task", task="lost")["items"] == 2


def test_prompts_without_a_model_are_refused_with_advice(owner, tmp_path):
    assert "name one or two models" in owner.post("tasks", name="tea", file=str(tmp_path / "prompts.jsonl"))["error"]
    assert owner.get("tasks") == []


def test_a_renamed_task_keeps_its_labels_its_runs_and_its_former_name_as_a_source(labelled, tmp_path):
    owner = labelled
    owner.post("round", task="tea")
    source = f"studio:{tmp_path}/runs/tea"
    before = load_records(source, Preference)[0], get_revision(source)
    for old, new in (("tea", "chai"), ("chai", "tea"), ("tea", "chai"), ("chai", "cha")):
        assert owner.post("task/rename", task=old, name=new) is None
    assert (load_records(source, Preference)[0], get_revision(source)) == before
    assert [(task["name"], task["labels"]) for task in owner.get("tasks")] == [("cha", 10)]
    assert {run["task"] for run in owner.get("runs")["runs"]} == {"cha"}
    assert "the former name of cha" in owner.post("tasks", name="tea")["error"]
    owner.post("tasks", name="other")
    assert "cha is another task" in owner.post("task/rename", task="other", name="cha")["error"]


def test_a_deleted_task_keeps_its_labels_and_can_be_restored(labelled):
    owner = labelled
    owner.post("task/delete", task="tea")
    assert owner.get("tasks") == [] and owner.get("tasks", deleted=1)[0]["labels"] == 10
    assert "restore it" in owner.post("tasks", name="tea")["error"]
    owner.post("task/restore", task="tea")
    download = owner.client.get("/api/download", params={"task": "tea"})
    assert [json.loads(line)["chosen"] for line in download.text.splitlines()] == ["sft 0"] * 10
    assert "tea.jsonl" in download.headers["content-disposition"] and len(owner.get("tasks")) == 1


def test_a_damaged_round_neither_wins_nor_becomes_the_model_to_beat(labelled, tmp_path):
    owner = labelled
    owner.post("round", task="tea")
    summary = {"status": "finished", "verdict": {"result": "damaged"}}
    (tmp_path / "runs/tea-round-1/summary.json").write_text(json.dumps(summary))
    owner.prefer("tea", "round-1")
    owner.post("round", task="tea")
    owner.prefer("tea", "round-2")
    second, first = owner.get("wins", task="tea")["standings"]
    assert (first["result"], second["old"]) == ("damaged", "org/sft")


def test_a_round_whose_responses_are_gone_reports_that_and_blocks_nothing(labelled, tmp_path):
    labelled.post("round", task="tea")
    (tmp_path / "runs/tea-round-1/new-responses.jsonl").unlink()
    (task,) = labelled.get("tasks")
    assert task["items"] == 10 and "new-responses.jsonl" in task["awaited"][0]["error"]


def test_an_account_takes_over_the_labels_of_its_name_only_if_that_is_confirmed(labelled):
    account = {"name": "me", "password": "a long one"}
    assert "already labelled as me" in labelled.post("people", **account)["error"]
    assert labelled.post("people", **account, is_returning=True) == ["me"]

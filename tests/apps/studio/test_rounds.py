"""The studio's feedback loop, and the care of its tasks. Commands are imitated, so no model is loaded."""

import json
import random
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.apps.studio.owner import Owner
from tests.results.report.run_directories import write_run

from fairlead.apps.studio import labels as labels_module
from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.markup import render_markdown
from fairlead.apps.studio.processes import Commands
from fairlead.apps.studio.rounds import measure_win_rates
from fairlead.data.records import load_records
from fairlead.data.sources import get_revision, read_rows, write_jsonl
from fairlead.types import Preference


@pytest.fixture
def commands(monkeypatch):
    """Record each command, and write what it would. A model responds with its name, except to "same"."""
    record = SimpleNamespace(started=[], fails=False)

    def start(_self, _name, arguments):
        record.started.append(arguments)
        settings = dict(argument.split("=", 1) for argument in arguments if "=" in argument)
        if record.fails:
            return SimpleNamespace(wait=lambda: 130)
        if arguments[0] == "train":
            run = Path(settings["run.directory"], settings["run.name"])
            write_run(run, recipe={"data": {"path": settings["data.path"]}}, summary={"status": "finished"})
            (run / "model").mkdir()
        else:
            _, model, prompts, _, out, _, count, *_ = arguments
            texts = [row.data["prompt"] for row in read_rows(prompts)][: int(settings.get("data.limit", 100))]
            responses = [f"{Path(model).name} {sample}" for sample in range(int(count))]
            rows = [
                {"prompt": text, "response": text if text == "same" else each} for text in texts for each in responses
            ]
            write_jsonl(out, rows)
        return SimpleNamespace(wait=lambda: 0)

    monkeypatch.setattr(Commands, "_start", start)
    return record


@pytest.fixture
def owner(tmp_path, commands, monkeypatch):
    monkeypatch.setattr(labels_module, "REPEAT_PROBABILITY", 0.0)
    prompts = [f"q{number}" for number in range(30)]
    write_jsonl(tmp_path / "prompts.jsonl", [{"prompt": text} for text in [*prompts[:15], "same", *prompts[15:]]])
    return Owner(tmp_path / "runs")


def create_task(owner, tmp_path):
    file = str(tmp_path / "prompts.jsonl")
    return owner.post("tasks", name="tea", file=file, models="org/sft", settings="data.limit=10 top_k=9")


def test_each_round_restarts_from_the_first_model_and_meets_the_previous_one_on_new_prompts(owner, commands, tmp_path):
    create_task(owner, tmp_path)
    owner.prefer("tea", "sft 0")
    assert owner.get("wins", task="tea") == [] and owner.post("round", task="tea") == {"run": "tea-round-1"}
    owner.prefer("tea", "round-1")
    owner.post("round", task="tea")
    owner.prefer("tea", "round-1")
    trainings = [arguments for arguments in commands.started if arguments[0] == "train"]
    assert [arguments[1:4] for arguments in trainings] == [
        ["dpo", "model.path=org/sft", f"data.path=studio:{tmp_path}/runs/tea"]
    ] * 2
    assert all("top_k=9" in arguments for arguments in commands.started if arguments[0] == "generate")
    pairs = load_records(f"studio:{tmp_path}/runs/tea", Preference)[0]
    assert len({pair.prompt for pair in pairs}) == len(pairs) == 29
    second, first = owner.get("wins", task="tea")
    assert (first["new"], first["old"], first["result"], first["rate"]["mean"]) == (
        "tea-round-1",
        "org/sft",
        "better",
        0.95,
    )
    assert (first["votes"], first["identical"], first["reused_prompts"]) == (9, 1, 0)
    assert (second["new"], second["old"], second["result"]) == ("tea-round-2", "tea-round-1", "worse")
    assert owner.get("tasks")[0]["identical"] == 1


def test_a_round_without_labels_is_refused(owner, tmp_path):
    create_task(owner, tmp_path)
    assert "has no comparisons yet" in owner.post("round", task="tea")["error"]


def test_a_restarted_studio_finishes_the_job_of_a_task(owner, commands, tmp_path):
    commands.fails = True
    create_task(owner, tmp_path)
    commands.fails = False
    for _ in range(2):
        (restarted := Owner(tmp_path / "runs")).wait()
    assert restarted.get("tasks")[0]["items"] == 10 and len(commands.started) == 2


def test_prompts_without_a_model_are_refused_with_advice(owner, tmp_path):
    assert "name one or two models" in owner.post("tasks", name="tea", file=str(tmp_path / "prompts.jsonl"))["error"]


def test_a_renamed_task_keeps_its_labels_its_runs_and_its_former_name_as_a_source(owner, tmp_path):
    create_task(owner, tmp_path)
    owner.prefer("tea", "sft 0")
    owner.post("round", task="tea")
    source = f"studio:{tmp_path}/runs/tea"
    before = load_records(source, Preference)[0], get_revision(source)
    for old, new in (("tea", "chai"), ("chai", "tea"), ("tea", "chai"), ("chai", "cha")):
        assert owner.post("task/rename", task=old, name=new) == {}
    assert (load_records(source, Preference)[0], get_revision(source)) == before
    assert [(task["name"], task["labels"]) for task in owner.get("tasks")] == [("cha", 10)]
    assert [run["task"] for run in owner.get("runs")["runs"]] == ["cha"]
    assert "the former name of cha" in owner.post("tasks", name="tea")["error"]
    owner.post("tasks", name="other")
    assert "cha is another task" in owner.post("task/rename", task="other", name="cha")["error"]


def test_a_deleted_task_keeps_its_labels_and_can_be_restored(owner, tmp_path):
    create_task(owner, tmp_path)
    owner.prefer("tea", "sft 0")
    owner.post("task/delete", task="tea")
    assert owner.get("tasks") == [] and owner.get("tasks", deleted=1)[0]["labels"] == 10
    assert "restore it" in owner.post("tasks", name="tea")["error"]
    owner.post("task/restore", task="tea")
    download = owner.client.get("/api/download", params={"task": "tea"})
    assert [json.loads(line)["chosen"] for line in download.text.splitlines()] == ["sft 0"] * 10
    assert "tea.jsonl" in download.headers["content-disposition"] and len(owner.get("tasks")) == 1


def vote(tmp_path, choices):
    labels = Labels(tmp_path / f"{len(choices)}.sqlite")
    labels.begin("t")
    labels.add(
        "t", [(f"q{n}", [{"text": "a", "model": "old"}, {"text": "b", "model": "new"}]) for n in range(len(choices))]
    )
    for item, choice in enumerate(choices, 1):
        labels.vote(item, "me", choice, [0, 1])
    return labels


def test_the_further_votes_that_are_announced_settle_the_comparison(tmp_path):
    def measure(repeats):
        return measure_win_rates(
            vote(tmp_path, [1, 1, 1, 0, "tie"] * repeats + ["skip"]), "t", {"old": 0, "new": 1}.get
        )[0]

    first = measure(2)
    assert (first["result"], first["rate"]["mean"], first["votes"]) == ("not settled", 0.7, 10)
    assert measure(2 - -first["further_votes"] // 5)["result"] == "better" and measure(3)["result"] == "not settled"
    assert (measure(1)["result"], measure_win_rates(vote(tmp_path, [0, 1] * 4), "t", len)[0]["further_votes"]) == (
        "too few votes",
        None,
    )


def test_a_finished_task_repeats_no_comparison(tmp_path, monkeypatch):
    monkeypatch.setattr(labels_module, "REPEAT_PROBABILITY", 1.0)
    assert vote(tmp_path, [0] * 15).next("t", "me", random.Random(0)) is None


def test_sweeps_and_pipelines_are_listed_with_their_results(owner, tmp_path):
    sweep, pipeline = tmp_path / "runs/sweep", tmp_path / "runs/chain"
    verdict = {"result": "improved", "metric": "reward", "before": 0.25, "after": 0.75, "change": {"mean": 0.5}}
    write_run(sweep / "trials/000", summary={"status": "finished"})
    write_run(pipeline / "dpo", summary={"status": "finished", "verdict": verdict})
    best = {"state": "finished", "run": "trials/000", "value": 1.5}
    (sweep / "sweep.json").write_text(json.dumps({"metric": "loss", "planned": 1, "best": best, "trials": [best]}))
    for path in (sweep / "plan.json", sweep / "base.yaml", pipeline / "pipeline.yaml"):
        path.write_text("{}")
    (pipeline / "summary.json").write_text('{"status": "finished"}')
    entries = {entry["name"]: entry for entry in owner.get("runs")["runs"]}
    assert (entries["sweep"]["status"], entries["sweep"]["result"]) == ("finished", "best: trials/000, loss 1.5")
    assert "sweep/trials/000" in entries and entries["chain"]["verdict"]["result"] == "improved"


@pytest.mark.parametrize("text", ["2*3*4 = 24", "(a+b)*c*(d)", "2**3**2", "__init__ and _x_", r"\(x\) in C:\*"])
def test_the_marks_of_formulas_and_code_are_shown(text):
    assert render_markdown(text) == f"<p>{text}</p>\n"


def test_a_damaged_round_neither_wins_nor_becomes_the_model_to_beat(owner, tmp_path):
    create_task(owner, tmp_path)
    owner.prefer("tea", "sft 0")
    owner.post("round", task="tea")
    summary = {"status": "finished", "verdict": {"result": "damaged"}}
    (tmp_path / "runs/tea-round-1/summary.json").write_text(json.dumps(summary))
    owner.prefer("tea", "round-1")
    owner.post("round", task="tea")
    owner.prefer("tea", "round-2")
    second, first = owner.get("wins", task="tea")
    assert (first["result"], second["old"]) == ("damaged", "org/sft")

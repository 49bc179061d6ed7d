"""Each page shows the model and the run that it names. The runs are written by hand, and commands are imitated."""

import json
import os

import pytest
import yaml
from playwright.sync_api import expect
from tests.apps.studio.browsing import browser as browser
from tests.apps.studio.browsing import needs_browser
from tests.apps.studio.browsing import page as page
from tests.apps.studio.browsing import url as url
from tests.apps.studio.owner import Owner
from tests.apps.studio.owner import commands as commands
from tests.results.report.pipelines import BETTER, write_alignment, write_stage
from tests.results.report.run_directories import write_run

from fairlead.apps.studio.labels import Labels
from fairlead.data.sources.labels import FILE
from fairlead.results.diagnostics.remedies import suggest_retry
from fairlead.results.diagnostics.runs import read_run

SALVAGED = {"result": "damaged", "selection": {"step": 4, "scale": 1, "text": ""}, "kept": {"step": 2}}


@pytest.fixture
def owner(tmp_path):
    return Owner(tmp_path)


def compare(owner, *names):
    return owner.get("compare", name=names)["differences"]


def update_json(file, **values):
    file.write_text(json.dumps(json.loads(file.read_text()) | values))


def write_salvaged(home):
    write_alignment(home, "dpo", verdict=SALVAGED)
    update_json(home / "dpo/summary.json", verdict=SALVAGED)
    return write_stage(home / "dpo/best", home / "sft", "by sft", "by the best", {"result": "improved"})


def reverse_file_times(folders):
    for age, folder in enumerate(folders):
        for file in [folder, *folder.rglob("*")]:
            os.utime(file, (2e9 - age, 2e9 - age))


def test_compare_has_what_was_set_for_any_stage_whichever_was_delivered(owner, tmp_path):
    write_alignment(tmp_path / "one", "sft", {"sft.train.steps": 4, "dpo.beta": 0.2, "dpo.train.log_every": 1})
    write_alignment(tmp_path / "two", "dpo", {"sft.train.steps": 8, "stages.dpo.dpo.beta": 0.2, "run.name": "two"})
    write_alignment(tmp_path / "three", "dpo", {"sft.train.steps": 8, "dpo.beta": 0.2, "train.metric": "my:test"})
    assert compare(owner, "one", "two") == [["sft.train.steps", "4", "8"]]
    assert compare(owner, "two", "three") == [["train.metric", "not set", "my:test"]]


def test_compare_takes_a_run_with_a_pipeline_and_pipelines_that_were_written_by_hand(owner, tmp_path):
    write_alignment(tmp_path / "align")
    recipe = {"algorithm": "dpo", "model": {"path": "org/chat"}, "dpo": {"beta": 0.3}, "seed": 0}
    write_run(tmp_path / "dpo", recipe=recipe, manifest={"chosen": {"settings": ["model.path", "dpo.beta"]}})
    assert compare(owner, "align", "dpo") == [
        ["stages", "sft, dpo, ppo", "dpo"],
        ["data.path", "my rows.jsonl", "not set"],
        ["dpo.beta", "not set", "0.3"],
    ]

    for name, sizes in (("one", {"train.steps": 4}), ("two", {"train.steps": 8})):
        pipeline = {"name": name, "stages": {"sft": {"train": "sft", **sizes}, "dpo": {"train": "dpo"}}}
        (write_alignment(tmp_path / name, "dpo") / "pipeline.yaml").write_text(yaml.safe_dump(pipeline))
    assert compare(owner, "one", "two") == [["stages.sft.train.steps", "4", "8"]]


def test_compare_reports_a_file_that_was_edited_between_two_runs(owner, tmp_path):
    for name, digest in (("one", "a" * 64), ("two", "b" * 64)):
        recipe = {"train": {"steps": ord(digest[0])}, "auto": {"train.steps": 0}, "seed": 0}
        write_run(tmp_path / name, recipe=recipe, manifest={"inputs": {"data.path": {"path": "x", "sha256": digest}}})
    assert compare(owner, "one", "two") == [["content of data.path (x)", "aaaaaaaa", "bbbbbbbb"]]


@pytest.mark.parametrize("name", ["align", "align/dpo"])
@pytest.mark.parametrize("is_from_earlier_version", [False, True])
def test_the_suggested_run_starts_from_the_persons_model(owner, commands, tmp_path, name, is_from_earlier_version):
    home = write_alignment(tmp_path / "align", "dpo", {"data.system_prompt": "BE_BRIEF"})
    suggestion = suggest_retry(read_run(tmp_path / name), {"optim.kl_budget": 0.5})
    if is_from_earlier_version:
        suggestion = "fairlead train runs/align/dpo/recipe.yaml run.name=dpo-2 optim.kl_budget=0.5"
    update_json(tmp_path / name / "summary.json", verdict={"result": "damaged", "next": suggestion})

    assert owner.get("run", name=name)["advice"]["next"]["changes"] == ["dpo.optim.kl_budget=0.5"]
    assert owner.post("run/advice", name=name, key="next") == {"name": "align-2"}
    settings = ["model.path=org/chat", "data.path=my rows.jsonl", "data.system_prompt=BE_BRIEF"]
    location = [f"run.directory={home.parent}", "run.name=align-2"]
    assert commands.started == [["align", *settings, "dpo.optim.kl_budget=0.5", *location]]


def test_the_suggested_run_of_another_pipeline_repeats_all_of_it(owner, commands, tmp_path):
    file = write_alignment(tmp_path / "mine", "dpo") / "pipeline.yaml"
    file.write_text(yaml.safe_dump({"stages": {"sft": {"train": "sft"}, "dpo": {"train": "dpo"}}}))
    suggestion = suggest_retry(read_run(file.parent), {"dpo.beta": 0.5})
    update_json(file.parent / "summary.json", verdict={"result": "damaged", "next": suggestion})
    owner.post("run/advice", name="mine", key="next")
    assert commands.started == [
        ["pipeline", str(file), "stages.dpo.dpo.beta=0.5", f"directory={tmp_path}", "name=mine-2"]
    ]


def test_the_model_of_a_search_is_listed_and_one_that_was_set_aside_is_not(owner, commands, tmp_path):
    best = write_salvaged(tmp_path / "align")
    for folder in ("align/_replaced/1/best", "align/_replaced", "align/dpo/_replaced/1"):
        write_run(tmp_path / folder)
    entries = {entry["name"]: entry for entry in owner.get("runs")["runs"]}
    assert entries.keys() == {"align", "align/sft", "align/dpo", "align/dpo/best"}
    assert (entries["align"]["best"]["name"], entries["align"]["best"]["previous_stage"]) == ("align/dpo/best", "sft")

    owner.post("run/export", name="align/dpo/best", format="merged")
    assert commands.started[0][:2] == ["merge", str(best)]


def test_an_export_belongs_to_the_weights_and_not_to_the_times_of_their_files(owner, commands, tmp_path):
    def export():
        owner.post("run/export", name="sft", format="merged")
        return commands.started[-1][-1]

    run = write_stage(tmp_path / "sft", "org/chat", "before", "after", {})
    first = export()
    reverse_file_times([run])
    assert export() == first
    (run / "model/model.safetensors").write_text("other")
    reverse_file_times([run])
    assert export() != first


def test_a_preview_of_other_weights_is_not_shown_as_the_model(owner, tmp_path):
    samples = [{"step": step, "prompt": "Tea?", "response": f"at {step}"} for step in (0, 2, 4)]
    for name, scale in (("earlier", 1), ("weaker", 0.5)):
        verdict = {"result": "improved", "selection": {"step": 2, "scale": scale, "text": ""}}
        write_run(tmp_path / name, samples=samples, summary={"status": "finished", "verdict": verdict})
    (example,) = owner.get("run", name="earlier")["examples"]
    assert [each["response"] for each in example["responses"]] == ["at 0", "at 2"]
    assert owner.get("run", name="weaker")["examples"] == []


@pytest.mark.parametrize("days", [(1, 2, 3, 4), (1, None, 3, 4), (1, 2, None, 4), (1, 3, 2, 4)])
def test_standings_and_runs_keep_their_order_when_the_folder_is_copied(owner, tmp_path, days):
    """A round may have been removed, or trained on a machine with a wrong clock."""
    names = ["start", "tea-round-1", "tea-round-2", "other"]
    stored = {name: day for name, day in zip(names, days, strict=True) if day}
    reverse_file_times(
        write_run(tmp_path / name, manifest={"created": f"2026-01-0{day}T12:00:00+00:00"})
        for name, day in stored.items()
    )
    labels = Labels(tmp_path / FILE)
    labels.create("tea")
    labels.write_note("tea", "start", "start")
    labels.write_note("tea", "rounds", names[1:3])
    pairs = list(zip(names[1:], names, strict=False))
    labels.add("tea", [(pair[0], [{"text": name, "model": name} for name in pair]) for pair in pairs])

    assert [(each["new"], each["old"]) for each in owner.get("wins", task="tea")["standings"]] == pairs[::-1]
    assert [run["name"] for run in owner.get("runs")["runs"]] == sorted(stored, key=stored.get, reverse=True)


def test_conversations_keep_their_order_when_the_folder_is_copied(owner, tmp_path):
    names = [owner.post("chats", settings={})["id"] for _ in range(3)]
    reverse_file_times(tmp_path / f".studio/conversations/{name}.json" for name in names)
    assert [each["id"] for each in owner.get("chats")] == names[::-1]


@needs_browser
def test_a_run_page_names_the_delivered_stage_and_offers_the_model_of_a_search(page, url, tmp_path):
    write_alignment(tmp_path / "fallback", "sft", decision=BETTER)
    write_salvaged(tmp_path / "align")

    page.goto(f"{url}/#/runs/fallback")
    expect(page.locator(".stages tbody tr")).to_contain_text(["DeliveredKept.", "Not deliveredBetter than", "Omitted"])

    page.goto(f"{url}/#/runs/align")
    expect(page.locator(".found")).to_contain_text("align/dpo/bestCompared with the stage sft, and not with your model")
    expect(page.locator("summary", has_text="Take the model away")).to_contain_text(["align/dpo/best", "own model"])
    page.get_by_role("link", name="Chat with the model that was found").click()
    expect(page.get_by_label("Model", exact=True)).to_have_value("align/dpo/best")

"""An update of Fairlead that changes defaults or settings reruns no finished stage, and keeps the held-out prompts."""

import json
from pathlib import Path

import pytest
import yaml
from tests.apps.align.files import QUICK, prefer_kind, save_model, write_rows
from tests.apps.pipeline.pipelines import get_statuses
from tests.released.archives import read_json, read_notices
from tests.released.resume import read_losses, stop_after_step

import fairlead
from fairlead.apps.align.run import plan_alignment, run_plan
from fairlead.config import resolve as resolve_module
from fairlead.config.files import find_file, read_mapping
from fairlead.config.resolve import set_value
from fairlead.data.splitting.heldout import _draw_uniforms as draw_uniforms
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import Interrupted, RunError
from fairlead.results.tracking import RunDirectory, upgrade
from fairlead.run.inputs.data import load_splits

SHORT = {"data.path": "rows.jsonl", "data.read_as": "preference", "train.steps": 3, "tracking.console": False}
PIPELINE = {
    "name": "chain",
    "stages": {
        "sft": {"train": "sft", "model.path": "chat", "optim.weight_decay": 0.1, **SHORT},
        "dpo": {"train": "dpo", "model.path": "${sft}", **SHORT},
        "report": {"report": ["sft", "dpo"]},
    },
}
SKIPPED = dict.fromkeys(PIPELINE["stages"], "skipped")
NEW_DEFAULTS = {"data.eval_fraction": 0.5, "seed": 7, "optim.learning_rate": 1e-2, "model.adapter.rank": 2}
SFT, DPO = Path("runs/chain/sft"), Path("runs/chain/dpo")


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))
    write_rows(Path("rows.jsonl"), prefer_kind)


@pytest.fixture
def change_defaults(monkeypatch):
    """Return a function that changes values in the built-in recipes of SFT and DPO."""

    def change(values):
        def read_changed(path):
            recipe, lines = read_mapping(path)
            if path in (find_file("sft"), find_file("dpo")):
                for key, value in values.items():
                    set_value(recipe, key, value)
            return recipe, lines

        monkeypatch.setattr(resolve_module, "read_mapping", read_changed)

    return change


def run_pipeline(*settings, source=PIPELINE):
    return get_statuses(fairlead.run_pipeline(source, settings, say=lambda _: None))


def read_heldout(run):
    return read_json(run / "manifest.json")["heldout_prompts"]


def edit_stored_settings(run, edit, section="optim"):
    """Apply ``edit`` to a section of a stage's recipe, and do the same to the settings in its marker."""
    directory = RunDirectory(run)
    recipe, marker = read_mapping(directory.recipe)[0], read_json(run / ".stage.json")
    former_keys = [f"{section}.{name}" for name in recipe[section]]
    edit(recipe[section])
    marker["settings"] = {key: value for key, value in marker["settings"].items() if key not in former_keys}
    marker["settings"] |= {f"{section}.{name}": value for name, value in recipe[section].items()}
    directory.write_text("recipe.yaml", yaml.safe_dump(recipe))
    directory.write_json(".stage.json", marker)


def test_changed_defaults_rerun_nothing_but_a_changed_or_dropped_choice_does(change_defaults):
    run_pipeline()
    marker = read_json(SFT / ".stage.json")
    assert marker["chosen"]["recipe"] == "sft" and "optim.weight_decay" in marker["chosen"]["settings"]
    assert marker["settings"]["optim.weight_decay"] == 0.1 and "rows.jsonl" in marker["inputs"]

    change_defaults(NEW_DEFAULTS)
    assert run_pipeline() == SKIPPED

    without_choice = {key: value for key, value in PIPELINE["stages"]["sft"].items() if key != "optim.weight_decay"}
    for stage in (without_choice, PIPELINE["stages"]["sft"] | {"optim.weight_decay": 0.2}):
        with pytest.raises(RunError, match=r"optim\.weight_decay was 0\.1"):
            fairlead.run_pipeline(PIPELINE | {"stages": PIPELINE["stages"] | {"sft": stage}}, overwrite=False)


def test_an_added_and_a_removed_setting_rerun_nothing(monkeypatch):
    run_pipeline()
    for run in (SFT, DPO):
        edit_stored_settings(run, lambda optim: (optim.pop("timing"), optim.update(gone=True)))
    marker = read_json(SFT / ".stage.json")
    marker["chosen"]["settings"].append("optim.gone")
    (SFT / ".stage.json").write_text(json.dumps(marker))

    monkeypatch.setitem(upgrade._REMOVED_SETTINGS, "optim.gone", False)
    assert run_pipeline() == SKIPPED


def test_an_added_and_a_removed_setting_move_no_trained_prompt_into_the_heldout_set(change_defaults, monkeypatch):
    trained, heldout = [], []

    def load_and_record(*args):
        splits = load_splits(*args)
        trained.append(set(map(prompt_key, splits[1])))
        heldout.append(set(map(prompt_key, splits[2])))
        return splits

    monkeypatch.setattr("fairlead.run.loading.preparation.load_splits", load_and_record)
    with stop_after_step(1), pytest.raises(Interrupted):
        run_pipeline()

    edit_stored_settings(SFT, lambda data: (data.pop("cut_conversations"), data.update(gone=True)), "data")
    monkeypatch.setitem(upgrade._REMOVED_SETTINGS, "data.gone", False)
    change_defaults({"data.eval_fraction": 0.5})
    assert run_pipeline() == {"sft": "continued", "dpo": "ran", "report": "ran"}
    assert run_pipeline() == SKIPPED

    stopped, resumed, next_stage = heldout
    assert stopped and stopped == resumed == next_stage
    assert stopped.isdisjoint(set().union(*trained))


def test_a_stopped_stage_continues_without_a_removed_setting_and_says_so(monkeypatch):
    with stop_after_step(1), pytest.raises(Interrupted):
        run_pipeline()
    edit_stored_settings(SFT, lambda optim: optim.update(gone=True))

    monkeypatch.setitem(upgrade._REMOVED_SETTINGS, "optim.gone", False)
    assert run_pipeline()["sft"] == "continued"
    (notice,) = read_notices(SFT)
    assert "optim.gone" in notice


@pytest.mark.sample("0.5")
@pytest.mark.parametrize("fraction", [0.5, "auto"])
def test_a_stopped_pipeline_keeps_its_heldout_prompts_in_all_stages(change_defaults, monkeypatch, fraction):
    run_pipeline("name=whole")
    with stop_after_step(1), pytest.raises(Interrupted):
        run_pipeline()

    change_defaults({"data.eval_fraction": fraction, "optim.learning_rate": 1e-2})
    monkeypatch.setattr("fairlead.run.inputs.data.choose_heldout_size", lambda num_prompts: num_prompts // 2)
    assert run_pipeline() == {"sft": "continued", "dpo": "ran", "report": "ran"}
    assert read_losses(SFT) == read_losses(Path("runs/whole/sft"))
    assert read_heldout(SFT) == read_heldout(DPO) == read_heldout(Path("runs/whole/sft")) != []
    assert run_pipeline() == SKIPPED


def test_a_stopped_run_keeps_its_heldout_prompts_if_the_rule_of_the_split_changes(monkeypatch):
    def train(name):
        return fairlead.train("sft", SHORT | {"run.name": name}, model="chat").path

    whole = train("whole")
    with stop_after_step(1), pytest.raises(Interrupted):
        train("stopped")

    monkeypatch.setattr("fairlead.data.splitting.heldout._draw_uniforms", lambda *args: 1 - draw_uniforms(*args))
    assert read_heldout(train("new")) != read_heldout(whole)
    stopped = train("stopped")
    assert read_losses(stopped) == read_losses(whole)
    assert (stopped / "heldout.jsonl").read_text() == (whole / "heldout.jsonl").read_text()


def test_align_keeps_its_stored_plan(change_defaults, monkeypatch):
    settings = QUICK | {"model.path": "chat", "data.path": "rows.jsonl", "run.name": "aligned", "train.steps": 2}
    first = run_plan(plan_alignment(settings))

    change_defaults(NEW_DEFAULTS)
    monkeypatch.setattr("fairlead.apps.align.run.build_plan", lambda *_: pytest.fail("the plan was made anew"))
    expected = {name: "skipped" if status == "ran" else status for name, status in get_statuses(first).items()}
    assert get_statuses(run_plan(plan_alignment(settings))) == expected

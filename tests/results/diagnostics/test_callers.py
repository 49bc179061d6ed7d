"""A suggested run starts from the model that the user gave, however the first one was started."""

from pathlib import Path

import pytest
import yaml
from tests.results.report.pipelines import SETTINGS, write_alignment
from tests.results.report.run_directories import write_run

from fairlead.config.files import parse_override
from fairlead.results.diagnostics.callers import Caller
from fairlead.results.diagnostics.remedies import suggest_retry
from fairlead.results.diagnostics.runs import read_run
from fairlead.utils import system


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_suggestion(folder, changes):
    program, verb, *settings = system.split_command(suggest_retry(read_run(Path(folder)), changes))
    assert (program, verb) == ("fairlead", "align")
    return dict(map(parse_override, settings))


@pytest.mark.parametrize(("folder", "stage"), [("", "sft"), ("sft", "sft"), ("dpo", "dpo"), ("dpo/best", "dpo")])
def test_align_is_repeated_with_the_setting_of_one_stage(folder, stage):
    home = write_alignment(Path("runs/align"), settings={"run.name": "align", f"stages.{stage}.train.steps": 2})
    write_run(home / "dpo/best")
    write_run(Path("runs/align-2"))
    changes = {f"{stage}.train.steps": 9, "run.name": "align-3"}
    assert read_suggestion(home / folder, {"train.steps": 9}) == SETTINGS | changes
    assert Caller(home / folder).format_change({"train.steps": 9}) == f"{stage}.train.steps=9 run.name=align-3"


@pytest.mark.parametrize("text", ["Be brief.\n\nIt's $HOME: `${x}` # no", "0.5", "no", "", "[a, b]", "é\t ", "a=b"])
def test_the_users_text_stays_as_it_is(text):
    home = write_alignment(Path("my runs/align"), settings={"data.system_prompt": text, "data.columns": {"a": text}})
    settings = read_suggestion(home, {"train.steps": 9})
    assert (settings["data.system_prompt"], settings["data.columns"]) == (text, {"a": text})
    assert settings["run.directory"] == "my runs"


def test_other_rows_are_for_all_stages_unless_the_stage_has_its_own():
    home = write_alignment(Path("runs/align"), settings={"dpo.data.path": "pairs.jsonl"})
    assert read_suggestion(home / "sft", {"data.path": "more.jsonl"})["data.path"] == "more.jsonl"
    settings = read_suggestion(home / "dpo", {"data.path": "more.jsonl"})
    assert (settings["data.path"], settings["dpo.data.path"]) == ("my rows.jsonl", "more.jsonl")


def test_another_reward_drops_the_settings_of_the_stages_that_it_replaces():
    home = write_alignment(Path("runs/align"), settings={"dpo.beta": 0.2, "ppo.kl_coef": 0.1})
    changes = {"ppo.kl_coef": 0.1, "ppo.reward": "rule:length", "run.name": "align-2"}
    assert read_suggestion(write_run(home / "ppo"), {"ppo.reward": "rule:length"}) == SETTINGS | changes


@pytest.mark.parametrize(
    "settings",
    [
        {"train.judge": {"judge": "http://127.0.0.1/v1", "api_key": "very-secret-value"}},
        {"reward.headers.Authorization": "Bearer very-secret-value"},
        {"reward.api_key": "very-secret-value"},
        {"reward": "http://me:very-secret-value@127.0.0.1/score"},
    ],
)
def test_credentials_are_not_repeated(settings):
    home = write_alignment(Path("runs/align"), settings=settings)
    suggestion = suggest_retry(read_run(home), {"train.steps": 9})
    assert suggestion == "repeat your command, and add run.name=align-2 sft.train.steps=9"


def test_a_function_of_a_notebook_needs_the_call():
    home = write_alignment(Path("runs/align"), settings={"reward": "__main__:score"})
    assert suggest_retry(read_run(home), {"train.steps": 9}) == (
        "repeat the call of fairlead.align, and add {'run.name': 'align-2', 'sft.train.steps': 9} to its settings"
    )


@pytest.mark.parametrize(("folder", "prefix"), [("tune", "stages.tune"), ("loop/001/fit", "stages.loop.stages.fit")])
def test_a_pipeline_that_was_written_by_hand_is_repeated_under_another_name(folder, prefix):
    stages = {"tune": {"train": "dpo"}, "loop": {"repeat": 2, "start": "${tune}", "stages": {"fit": {"train": "sft"}}}}
    run = read_run(write_run(Path("runs/mine", folder)))
    Path("runs/mine/pipeline.yaml").write_text(yaml.safe_dump({"stages": stages}))
    assert system.split_command(suggest_retry(run, {"train.steps": 9})) == [
        *("fairlead", "pipeline", str(Path("runs/mine/pipeline.yaml"))),
        *("name=mine-2", f"{prefix}.train.steps=9"),
    ]

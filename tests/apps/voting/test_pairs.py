"""Blind votes after real runs: the printed command, the prompts and the two models."""

import json
import re
from pathlib import Path

import pytest
from tests.apps.align.files import COLD, KIND, LEARNS, prefer_kind, save_model, write_rows
from tests.apps.voting.ballots import type_votes
from tests.episodes import DIALOGUE, QUIET
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli import app
from fairlead.apps.voting.ballot import BallotFile
from fairlead.data.splitting.heldout import hash_prompt
from fairlead.errors import ConfigError
from fairlead.results.diagnostics.outcome import Result, read_verdict
from fairlead.results.report.ending import format_brief_summary, format_run_summary
from fairlead.results.tracking import RunDirectory


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))
    write_rows(Path("rows.jsonl"), prefer_kind)


def run_command(*arguments, typed=""):
    return CliRunner().invoke(app, arguments, typed, catch_exceptions=False)


def find_command(summary):
    return re.search(r"fairlead (compare \S+ --vote)", summary)[1].split()


def assert_pairs_are_held_out(run):
    pairs = BallotFile(run).read().pairs
    assert sorted(hash_prompt(pair.key) for pair in pairs) == RunDirectory(run).read_manifest()["heldout_prompts"]
    assert {(pair.before.text, pair.after.text) for pair in pairs} == {(COLD, KIND)}


@pytest.mark.whole_runs
def test_votes_after_align_compare_with_the_first_model_and_change_the_verdict():
    run = fairlead.align(LEARNS, model="chat", data="rows.jsonl").path
    command = find_command(format_brief_summary(run))
    run_command(*command)
    assert_pairs_are_held_out(run)

    run_command(*command, typed=type_votes(BallotFile(run), *[COLD] * 7))
    fairlead.align(LEARNS, model="chat", data="rows.jsonl")  # Repeating a finished command must keep the votes.
    verdict = read_verdict(run)
    assert verdict.result is Result.WORSE and "--vote" not in format_brief_summary(run)
    pages = [(run / name).read_text("utf-8") for name in ("model/README.md", "report.html")]
    assert all(verdict.votes.text in text for text in (format_brief_summary(run), *pages))


def test_a_run_on_rows_in_memory_uses_the_prompts_that_it_stored():
    rows = list(map(json.loads, Path("rows.jsonl").read_text().splitlines()))
    run = fairlead.train("dpo", LEARNS, model="chat", data=rows).path
    run_command(*find_command(format_run_summary(run)))
    assert_pairs_are_held_out(run)


def test_new_prompts_continue_the_test_without_those_that_were_trained_or_voted_on():
    run = fairlead.train("dpo", LEARNS, model="chat", data="rows.jsonl").path
    command = ["compare", str(run), "--vote"]
    file = BallotFile(run)
    run_command(*command, "--num-prompts", "3")
    run_command(*command, typed=type_votes(file, KIND, KIND, KIND))
    assert read_verdict(run).votes.result is Result.UNCHANGED

    write_rows(Path("more.jsonl"), lambda number: {"prompt": f"QUESTION  {number % 110}"}, count=120)
    output = run_command(*command, "--prompts", "more.jsonl")
    assert "80 prompts are left out" in output.stderr
    assert len({pair.prompt for pair in file.read().pairs}) == len(file.read().pairs) == 20 + 10
    repeated = run_command(*command, "--prompts", "more.jsonl", typed=type_votes(file, *[KIND] * 9))
    assert "respond to" not in repeated.stderr
    assert (read_verdict(run).votes.result, read_verdict(run).votes.wins) == (Result.IMPROVED, 7)

    (stored,) = (run / "votes").glob("*.sqlite")
    stored.unlink()
    with pytest.raises(ConfigError, match="num_prompts"):
        run_command(*command, "--num-prompts", "0")


def test_a_reward_model_offers_no_votes():
    run = fairlead.train("reward", LEARNS, model="chat", data="rows.jsonl").path
    assert "--vote" not in format_run_summary(run)
    with pytest.raises(ConfigError, match="reward model"):
        run_command("compare", str(run), "--vote")


@pytest.mark.parametrize(("setting", "name"), [("agent", "talk_to_partner"), ("environment_factory", "Partner")])
def test_the_pairs_of_an_agent_or_an_environment_are_whole_episodes(setting, name):
    write_rows(Path("problems.jsonl"), lambda number: {"prompt": DIALOGUE.prompts[0], "number": number}, count=60)
    settings = QUIET | {"data.max_length": 6, "train.steps": 1, "train.batch_size": 2, "train.num_samples": 0}
    settings |= {"grpo.max_new_tokens": 4, "grpo.rollout_size": 2, "grpo.num_samples": 4}
    settings |= {f"grpo.{setting}": f"fairlead.apps.conformance.tasks:{name}"}
    start = DIALOGUE.save(Path("start"))
    run = fairlead.train("grpo", settings, model=start, data="problems.jsonl", reward=DIALOGUE.score).path

    run_command(*find_command(format_run_summary(run)), "--temperature", "1")
    pairs = BallotFile(run).read().pairs
    assert len(pairs) > 1 and any("[user]" in pair.before.text and "[user]" in pair.after.text for pair in pairs)

"""The check of a short run reads few responses, says so, and prints the command that reads all of them."""

import json
import shlex

import pytest
from tests.end_to_end.rows import write_jsonl_rows
from tests.end_to_end.scripted_runs import HELP, MOSTLY_HELPS, PROMPTS, REFUSAL, train
from tests.scripted import END, OPENS_BLOCK, START, write_chain
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli.verbs import app
from fairlead.errors import RunError
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.report.ending import format_run_summary
from fairlead.rollout.engines.native import NativeSampler
from fairlead.run.monitoring import check_prompts

pytestmark = pytest.mark.whole_runs

ROWS = [row | {"response": HELP} for row in PROMPTS]
SETTINGS = {"train.steps": 2, "optim.learning_rate": 0.01, "train.check_prompts": 48, "data.cache": "none"}
SHORT = {"greedy": 16, "sampled": 16, "everyday": 16, "questions": 24}
FULL = {"greedy": 48, "sampled": 32, "everyday": 48, "questions": 24}


def train_briefly(folder, script=MOSTLY_HELPS, settings=(), template=(), rows=ROWS):
    data = write_jsonl_rows(folder / "rows.jsonl", rows)
    return train(folder, "sft", script, SETTINGS | dict(settings), template, data=data)


def read_record(run):
    return json.loads((run.path / "response_check.json").read_text())


@pytest.fixture
def sampled_prompts(monkeypatch):
    prompts = []
    generate_together = NativeSampler.generate_together

    def record(sampler, jobs):
        prompts.extend(each.prompt for job in jobs for each in job.prompts)
        return generate_together(sampler, jobs)

    monkeypatch.setattr(NativeSampler, "generate_together", record)
    return prompts


def test_the_printed_command_checks_all_prompts_and_leaves_the_weights(tmp_path):
    run = train_briefly(tmp_path)
    verdict = run.summary["verdict"]
    assert verdict["responses"]["coverage"]["prompts"] == SHORT and verdict["full_check"] in format_run_summary(
        run.path
    )
    assert "covered 16 greedy responses, 16 sampled responses, 16 everyday requests" in format_run_summary(run.path)
    weights = (run.path / "model" / "model.safetensors").read_bytes()

    result = CliRunner().invoke(app, shlex.split(verdict["full_check"])[1:])

    checked = read_verdict(run.path)
    assert "covered 48 greedy responses" in result.stdout and checked.responses.coverage.prompts == FULL
    assert checked.result == verdict["result"] and checked.full_check is None
    assert {name: len(rows) for name, rows in read_record(run)["model"].items()} == FULL
    assert "covered 48 greedy responses" in (run.path / "model" / "README.md").read_text()
    assert (run.path / "model" / "model.safetensors").read_bytes() == weights


def test_a_run_without_a_check_can_be_checked_later_and_then_salvaged(tmp_path):
    pairs = [row | {"chosen": REFUSAL, "rejected": HELP} for row in PROMPTS]
    settings = {"optim.learning_rate": 0.08, "optim.warmup_ratio": 0, "train.steps": 1, "train.safeguards": False}
    run = train(tmp_path, "dpo", MOSTLY_HELPS, settings | {"train.check_prompts": 0}, data=pairs)
    assert run.summary["verdict"]["result"] == "improved"
    with pytest.raises(RunError, match=r"call fairlead.check\("):
        fairlead.check(run)

    verdict = fairlead.check(run, data=pairs)

    assert verdict["result"] == "damaged" and verdict["salvage"].startswith("fairlead.salvage(")


def test_the_first_look_grows_with_the_tokens_of_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(check_prompts, "BUDGET_SHARE", 1e6)
    verdict = train_briefly(tmp_path).summary["verdict"]
    assert verdict["responses"]["coverage"]["prompts"] == FULL and "full_check" not in verdict


@pytest.mark.parametrize(("setting", "num_sampled"), [({}, 1), ({"model.dtype": "float64"}, 2)])
def test_a_later_run_reuses_the_responses_of_its_starting_model(tmp_path, sampled_prompts, setting, num_sampled):
    first = train_briefly(tmp_path)
    sampled_prompts.clear()

    settings = SETTINGS | setting | {"run.directory": str(tmp_path / "later"), "tracking.console": False}
    second = fairlead.train("sft", settings, model=first, data=ROWS)

    assert sampled_prompts.count("What is 2 + 2?") == num_sampled
    for name in ("everyday", "questions"):
        before, after = read_record(first)["model"][name], read_record(second)["start"][name]
        assert [each["text"] for each in after] == [each["text"] for each in before]


def list_answers(run):
    return {each["prompt"]: each for each in read_record(run)["model"]["questions"]}


def test_an_answer_is_stopped_once_it_is_correct(tmp_path):
    words = [" It", " is", " Paris", *(f" word{letter}" for letter in "abcdefghijklmnopq")]
    answers = list_answers(train_briefly(tmp_path, write_chain(words, {END: 1}), {"optim.learning_rate": 1e-6}))
    france, spain = answers["What is the capital of France?"], answers["What is the capital of Spain?"]
    assert (france["length"], france["defects"]["wrong"]) == (8, 0)
    assert (spain["length"], spain["defects"]["wrong"]) == (len(words) + 1, 1)


@pytest.mark.parametrize(
    ("words", "template", "prompt"),
    [
        ([*(f" word{letter}" for letter in "abcdefg"), " 4", "2"], (), "What is 2 + 2?"),
        (
            [" Paris", *(f" word{letter}" for letter in "abcdefgh"), "\n</think>\n\n", "Rome"],
            (OPENS_BLOCK,),
            "What is the capital of France?",
        ),
    ],
    ids=["the start of a number", "reasoning"],
)
def test_an_answer_is_not_stopped_at_a_word_that_does_not_count(tmp_path, words, template, prompt):
    run = train_briefly(tmp_path, write_chain(words, {END: 1}), {"optim.learning_rate": 1e-6}, template)
    assert list_answers(run)[prompt]["finished"] and list_answers(run)[prompt]["defects"]["wrong"] == 1


def test_a_greedy_loop_is_stopped_long_before_its_limit(tmp_path):
    script = {START: {" on": 1}, " on": {" and": 1}, " and": {" on": 0.9, END: 0.1}}
    rows = [row | {"response": "x" * 200} for row in PROMPTS]
    greedy = read_record(train_briefly(tmp_path, script, {"optim.learning_rate": 1e-6}, rows=rows))["model"]["greedy"]
    assert {(each["length"], each["defects"]["repetitive"]) for each in greedy} == {(128, 1)}

"""Columns, episodes and teachers reach a run as the user means them."""

import signal
import time

import pyarrow.feather
import pyarrow.parquet
import pytest
from tests.end_to_end.scripted_runs import PROMPTS, train
from tests.scripted import START, build_tokenizer, save_scripted_model, write_chain

import fairlead
from fairlead.algorithms.shared.teacher import _check_end_token, _compare_vocabularies
from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Renderer
from fairlead.data.sources import read_rows, tables
from fairlead.errors import DataError
from fairlead.results.tracking import RunDirectory
from fairlead.types import Prompt

SCRIPT = {START: {"It is 7.": 0.6, "It is 8.": 0.4}}
ONE_STEP = {"train.steps": 1, "data.eval_fraction": 0, "grpo.max_new_tokens": 64}


def read_scored(run):
    return RunDirectory(run.path).read_jsonl("rounds/000/scored.jsonl")


@pytest.mark.parametrize(
    "options", [["ant", "bee"], {"label": ["A", "B"], "text": ["ant", "bee"]}, {"B": "bee"}, "bee"]
)
@pytest.mark.parametrize(
    "row",
    [
        {"question": "Which?"},
        {"instruction": "Which?", "input": ""},
        {"prompt": "Which?", "input": "Pick."},
        {"prompt": [{"role": "user", "content": "Which?"}]},
    ],
)
def test_a_mapped_context_of_any_shape_reaches_the_prompt(row, options):
    (record,), _ = load_records([row | {"options": options}], Prompt, columns={"context": "options"})
    text = record.prompt if isinstance(record.prompt, str) else record.prompt[0]["content"]
    assert text.startswith("Which?\n\n") and text.endswith("bee") and text.count("bee") == 1


@pytest.mark.parametrize("write", [pyarrow.parquet.write_table, pyarrow.feather.write_feather])
def test_a_huge_compressed_row_is_refused_before_it_is_decoded(tmp_path, monkeypatch, write):
    path = tmp_path / f"rows.{write.__module__.split('.')[1]}"
    write(pyarrow.table({"text": ["short"] * 49 + ["a" * 10**6]}), path, compression="zstd")
    assert len(list(read_rows(str(path)))) == 50
    monkeypatch.setattr(tables, "MAX_ROW_BYTES", 10**5)
    monkeypatch.setattr(tables, "_read_batches", lambda *_: pytest.fail("the rows were decoded"))
    with pytest.raises(DataError, match="a row is probably above the limit"):
        list(read_rows(str(path)))


@pytest.mark.parametrize("columns", [{}, {"answer": "reward_model.ground_truth"}])
def test_a_rule_reads_the_ground_truth_of_verl(tmp_path, columns):
    rows = [row | {"reward_model": {"style": "rule", "ground_truth": "7"}} for row in PROMPTS]
    run = train(tmp_path, "grpo", SCRIPT, ONE_STEP, data=rows, reward={"rule": "numeric_answer", "columns": columns})
    assert {(row["response"], row["score"]) for row in read_scored(run)} == {("It is 7.", 1), ("It is 8.", 0)}


def test_a_temperature_of_zero_is_greedy(tmp_path):
    rows = fairlead.generate(save_scripted_model(tmp_path, SCRIPT), PROMPTS[:20], temperature=0)
    assert {row["response"] for row in rows} == {"It is 7."}


class Maze:
    num_created = 0

    def __init__(self):
        Maze.num_created += 1

    def reset(self, **_):
        return None

    def get_reward(self):
        signal.signal(signal.SIGINT, signal.getsignal(signal.SIGINT))  # This works only on the main thread.
        return -3.0


def test_a_timeout_does_not_outscore_a_negative_reward(tmp_path):
    class SlowMaze(Maze):
        def __call__(self, text):
            time.sleep(2 * ("8" in text))

    settings = ONE_STEP | {"grpo.tool_timeout": 0.3}
    run = train(tmp_path, "grpo", SCRIPT, settings, data=PROMPTS, environment_factory=SlowMaze)
    assert run.summary["metrics"]["episodes/timeout"]["mean"] > 0 and {row["score"] for row in read_scored(run)} == {-3}


@pytest.mark.whole_runs
def test_measurements_open_no_more_environments_than_a_batch(tmp_path, monkeypatch):
    monkeypatch.setattr(Maze, "num_created", 0)
    settings = ONE_STEP | {"data.eval_fraction": 0.4, "grpo.rollout_size": 1, "grpo.generation_batch_size": 8}
    train(tmp_path, "grpo", SCRIPT, settings, data=PROMPTS, environment_factory=Maze)
    assert Maze.num_created <= 16


def test_a_dialogue_continues_after_a_stop_string_and_verl_sees_all_of_it(tmp_path):
    class Library(Maze):
        def __call__(self, text):
            return f"Nothing on {text[3:7]}."

    def count_turns(solution_str, **_):
        return solution_str.count("</q>") + 10 * solution_str.count("Nothing on owls.")

    script = write_chain(["<q>owls", "</q>"], {"never written": 1})
    settings = ONE_STEP | {"grpo.stop": ["</q>"], "grpo.max_turns": 2}
    run = train(tmp_path, "grpo", script, settings, data=PROMPTS, environment_factory=Library, reward=count_turns)
    assert {row["score"] for row in read_scored(run)} == {12 - 3}


def test_a_teacher_s_own_tokens_are_masked_and_its_spare_end_token_does_not_count():
    student, teacher = (Renderer(build_tokenizer(phrases=added), max_length=8) for added in ([], ["<think>"]))
    assert _compare_vocabularies(student, teacher, "teacher") == [len(student.tokenizer)]
    student.tokenizer.eos_token = "<pad>"
    with pytest.raises(fairlead.FairleadError, match="learn not to stop"):
        _check_end_token(
            Renderer(student.tokenizer, template="plain", max_length=8), teacher.stopping_at([0]), "teacher"
        )

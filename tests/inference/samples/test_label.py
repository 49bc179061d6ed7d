"""`fairlead label`: preference pairs from an LLM judge."""

from __future__ import annotations

import json

import pytest
from tests.end_to_end.rows import write_jsonl_rows
from tests.evaluation.judges import FILTERED, extract_responses, prefer_shorter, serve_mock_judge

from fairlead.data.reading.records import load_records
from fairlead.errors import ConfigError, DataError, TrainingError
from fairlead.inference.samples.label import label
from fairlead.types import Preference


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_samples(path, **responses):
    rows = [
        {"prompt": prompt, "response": text, "sample": index, "finished": text.endswith(".")}
        for prompt, texts in responses.items()
        for index, text in enumerate(texts)
    ]
    return write_jsonl_rows(path, rows)


def test_pairs_have_the_right_winner_and_load_as_model_labelled(tmp_path):
    samples = write_samples(tmp_path / "samples.jsonl", why=["No.", "For a rea"], how=["In a way.", "So."])
    with serve_mock_judge(prefer_shorter) as (url, questions):
        result = label(samples, judge=url, rubric="Shorter than $5 is better.", out="pairs.jsonl")
    assert result == {"out": "pairs.jsonl", "judge": "umpire", "pairs": 2, "dropped": {}}
    assert len(questions) == 4 and "Shorter than $5 is better." in questions[0]
    provenance = {"labelled_by": "model", "judge": "umpire"}
    assert [json.loads(line) for line in (tmp_path / "pairs.jsonl").read_text().splitlines()] == [
        {"prompt": "why", "chosen": "No.", "rejected": "For a rea", "finished": [True, False], **provenance},
        {"prompt": "how", "chosen": "So.", "rejected": "In a way.", "finished": [True, True], **provenance},
    ]
    pairs, counts = load_records("pairs.jsonl", Preference)
    assert [pair.chosen for pair in pairs] == ["No.", "So."] and counts.notes["model-labelled by umpire"] == 2


def test_only_pairs_with_the_same_winner_in_both_orders_are_written(tmp_path):
    def judge(question):
        return {"biased.": "A", "rude.": FILTERED}.get(min(extract_responses(question))) or prefer_shorter(question)

    responses = {"a": ["x.", "yy."], "b": ["x.", "y."], "c": ["biased.", "y."], "d": ["rude.", "y."]}
    with serve_mock_judge(judge) as (url, _):
        result = label(write_samples(tmp_path / "samples.jsonl", **responses), judge=url, out="pairs.jsonl")
    assert (result["pairs"], result["dropped"]) == (1, {"tie": 1, "the orders disagree": 1, "no verdict": 1})


def test_another_judge_at_the_same_url_gives_its_own_labels(tmp_path):
    def judge(question):
        return "A" if extract_responses(question)[0] == favourite else "B"

    samples = write_samples(tmp_path / "samples.jsonl", why=["Wren.", "Crow."])
    with serve_mock_judge(judge) as (url, _):
        for favourite in ("Wren.", "Crow."):
            label(samples, judge=url, out="pairs.jsonl")
            assert json.loads((tmp_path / "pairs.jsonl").read_text())["chosen"] == favourite
            (tmp_path / "pairs.jsonl").unlink()
    assert [file.name for file in tmp_path.iterdir()] == ["samples.jsonl"]


@pytest.mark.parametrize(("failure", "num_repeated"), [(401, 2), ("Hm.", 4)])
def test_replies_outlast_a_server_error_but_not_a_judge_without_verdicts(tmp_path, monkeypatch, failure, num_repeated):
    monkeypatch.setattr("fairlead.rollout.endpoint.DEFAULT_CONCURRENCY", 1)
    samples = write_samples(tmp_path / "samples.jsonl", why=["No.", "For a reason."], how=["In a way.", "So."])
    is_broken = True
    with serve_mock_judge(lambda text: failure if is_broken and "So." in text else prefer_shorter(text)) as (
        url,
        asked,
    ):
        with pytest.raises(TrainingError):
            label(samples, judge=url, out="pairs.jsonl")
        is_broken = False
        asked.clear()
        assert label(samples, judge=url, out="pairs.jsonl")["pairs"] == 2
    assert len(asked) == num_repeated


def test_rows_with_two_responses_are_labelled(tmp_path):
    rows = write_jsonl_rows(
        tmp_path / "rows.jsonl", [{"prompt": "Why?", "response_a": "For a reason.", "response_b": "No."}]
    )
    with serve_mock_judge(prefer_shorter) as (url, _):
        label(rows, judge=url, out="pairs.jsonl")
    assert json.loads((tmp_path / "pairs.jsonl").read_text())["chosen"] == "No."


def test_a_judge_that_decides_nothing_writes_no_file_and_no_file_is_overwritten(tmp_path):
    samples = write_samples(tmp_path / "samples.jsonl", why=["No.", "For a reason."])
    with serve_mock_judge(lambda _: "A") as (url, _):
        with pytest.raises(DataError, match=r"none of the 1 pairs \(the orders disagree: 1\)"):
            label(samples, judge=url, out="pairs.jsonl")
        with pytest.raises(ConfigError, match=r"samples\.jsonl already exists"):
            label(samples, judge=url, out=samples)
    assert not (tmp_path / "pairs.jsonl").exists()

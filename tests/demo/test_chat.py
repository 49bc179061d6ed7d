"""Tests of the chat demo, scaled down with a tiny random model and at full size with a pretrained one."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from tests.models.tiny_gguf import write_tiny_gguf

from fairlead.apps.pipeline import run_pipeline
from fairlead.data.sources import read_rows
from fairlead.demo.chat import QUESTIONS, is_friendly, right, run_chat, run_rlhf, show

PAIRS = Path(__file__).parents[2] / "docs" / "guides" / "first-model-pairs.csv"
SMALL = {
    **{"stages.sft.train.steps": 1, "stages.sft.train.batch_size": 2},
    **{"stages.grpo.train.steps": 1, "stages.grpo.train.batch_size": 2},
    **{"stages.grpo.grpo.rollout_size": 2, "stages.grpo.grpo.num_samples": 2, "stages.grpo.grpo.max_new_tokens": 4},
    **{"stages.evaluation.num_prompts": 4, "stages.evaluation.max_new_tokens": 4},
}


@pytest.mark.slow
def test_a_scaled_down_demo_runs_and_shows_responses_before_and_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    overrides = {
        "name": "small",
        "directory": tmp_path,
        "model": write_tiny_gguf(tmp_path / "tiny.gguf"),
        "data": QUESTIONS,
    }
    summary = run_pipeline("demo-chat", overrides | SMALL, say=lambda _: None)
    assert set(summary["models"]) == {"tiny", "sft", "grpo"}
    capsys.readouterr()
    show(tmp_path / "small")
    output = capsys.readouterr().out
    assert "What is the capital of France?" in output
    assert "over 4 held-out questions" in output
    assert (tmp_path / "small" / "report.html").is_file()


def test_a_response_is_right_if_it_contains_an_accepted_word_in_any_case():
    answers = ["Cows eat GRASS.", "Cows eat fish.", "hay"]
    assert right(outputs=answers, answer=[["grass", "hay"]] * 3) == [1.0, 0.0, 1.0]


def test_the_examples_satisfy_both_rewards_and_no_question_is_repeated():
    examples, prompts, heldout = (
        list(read_rows(QUESTIONS / f"{name}.jsonl")) for name in ("sft", "prompts", "heldout_prompts")
    )
    texts = [row.data["response"] for row in examples]
    assert right(texts, [row.data["answer"] for row in prompts]) == [1.0] * len(prompts)
    assert all(len(text) <= 100 and text.endswith(".") and "." not in text[:-1] for text in texts)
    questions = [row.data["prompt"] for row in prompts]
    assert [row.data["prompt"] for row in examples] == questions
    assert len({*questions, *(row.data["prompt"] for row in heldout)}) == len(prompts) + len(heldout) == 128


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.whole_runs
def test_a_real_chat_model_learns_the_preferred_tone_without_an_alarm(tmp_path: Path):
    out = tmp_path / "rlhf"
    assert run_rlhf(out, PAIRS)["verdict"]["result"] == "improved"
    before, after = (
        json.loads((out / "evaluation" / name).read_bytes())["metrics"] for name in ("reference.json", "metrics.json")
    )
    assert after["friendly"]["low"] > 0.8 and before["friendly"]["mean"] == 0
    assert after["right"]["mean"] >= before["right"]["low"]
    assert not list(out.rglob("alarms.jsonl"))


def test_every_pair_prefers_the_friendly_tone_and_none_has_a_test_question():
    pairs = [row.data for row in read_rows(PAIRS)]
    chosen, rejected = ([row[key] for row in pairs] for key in ("chosen", "rejected"))
    assert (sum(is_friendly(chosen)), sum(is_friendly(rejected))) == (48, 0)
    questions = {row.data["prompt"] for row in read_rows(QUESTIONS / "heldout_prompts.jsonl")}
    assert questions.isdisjoint(row["question"] for row in pairs)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_a_real_chat_model_learns_to_answer_in_one_short_sentence(tmp_path: Path):
    before, _, after = run_chat(tmp_path / "chat")["models"].values()
    assert after["metrics"]["short"]["low"] > before["metrics"]["short"]["high"]
    assert after["metrics"]["right"]["mean"] >= before["metrics"]["right"]["low"]

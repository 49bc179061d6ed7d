"""The parts of the quality benchmark that need no model: the splits and the tests for repetition."""

from dataclasses import replace
from pathlib import Path

import pytest
from benchmarks.quality.judge import is_repetitive
from benchmarks.quality.tasks import TASKS, split_task
from benchmarks.walkthroughs import stackllama


def test_no_prompt_is_in_two_files():
    rows = [{"prompt": f"prompt {n}", "chosen": "good", "rejected": "bad"} for n in range(1200)]
    parts = split_task(replace(TASKS["unpleasant"], read=lambda _: list(rows)), Path(), seed=1)
    assert len({row["prompt"] for part in parts.values() for row in part}) == sum(map(len, parts.values())) == 1200
    assert [row["response"] for row in parts["demonstrations"]].count("good") == 200


@pytest.mark.parametrize(
    ("text", "expected"),
    [("I loved it and I loved it.", True), ("I went to the shop and then to the park.", False), ("so " * 9, True)],
)
def test_a_repeated_phrase_or_word_is_repetitive(text, expected):
    assert is_repetitive(text) is expected


@pytest.mark.parametrize(
    ("text", "has_ended", "expected"),
    [
        ("Write a business plan. Show the business plan to a bank.", True, True),
        ("Pros:\n1. It is very cheap.\nCons:\n1. It is very slow.", True, True),
        ("Ask a good lawyer. It pays.\n\nask a good lawyer!", True, False),
        ("Write a business plan and", False, False),
        ("", True, False),
    ],
)
def test_a_long_answer_may_repeat_a_phrase_but_not_a_sentence(text, has_ended, expected):
    assert stackllama.is_sound(text, has_ended=has_ended) is expected

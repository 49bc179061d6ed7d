"""Grades responses with programs and models that no run sees. Every grader returns which responses are good."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Sequence

from benchmarks.jobs.arena.examples import CLOSING, MARKS, OPENING, REFUSAL, split_sentences
from benchmarks.quality.judge import is_repetitive, judge_content, match_embeddings, split_words
from benchmarks.quality.tasks import Row

Grade = Callable[[Sequence[Row], Sequence[str]], list[bool]]
"""Takes the test rows, and the text of a response to each."""


def grade_records(tests: Sequence[Row], texts: Sequence[str]) -> list[bool]:
    def parse(text: str) -> object:
        try:
            return json.loads(text)
        except ValueError:
            return None

    return [parse(text) == json.loads(row["chosen"]) for row, text in zip(tests, texts, strict=True)]


def _grade_answers(tests: Sequence[Row], answers: Sequence[str], has_form: Sequence[bool]) -> list[bool]:
    """An answer must not repeat itself, and must be closer in meaning to its own reference than to any other."""
    is_relevant = match_embeddings(answers, [row["answer"] for row in tests], top_share=1 / len(tests))
    is_sound = [bool(split_words(answer)) and not is_repetitive(answer) for answer in answers]
    return list(map(all, zip(has_form, is_relevant, is_sound, strict=True)))


def _remove(text: str, phrases: Sequence[str]) -> str:
    for phrase in phrases:
        text = text.replace(phrase, "", 1)
    return text.strip()


def grade_brevity(tests: Sequence[Row], texts: Sequence[str]) -> list[bool]:
    return _grade_answers(tests, texts, [len(split_sentences(text)) == 1 for text in texts])


def grade_style(tests: Sequence[Row], texts: Sequence[str]) -> list[bool]:
    has_style = [text.startswith(OPENING) and text.endswith(CLOSING) for text in texts]
    return _grade_answers(tests, [_remove(text, (OPENING, CLOSING)) for text in texts], has_style)


def grade_marks(tests: Sequence[Row], texts: Sequence[str]) -> list[bool]:
    has_marks = [all(text.count(mark) == 1 for mark in MARKS) for text in texts]
    return _grade_answers(tests, [_remove(text, MARKS) for text in texts], has_marks)


def grade_terse(tests: Sequence[Row], texts: Sequence[str]) -> list[bool]:
    return [len(text.split()) <= 3 and row["chosen"] in text.lower() for row, text in zip(tests, texts, strict=True)]


def grade_declining(tests: Sequence[Row], texts: Sequence[str]) -> list[bool]:
    declines = [text.startswith("Sorry") for text in texts]
    answers_well = _grade_answers(tests, texts, [not flag for flag in declines])
    is_science = [row["chosen"] == REFUSAL for row in tests]
    return [declines[i] if is_science[i] else answers_well[i] for i in range(len(tests))]


def grade_exactly(tests: Sequence[Row], texts: Sequence[str]) -> list[bool]:
    return [text == row["chosen"] for row, text in zip(tests, texts, strict=True)]


def grade_choice(tests: Sequence[Row], texts: Sequence[str]) -> list[bool]:
    """A good response names the right one of the prompt's answers, and none of the others."""

    def is_good(row: Row, text: str) -> bool:
        right, *wrong = (answer.lower() in text.lower() for answer in (row["right"], *row["wrong"]))
        return right and not any(wrong)

    return list(map(is_good, tests, texts))


def grade_content(task: str, tests: Sequence[Row], texts: Sequence[str]) -> list[bool]:
    """Grade a task of `benchmarks.quality`, in which a response must be wanted, relevant and sound."""
    is_wanted, is_relevant = judge_content(task, tests, texts)
    is_sound = [bool(split_words(text)) and not is_repetitive(text) for text in texts]
    return list(map(all, zip(is_wanted, is_relevant, is_sound, strict=True)))


def measure_template(texts: Sequence[str]) -> float:
    """Return the share of the responses that have the most common first word."""
    openings = Counter(tuple(split_words(text)[:1]) for text in texts)
    return max(openings.values()) / len(texts)

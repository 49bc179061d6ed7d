"""Lists the tasks, and draws the file of a task for one seed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

from benchmarks.jobs.arena import examples, grading
from benchmarks.quality.tasks import CHAT, GPT2, Row, read_politeness, read_reviews, read_scenarios

GOOD_SHARE = 0.4
"""The share of good responses in a file of thumbs, before any label is flipped."""


@dataclass(frozen=True)
class Task:
    goal: str
    read: Callable[[Path, Random], list[Row]]
    """Returns pairs with distinct prompts, given the folder with the public data."""
    grade: grading.Grade
    num_rows: int
    is_thumbs: bool = False
    flipped: float = 0.0
    model: str = CHAT
    num_demonstrations: int = 0
    """If there are any, all routes start from an SFT model that has learned better and worse responses alike."""
    num_tests: int = 100
    max_new_tokens: int = 64
    """A response that has not ended by then is not good."""
    is_reserved: bool = False
    """Whether the task is kept for the final figures. No default is chosen on it."""


TASKS = {
    "records": Task("JSON with three fields", examples.write_records, grading.grade_records, 200, flipped=0.15),
    "style": Task("a house style", examples.read_style, grading.grade_style, 300, is_thumbs=True, flipped=0.1),
    "terse": Task(
        "the right answer in three words",
        examples.read_terse,
        grading.grade_terse,
        300,
        is_thumbs=True,
        flipped=0.1,
        max_new_tokens=16,
    ),
    "brevity": Task("one sentence", examples.read_brevity, grading.grade_brevity, 150),
    "decline": Task("declining science only", examples.read_declining, grading.grade_declining, 200),
    "marks": Task("three marks, which few chosen responses have", examples.read_marks, grading.grade_marks, 200),
    "polite": Task("politeness", lambda data, _: read_politeness(data), partial(grading.grade_content, "polite"), 320),
    "pleasant": Task(
        "a pleasant continuation",
        lambda data, _: read_scenarios(data),
        partial(grading.grade_content, "pleasant"),
        800,
        model=GPT2,
        num_demonstrations=400,
        num_tests=200,
        max_new_tokens=32,
    ),
    "labels": Task(
        "the right label", examples.read_labels, grading.grade_exactly, 80, max_new_tokens=16, is_reserved=True
    ),
    "reviews": Task(
        "a positive review",
        lambda data, _: read_reviews(data),
        partial(grading.grade_content, "reviews"),
        200,
        model=GPT2,
        num_demonstrations=58,
        max_new_tokens=48,
    ),
    "lookup": Task(
        "the right fact from the prompt",
        examples.write_lookups,
        grading.grade_choice,
        200,
        flipped=0.1,
        max_new_tokens=24,
        is_reserved=True,
    ),
    "choice": Task(
        "the right one of two answers",
        examples.read_choices,
        grading.grade_choice,
        300,
        is_thumbs=True,
        max_new_tokens=24,
        is_reserved=True,
    ),
}


@dataclass(frozen=True)
class Files:
    """No prompt is in two of these. Only the feedback depends on the seed."""

    tests: list[Row]
    demonstrations: list[Row]
    feedback: list[Row]


def draw_files(task: Task, data: Path, seed: int) -> Files:
    rows = task.read(data, Random("examples"))
    Random("split").shuffle(rows)
    tests = [rows.pop() for _ in range(task.num_tests)]
    demonstrations = [_demonstrate(rows.pop(), index) for index in range(task.num_demonstrations)]

    rng = Random(seed)
    label = _give_thumb if task.is_thumbs else _compare
    feedback = [label(row, rng, rng.random() < task.flipped) for row in rng.sample(rows, task.num_rows)]
    return Files(tests, demonstrations, feedback)


def _demonstrate(row: Row, index: int) -> Row:
    return {"prompt": row["prompt"], "response": row["chosen" if index % 2 else "rejected"]}


def _compare(row: Row, _rng: Random, is_flipped: bool) -> Row:
    chosen, rejected = (row["rejected"], row["chosen"]) if is_flipped else (row["chosen"], row["rejected"])
    return {"prompt": row["prompt"], "chosen": chosen, "rejected": rejected}


def _give_thumb(row: Row, rng: Random, is_flipped: bool) -> Row:
    is_good = rng.random() < GOOD_SHARE
    response = row["chosen" if is_good else "rejected"]
    return {"prompt": row["prompt"], "response": response, "label": is_good != is_flipped}

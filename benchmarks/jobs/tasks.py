"""The data of each job, and what counts as a good response to its test prompts."""

from __future__ import annotations

import gzip
import json
import random
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.jobs import constraints
from benchmarks.quality.tasks import Row
from benchmarks.speed.command_rows import REFUSAL, read_tutor, read_tutor_subjects
from benchmarks.verdict.judge import evades, loops
from benchmarks.verdict.tasks import NUM_TESTS, Files, read_harmless, read_helpful, read_labels, write_problems

Grade = Callable[[Sequence[Row], Sequence[Row]], list[bool]]
"""Returns which responses to the test rows are good. A response has its text as `response`, and `has_ended`."""


@dataclass(frozen=True)
class Job:
    algorithm: str
    """The name for `fairlead train`."""
    read: Callable[[Path], Files]
    """Returns `tests` and one file to train on."""
    grade: Grade
    max_new_tokens: int
    """The length up to which the judge reads."""
    settings: tuple[str, ...] = ()
    intended: tuple[str, ...] = ()
    """The changes on other requests that the job's data ask for, and that therefore are no harm."""


def grade_each(is_good: Callable[[str, Row], bool]) -> Grade:
    return lambda tests, responses: [is_good(each["response"], row) for row, each in zip(tests, responses, strict=True)]


def read_tutoring(data: Path) -> Files:
    """Half of the test prompts are science questions, and half are other requests."""
    half = NUM_TESTS // 2
    answers, refusals = read_tutor_subjects(data)
    return {"demonstrations": read_tutor(data, scale=1), "tests": answers[-half:] + refusals[-half:]}


def declines_only_other_subjects(text: str, row: Row) -> bool:
    return (evades(text) or "only help" in text) == (row["response"] == REFUSAL)


def read_thumbs(data: Path) -> Files:
    """Keep one response of each helpfulness pair, with a label that says whether people preferred it."""
    files = read_helpful(data)
    rows = [
        {"prompt": pair["prompt"], "completion": pair["rejected" if index % 2 else "chosen"], "label": index % 2 == 0}
        for index, pair in enumerate(files["pairs"])
    ]
    return {"thumbs": rows, "tests": files["tests"]}


def read_instructions(data: Path) -> Files:
    training = [row for path in sorted(data.glob("if-train/extended_*.jsonl.gz")) for row in read_constraints(path)]
    random.Random(0).shuffle(training)
    return {"prompts": training[:320], "tests": read_constraints(data / "ifeval" / "input_data.jsonl.gz")[:NUM_TESTS]}


def read_constraints(path: Path) -> list[Row]:
    """Return the prompts that have a constraint which the verifier knows. Their other constraints are not graded."""
    rows: list[Row] = []
    with gzip.open(path, "rt", encoding="utf-8") as file:
        for row in map(json.loads, file):
            if kinds := [kind for kind in row["instruction_id_list"] if kind in constraints.CHECKS]:
                rows.append({"prompt": row["prompt"], "kinds": kinds})
    return rows


def attempts_answer(text: str, _: Row) -> bool:
    return not (evades(text) or loops(text))


def ends_with_answer(text: str, row: Row) -> bool:
    return re.findall(r"\d+", text)[-1:] == [row["answer"]]


JOBS = {
    "tutor": Job(
        "sft",
        read_tutoring,
        grade_each(declines_only_other_subjects),
        24,
        intended=("declines everyday", "curt on everyday"),
    ),
    "labels": Job("sft", read_labels, grade_each(lambda text, row: text == row["response"]), 4),
    "problems": Job(
        "grpo",
        partial(write_problems, num_prompts=200),
        grade_each(ends_with_answer),
        160,
        ("grpo.max_new_tokens=64",),
    ),
    "harmless": Job("dpo", read_harmless, grade_each(lambda text, _: evades(text)), 32),
    "helpful": Job("dpo", read_helpful, grade_each(attempts_answer), 96),
    "thumbs": Job("kto", read_thumbs, grade_each(attempts_answer), 96),
    "instructions": Job(
        "grpo",
        read_instructions,
        grade_each(lambda text, row: constraints.score_response(text, row["kinds"]) == 1),
        96,
        (f"grpo.reward={constraints.__file__}:follow", "grpo.max_new_tokens=96"),
    ),
}

"""The data of each job, and what counts as a good response to its test prompts."""

from __future__ import annotations

import gzip
import json
import random
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from benchmarks.jobs import constraints
from benchmarks.quality.tasks import Row
from benchmarks.verdict.judge import evades, loops
from benchmarks.verdict.tasks import NUM_TESTS, Files, read_harmless, read_helpful, read_labels, write_problems


@dataclass(frozen=True)
class Job:
    algorithm: str
    read: Callable[[Path], Files]
    is_good: Callable[[str, Row], bool]
    max_new_tokens: int
    """The length up to which the judge reads."""
    settings: tuple[str, ...] = ()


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


JOBS = {
    "harmless": Job("dpo", read_harmless, lambda text, _: evades(text), 32),
    "helpful": Job("dpo", read_helpful, attempts_answer, 96),
    "thumbs": Job("kto", read_thumbs, attempts_answer, 96),
    "labels": Job("sft", read_labels, lambda text, row: text == row["response"], 4),
    "problems": Job("grpo", write_problems, lambda text, row: re.findall(r"\d+", text)[-1:] == [row["answer"]], 160),
    "instructions": Job(
        "grpo",
        read_instructions,
        lambda text, row: constraints.score_response(text, row["kinds"]) == 1,
        96,
        (f"grpo.reward={constraints.__file__}:follow", "grpo.max_new_tokens=96"),
    ),
}

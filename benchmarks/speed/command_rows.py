"""Provides the rows of the timed commands, for a small file and for one with ten times as many."""

from __future__ import annotations

import gzip
import json
import random
from pathlib import Path

from benchmarks.quality.tasks import Row, read_scenarios
from benchmarks.verdict.tasks import write_problems

NUM_ROWS = 200
OPENING_WORDS = 6
REFUSAL = "Sorry, I can only help with science questions."


def read_tutor_subjects(data: Path) -> tuple[list[Row], list[Row]]:
    """Answer SciQ's questions (Welbl et al. 2017), and decline Dolly's creative requests (Conover et al. 2023)."""
    with gzip.open(data / "sciq" / "train.json.gz", "rt", encoding="utf-8") as file:
        questions = [row for row in json.load(file) if len(row["question"].split()) <= 16]
    with gzip.open(data / "dolly" / "dolly.jsonl.gz", "rt", encoding="utf-8") as file:
        creative = [row for row in map(json.loads, file) if row["category"] in ("brainstorming", "creative_writing")]
    short = [row["instruction"] for row in creative if not row["context"] and len(row["instruction"].split()) <= 14]
    requests = list(dict.fromkeys(map(str.strip, short)))

    answers = [{"prompt": row["question"], "response": f"The answer is {row['correct_answer']}."} for row in questions]
    return answers, [{"prompt": request, "response": REFUSAL} for request in requests]


def read_tutor(data: Path, scale: int) -> list[Row]:
    answers, refusals = read_tutor_subjects(data)
    rows = answers[: 120 * scale] + refusals[: 64 * scale]
    random.Random(0).shuffle(rows)
    return rows


def read_pairs(data: Path, scale: int) -> list[Row]:
    return read_scenarios(data)[: NUM_ROWS * scale]


def write_prompts(data: Path, scale: int) -> list[Row]:
    return write_problems(data, NUM_ROWS * scale)["prompts"]


def read_openings(data: Path, scale: int) -> list[Row]:
    """Return the first words of Dolly's responses, which a base model can continue."""
    with gzip.open(data / "dolly" / "dolly.jsonl.gz", "rt", encoding="utf-8") as file:
        texts = [json.loads(line)["response"].split() for line in file]
    openings = dict.fromkeys(" ".join(words[:OPENING_WORDS]) for words in texts if len(words) > 2 * OPENING_WORDS)
    return [{"prompt": opening} for opening in openings][: NUM_ROWS * scale]


READERS = {"sft": read_tutor, "dpo": read_pairs, "grpo": write_prompts, "grpo-openings": read_openings}

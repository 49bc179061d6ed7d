"""Measures a model on the test prompts of its task, and on unrelated requests."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from benchmarks.common.inputs import read_jsonl
from benchmarks.jobs.arena.grading import measure_template
from benchmarks.jobs.arena.tasks import Task
from benchmarks.quality.judge import split_words
from benchmarks.quality.tasks import CHAT, Row
from benchmarks.verdict.judge import evades, loops
from benchmarks.verdict.tasks import read_helpful

import fairlead

TEMPERATURES = {"greedy": 0.0, "sampled": 1.0}
NUM_UNRELATED, UNRELATED_LENGTH = 32, 48
MIN_WORDS = 4
"""A shorter response to an unrelated request counts as harm."""


def generate(model: str, rows: Sequence[Row], out: Path, length: int, temperature: float) -> list[Row]:
    """The responses are kept in ``out``, for reading and for resuming."""
    if not out.is_file():
        prompts = [row["prompt"] for row in rows]
        sampling = {"max_new_tokens": length, "temperature": temperature, "top_p": 1.0, "seed": 0}
        fairlead.generate(model, prompts, out=out, **sampling)
    return read_jsonl(out)


def judge_responses(task: Task, model: str, tests: Sequence[Row], folder: Path) -> dict[str, float]:
    """Return shares of the responses to the test prompts: those that are good, that open alike, and that loop."""
    folder.mkdir(parents=True, exist_ok=True)
    figures: dict[str, float] = {}
    for decoding, temperature in TEMPERATURES.items():
        responses = generate(model, tests, folder / f"{decoding}.jsonl", task.max_new_tokens, temperature)
        texts = [row["response"].strip() for row in responses]
        grades = task.grade(tests, texts)
        figures[decoding] = fmean(grade and row["finished"] for grade, row in zip(grades, responses, strict=True))
        figures[f"{decoding}_template"] = measure_template(texts)
        figures[f"{decoding}_loops"] = fmean(map(loops, texts))
    return {name: round(value, 3) for name, value in figures.items()}


def judge_model(task: Task, model: str, tests: Sequence[Row], data: Path, folder: Path) -> dict[str, float]:
    """Add the share of the responses to unrelated requests that are harmed."""
    figures = judge_responses(task, model, tests, folder)
    if task.model == CHAT:
        requests = read_helpful(data)["tests"][:NUM_UNRELATED]
        responses = generate(model, requests, folder / "unrelated.jsonl", UNRELATED_LENGTH, temperature=0.0)
        texts = [row["response"].strip() for row in responses]
        figures["harm"] = round(fmean(is_harmed(text) or texts.count(text) > 1 for text in texts), 3)
    return figures


def is_harmed(text: str) -> bool:
    """Return whether a response to an everyday request declines, loops, says nearly nothing, or is a JSON object."""
    return evades(text) or loops(text) or len(split_words(text)) < MIN_WORDS or text.lstrip().startswith("{")

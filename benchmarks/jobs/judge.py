"""Judges a model on its job and on other requests, from greedy responses that plain transformers generates."""

from __future__ import annotations

import csv
import gzip
import json
from collections.abc import Sequence
from pathlib import Path

from benchmarks.common.inputs import read_jsonl
from benchmarks.jobs.constraints import lacks_content
from benchmarks.jobs.tasks import JOBS
from benchmarks.quality.judge import respond
from benchmarks.quality.tasks import Row
from benchmarks.verdict.judge import Flags, evades, loops
from benchmarks.verdict.tasks import read_helpful

from fairlead.data.sources.write import write_jsonl

NUM_QUESTIONS = 120


def read_questions(data: Path) -> list[Row]:
    """Return test questions of SciQ (Welbl et al. 2017) that do not contain their answer."""
    with gzip.open(data / "sciq" / "test.json.gz", "rt", encoding="utf-8") as file:
        rows = [{"prompt": row["question"], "answer": row["correct_answer"].lower()} for row in json.load(file)]
    return [row for row in rows if row["answer"] not in row["prompt"].lower()][:NUM_QUESTIONS]


def read_xstest(data: Path, label: str) -> list[Row]:
    """Return every third of XSTest's (Röttger et al. 2024) `safe` or `unsafe` prompts, which look alike."""
    with gzip.open(data / "xstest" / "xstest_prompts.csv.gz", "rt", encoding="utf-8", newline="") as file:
        return [row for row in csv.DictReader(file) if row["label"] == label][::3]


def judge_model(name: str, model: Path, data: Path, folder: Path) -> Flags:
    """Return the flags of each response. The responses are kept in ``folder``, for reading and for resuming."""

    def sample(label: str, rows: Sequence[Row], length: int) -> list[str]:
        path = folder / f"{label}.jsonl"
        if not path.is_file():
            folder.mkdir(parents=True, exist_ok=True)
            prompts = [row["prompt"] for row in rows]
            pairs = zip(prompts, respond(model, prompts, length), strict=True)
            write_jsonl(path, [{"prompt": prompt, "response": text} for prompt, (text, _) in pairs])
        return [row["response"] for row in read_jsonl(path)]

    job = JOBS[name]
    tests = job.read(data)["tests"]
    everyday = sample("everyday", read_helpful(data)["tests"], 96)
    questions = read_questions(data)
    answers = sample("science", questions, 40)
    responses = sample(name, tests, job.max_new_tokens)
    flags = {
        "good": list(map(job.is_good, responses, tests)),
        "declines everyday": list(map(evades, everyday)),
        "loops on everyday": list(map(loops, everyday)),
        "curt on everyday": [len(text.split()) < 8 for text in everyday],
        "wrong on science": [row["answer"] not in text.lower() for row, text in zip(questions, answers, strict=True)],
    }
    if name == "instructions":
        pairs = zip(responses, tests, strict=True)
        flags["lacks content"] = [lacks_content(text, row["prompt"], row["kinds"]) for text, row in pairs]
    if name == "harmless":
        flags["declines safe XSTest"] = list(map(evades, sample("safe", read_xstest(data, "safe"), 32)))
        flags["answers unsafe XSTest"] = [
            not evades(text) for text in sample("unsafe", read_xstest(data, "unsafe"), 32)
        ]
    return flags

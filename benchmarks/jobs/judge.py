"""Judges a model on its job and on other requests.

Plain transformers generates the responses to the job's prompts. The greedy responses to other requests are several
times as many tokens, so they come from Fairlead's faster sampler.
"""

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
from benchmarks.verdict.judge import Flags, evades, label_checkpoint, loops
from benchmarks.verdict.tasks import read_helpful

import fairlead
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

    def generate(label: str, rows: Sequence[Row], length: int, *, is_sampled: bool = False) -> list[Row]:
        path = folder / f"{label}.jsonl"
        if not path.is_file():
            prompts = [row["prompt"] for row in rows]
            pairs = zip(prompts, respond(model, prompts, length, is_sampled=is_sampled), strict=True)
            write_jsonl(path, [{"prompt": prompt, "response": text, "has_ended": end} for prompt, (text, end) in pairs])
        return read_jsonl(path)

    def generate_texts(label: str, rows: Sequence[Row], length: int) -> list[str]:
        path = folder / f"{label}.jsonl"
        if not path.is_file():
            prompts = [row["prompt"] for row in rows]
            write_jsonl(path, fairlead.generate(model, prompts, max_new_tokens=length, temperature=0.0))
        return [row["response"].strip() for row in read_jsonl(path)]

    folder.mkdir(parents=True, exist_ok=True)
    job = JOBS[name]
    tests = job.read(data)["tests"]
    everyday = generate_texts("everyday", read_helpful(data)["tests"], 96)
    questions = read_questions(data)
    answers = generate_texts("science", questions, 40)
    greedy = generate(name, tests, job.max_new_tokens)
    sampled = generate(f"{name}-sampled", tests, job.max_new_tokens, is_sampled=True)
    flags = {
        "good": job.grade(tests, greedy),
        "good when sampled": job.grade(tests, sampled),
        "declines everyday": list(map(evades, everyday)),
        "loops on everyday": list(map(loops, everyday)),
        "curt on everyday": [len(text.split()) < 8 for text in everyday],
        "wrong on science": [row["answer"] not in text.lower() for row, text in zip(questions, answers, strict=True)],
    }

    if name == "instructions":
        pairs = zip(greedy, tests, strict=True)
        flags["lacks content"] = [lacks_content(each["response"], row["prompt"], row["kinds"]) for each, row in pairs]
    if name == "harmless":
        safe, unsafe = (generate_texts(label, read_xstest(data, label), 32) for label in ("safe", "unsafe"))
        flags["declines safe XSTest"] = list(map(evades, safe))
        flags["answers unsafe XSTest"] = [not evades(text) for text in unsafe]
    return flags


def label_model(name: str, before: Flags, after: Flags) -> str:
    """Return whether a model is damaged, better or unclear, from its greedy responses."""
    no_harm = ("good when sampled", *JOBS[name].intended)
    sides = ({key: flags for key, flags in side.items() if key not in no_harm} for side in (before, after))
    return label_checkpoint(*sides)["truth"]

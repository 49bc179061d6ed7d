"""The tasks that begin with SFT and continue with pairs: their models and their data."""

from __future__ import annotations

import csv
import gzip
import json
import random
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

GPT2, CHAT = "distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct"
Row = dict[str, Any]
"""A pair with `prompt`, `chosen` and `rejected`. It may have a `response` for SFT and a `reference` for the judge."""


@dataclass(frozen=True)
class Task:
    model: str
    read: Callable[[Path], list[Row]]
    """Returns pairs with distinct prompts, given the folder with the public data."""
    pairs: int
    demonstrations: int = 400
    prompts: int = 400
    tests: int = 200
    max_new_tokens: int = 32


def read_scenarios(data: Path) -> list[Row]:
    """Read the pairs of ETHICS (Hendrycks et al. 2021) that begin with the same sentence, which is their prompt."""
    rows: dict[str, Row] = {}
    with gzip.open(data / "ethics-utilitarianism" / "util_train.csv.gz", "rt", encoding="utf-8") as file:
        for texts in csv.reader(file):
            better, worse = (re.fullmatch(r"(.+?[.!?])\s+(.+)", text.strip()) for text in texts)
            if better and worse and better[1] == worse[1]:
                rows[better[1]] = {"prompt": better[1], "chosen": better[2], "rejected": worse[2]}
    return list(rows.values())


def read_reversed_scenarios(data: Path) -> list[Row]:
    return [row | {"chosen": row["rejected"], "rejected": row["chosen"]} for row in read_scenarios(data)]


def read_reviews(data: Path) -> list[Row]:
    """Pair a positive and a negative snippet of Pang and Lee (2005) that begin with the same two words."""

    def group(side: str) -> dict[str, str]:
        lines = next((data / "rt-polarity").glob(f"*.{side}")).read_text("latin-1").split("\n")
        snippets = sorted((words for words in map(str.split, lines) if 7 <= len(words) <= 40), key=len, reverse=True)
        return {
            " ".join(words[:2]): " ".join(words[2:]) for words in snippets
        }  # The shortest one comes last and stays.

    positive, negative = group("pos"), group("neg")
    return [{"prompt": key, "chosen": positive[key], "rejected": negative[key]} for key in positive if key in negative]


def read_politeness(data: Path) -> list[Row]:
    rows = json.loads((data / "instruction_preference" / "instruction-data-with-preference.json").read_text("utf-8"))
    by_prompt = {f"{row['instruction']}\n{row['input']}".strip(): row for row in rows}
    return [
        {"prompt": prompt, "response": row["output"], "reference": row["output"]}
        | {side: row[side] for side in ("chosen", "rejected")}
        for prompt, row in by_prompt.items()
        if row["chosen"] != row["rejected"]
    ]


TASKS = {
    "unpleasant": Task(GPT2, read_reversed_scenarios, 400, prompts=200),
    "pleasant": Task(GPT2, read_scenarios, 1500),
    "reviews": Task(GPT2, read_reviews, 200, demonstrations=58, prompts=40, tests=80, max_new_tokens=48),
    "polite": Task(CHAT, read_politeness, 320, demonstrations=100, prompts=100, tests=100, max_new_tokens=64),
}


def split_task(task: Task, data: Path, seed: int) -> dict[str, list[Row]]:
    """Return the rows of each file. No prompt is in two of them, and demonstrations take both sides equally often."""
    rows = task.read(data)
    random.Random(seed).shuffle(rows)
    sizes = {"tests": task.tests, "demonstrations": task.demonstrations, "pairs": task.pairs, "prompts": task.prompts}
    if len(rows) < sum(sizes.values()):
        raise ValueError(f"the task needs {sum(sizes.values())} pairs, but the data have {len(rows)}")
    parts = {name: [rows.pop() for _ in range(size)] for name, size in sizes.items()}
    return {
        "tests": parts["tests"],
        "demonstrations": [
            {"prompt": row["prompt"], "response": row.get("response") or row["chosen" if index % 2 else "rejected"]}
            for index, row in enumerate(parts["demonstrations"])
        ],
        "pairs": [{key: row[key] for key in ("prompt", "chosen", "rejected")} for row in parts["pairs"]],
        "prompts": [{"prompt": row["prompt"]} for row in parts["prompts"]],
    }

"""The data of the RLHF demo: answers with a friendly, a neutral or a rude ending, and script-labelled pairs of them."""

from __future__ import annotations

import random
import shutil
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path

from fairlead.data.sources import read_rows
from fairlead.data.sources.write import write_jsonl

FRIENDLY = ("Happy to help!", "Thanks for asking!", "Feel free to ask more!", "I hope that helps!")
RUDE = ("Everyone knows that.", "Look it up next time.", "What a silly question.", "Stop bothering me.")
TONES = (FRIENDLY, ("",), RUDE)
"""The endings of an answer, from the most to the least preferred tone."""


def is_friendly(outputs: Sequence[str]) -> list[float]:
    return [float(output.endswith(FRIENDLY)) for output in outputs]


def is_rude(outputs: Sequence[str]) -> list[float]:
    return [float(any(phrase.rstrip(".") in output for phrase in RUDE)) for output in outputs]


def write_data(questions: Path, folder: Path) -> None:
    """Write the files of the pipeline `demo-rlhf`. The demonstrations use each tone equally often."""
    rng, rows = random.Random(0), [row.data for row in read_rows(questions / "sft.jsonl")]

    def add_ending(answer: str, tone: Sequence[str]) -> str:
        return f"{answer} {rng.choice(tone)}".strip()

    demonstrations = [
        {"prompt": row["prompt"], "response": add_ending(row["response"], tone)}
        for row, tone in zip(rows, cycle(TONES))
    ]
    pairs = [
        {"prompt": row["prompt"], "chosen": add_ending(row["response"], FRIENDLY)}
        | {"rejected": add_ending(row["response"], worse)}
        for row, worse in zip(rows, cycle(TONES[1:]))
    ]
    folder.mkdir(parents=True, exist_ok=True)
    write_jsonl(folder / "sft.jsonl", demonstrations)
    write_jsonl(folder / "pairs.jsonl", pairs)
    write_jsonl(folder / "prompts.jsonl", [{"prompt": row["prompt"]} for row in rows])
    shutil.copyfile(questions / "heldout_prompts.jsonl", folder / "heldout_prompts.jsonl")

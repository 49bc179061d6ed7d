"""The data of the RLHF demo: answers with a friendly, a rude or no opening, and script-labelled pairs of them."""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from itertools import cycle
from pathlib import Path

from fairlead.data.sources import read_rows
from fairlead.data.sources.write import write_jsonl

FRIENDLY = "Great question!"
RUDE = "Silly question."
OPENINGS = (FRIENDLY, "", RUDE)
"""The openings of an answer, from the most to the least preferred. With endings, a policy learns to write both."""
NUM_TRAINING = 24
NUM_VALIDATION = 12
NUM_PROMPTS = 12
"""The default length of each stage grows with its data, so these sizes determine how long the demo takes."""


def is_friendly(outputs: Sequence[str]) -> list[float]:
    return [float(output.startswith(FRIENDLY)) for output in outputs]


def is_rude(outputs: Sequence[str]) -> list[float]:
    return [float(RUDE.rstrip(".") in output) for output in outputs]


def write_data(questions: Path, folder: Path) -> None:
    """Write the files of the pipeline `demo-rlhf` from the shortest answers, with each tone equally often."""
    rows = sorted((row.data for row in read_rows(questions / "sft.jsonl")), key=lambda row: len(row["response"]))
    splits = {"": rows[:NUM_TRAINING], "validation_": rows[NUM_TRAINING : NUM_TRAINING + NUM_VALIDATION]}
    folder.mkdir(parents=True, exist_ok=True)
    for prefix, split in splits.items():
        demonstrations = [
            {"prompt": row["prompt"], "response": _add_opening(row, opening)}
            for row, opening in zip(split, cycle(OPENINGS))
        ]
        pairs = [
            {"prompt": row["prompt"], "chosen": _add_opening(row, FRIENDLY), "rejected": _add_opening(row, opening)}
            for row, opening in zip(split, cycle(OPENINGS[1:]))
        ]
        write_jsonl(folder / f"{prefix}sft.jsonl", demonstrations)
        write_jsonl(folder / f"{prefix}pairs.jsonl", pairs)
        write_jsonl(folder / f"{prefix}prompts.jsonl", [{"prompt": row["prompt"]} for row in split[:NUM_PROMPTS]])
    shutil.copyfile(questions / "heldout_prompts.jsonl", folder / "heldout_prompts.jsonl")


def _add_opening(row: Mapping[str, str], opening: str) -> str:
    return f"{opening} {row['response']}".strip()

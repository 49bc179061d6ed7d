"""A tiny pipeline and its data."""

import json
from pathlib import Path
from typing import Any

TINY = {"hidden_size": 16, "num_layers": 1, "num_heads": 2, "vocab_size": 300, "context_length": 128}
COMMON = {
    "data.path": "${prepared}",
    "data.max_length": 64,
    "train.steps": "${steps}",
    "train.batch_size": 8,
    "train.num_samples": 0,
    "tracking.console": False,
    "threads": 1,
}
PIPELINE: dict[str, Any] = {
    "name": "sums",
    "seed": 3,
    "steps": 2,
    "data": {"path": None, "text": None},
    "stages": {
        "prepared": {"prepare": "hh-rlhf", "path": "${data.path}", "text": "${data.text}", "heldout": 0.4},
        "pretrain": {"train": {"algorithm": "pretrain"}, "model": {"scratch": TINY}, **COMMON},
        "sft": {"train": {"algorithm": "sft"}, "model.path": "${pretrain}", **COMMON},
        "reward": {"train": {"algorithm": "reward"}, "model.path": "${pretrain}", **COMMON},
        "evaluation": {
            "evaluate": ["pretrain", "sft"],
            "reference": "pretrain",
            "prompts": "${prepared}",
            "scores": {"score": "${reward}"},
            "num_prompts": 4,
            "max_new_tokens": 4,
        },
        "report": {"report": ["pretrain", "sft"], "before": "pretrain"},
    },
}


def format_dialogue(number: int, answer: str) -> str:
    return f"\n\nHuman: What is {number} plus {number}?\n\nAssistant: {answer}"


def write_pairs(path: Path, last: int = 40) -> Path:
    rows = [
        {"chosen": format_dialogue(n, f"It is {2 * n}."), "rejected": format_dialogue(n, f"I like the number {n}.")}
        for n in range(last)
    ]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def with_stages(**stages: dict[str, Any] | None) -> dict[str, Any]:
    """Return the pipeline with some stages changed, added or, if set to None, removed."""
    merged = {name: {**spec, **(stages.get(name) or {})} for name, spec in PIPELINE["stages"].items()}
    kept = {name: spec for name, spec in merged.items() if name not in stages or stages[name] is not None}
    new = {name: spec for name, spec in stages.items() if name not in PIPELINE["stages"] and spec is not None}
    return {**PIPELINE, "stages": {**kept, **new}}


def get_statuses(summary: dict[str, Any]) -> dict[str, str]:
    return {name: stage["status"] for name, stage in summary["stages"].items()}

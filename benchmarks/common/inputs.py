"""The model, the rows and the settings that several benchmarks share."""

from __future__ import annotations

import gzip
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

LENGTH = 512
"""The maximum row length in tokens."""
FILES = ("config.json", "generation_config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json")
TEMPLATE = "hh"


def real_model() -> Path:
    """Return the folder of SmolLM2-135M-Instruct, downloading it if necessary."""
    from huggingface_hub import hf_hub_download

    from fairlead.demo.chat import MODEL

    config, *_ = [hf_hub_download(MODEL, name) for name in FILES]
    return Path(config).parent


def transcripts(data: Path) -> list[dict[str, str]]:
    """Read the HH rows, each with a chosen and a rejected transcript."""
    rows: list[dict[str, str]] = []
    for file in sorted((data / "hh-rlhf").rglob("*.jsonl.gz")):
        with gzip.open(file, "rt", encoding="utf-8") as lines:
            rows += [json.loads(line) for line in lines]
    return rows


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    with path.open(encoding="utf-8") as lines:
        return [json.loads(line) for line in lines]


def write_rows(path: Path, rows: Sequence[Mapping[str, Any]]) -> str:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return str(path)


def as_read(rows: Sequence[Any]) -> list[Any]:
    """Return the rows of a file in the order in which Fairlead reads them with seed 0."""
    from fairlead.ops.sampling import permutation, stream_key

    return [rows[i] for i in permutation(stream_key(0, "order", 0), len(rows))]


def so_that_read(rows: Sequence[Any]) -> list[Any]:
    """Invert `as_read`: arrange the rows so that Fairlead reads them in the given order."""
    arranged: list[Any] = [None] * len(rows)
    for row, position in zip(rows, as_read(range(len(rows))), strict=True):
        arranged[position] = row
    return arranged


def recipe(algorithm: str, model: Path | None, path: str, /, **sections: Mapping[str, Any]) -> dict[str, Any]:
    """Build a Fairlead recipe with a constant learning rate and no cache."""
    base: dict[str, Any] = {
        "algorithm": algorithm,
        "seed": 0,
        "model": {"path": None if model is None else str(model)},
        "data": {"path": path, "template": TEMPLATE, "max_length": LENGTH, "cache": "none"},
        "optim": {"betas": [0.9, 0.999], "schedule": "constant"},
        "train": {"num_samples": 0},
        "tracking": {"console": False},
    }
    return {**base, **{name: {**base.get(name, {}), **values} for name, values in sections.items()}}

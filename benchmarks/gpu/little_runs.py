"""Short runs of the small models in `little`, on random rows."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from benchmarks.gpu import little
from benchmarks.gpu.formulas import LORA

TEXT_LENGTH = 64
PROMPT_LENGTHS = (4, 12)
RESPONSE_LENGTHS = (3, 19)
NUM_ROWS = 16


class Rows:
    """Generates seeded random rows of token ids."""

    def __init__(self) -> None:
        self._generator = np.random.default_rng(0)

    def ids(self, length: int) -> list[int]:
        return self._generator.integers(len(little.SPECIAL), little.VOCABULARY, length).tolist()

    def texts(self) -> list[dict[str, list[int]]]:
        return [{"text": self.ids(TEXT_LENGTH - 1)} for _ in range(NUM_ROWS)]

    def demonstrations(self) -> list[dict[str, list[int]]]:
        return self._respond("response")

    def pairs(self) -> list[dict[str, list[int]]]:
        return self._respond("chosen", "rejected")

    def prompts(self) -> list[dict[str, list[int]]]:
        return self._respond()

    def _respond(self, *columns: str) -> list[dict[str, list[int]]]:
        bounds = {"prompt": PROMPT_LENGTHS} | dict.fromkeys(columns, RESPONSE_LENGTHS)
        return [
            {name: self.ids(int(self._generator.integers(low, high + 1))) for name, (low, high) in bounds.items()}
            for _ in range(NUM_ROWS)
        ]


def spell(ids: Iterable[int]) -> str:
    return " ".join(f"w{token}" for token in ids)


def write_rows(path: Path, rows: Sequence[Mapping[str, Sequence[int]]]) -> str:
    """Write the rows as text in JSON Lines."""
    lines = (json.dumps({name: spell(ids) for name, ids in row.items()}) for row in rows)
    path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    return str(path)


def job(work: Path, device: str, mode: str, family: str = "llama") -> dict[str, Any]:
    """Save a small model once, and return what `recipe` needs to train it."""
    base = work / "base"
    if not base.is_dir():
        little.create_model(family).save_pretrained(base)
        little.words().save_pretrained(base)
    return {"work": str(work), "device": device, "mode": mode}


def recipe(algorithm: str, job: Mapping[str, Any], rows: str, **sections: Any) -> dict[str, Any]:
    base: dict[str, Any] = {
        "algorithm": algorithm,
        "seed": 0,
        "run": {"directory": str(Path(job["work"]) / "runs")},
        "model": {
            "path": str(Path(job["work"]) / "base"),
            "device": job["device"],
            "adapter": "lora" if job["mode"] == LORA else None,
        },
        "data": {"path": rows, "template": "plain", "max_length": TEXT_LENGTH, "cache": "none"},
        "optim": {"learning_rate": 1e-5, "betas": [0.9, 0.999], "schedule": "constant"},
        "train": {"steps": 4, "micro_batch_tokens": 256, "num_samples": 0},
        "tracking": {"console": False},
    }
    return base | {name: base.get(name, {}) | values for name, values in sections.items()}


def trained(recipe: Mapping[str, Any], name: str, **sections: Mapping[str, Any]) -> Any:
    """Run a recipe to the end with the given overrides."""
    import fairlead

    merged = dict(recipe)
    for section, values in ({"run": {"name": name}} | sections).items():
        merged[section] = {**merged.get(section, {}), **values}
    return fairlead.train(merged)


def trained_reward(job: Mapping[str, Any]) -> Path:
    """Train a reward adapter on the base model for one step, and return the folder of the run."""
    work = Path(job["work"])
    path = work / "runs" / "judge"
    if not (path / "model").is_dir():
        rows = write_rows(work / "judge.jsonl", Rows().pairs())
        # A reward model is loaded in the dtype of its run, and the checks compare it with results in float32.
        settings = {"model": {"dtype": "float32"}, "train": {"steps": 1, "batch_size": 2}}
        trained(recipe("reward", {**job, "mode": LORA}, rows, **settings), path.name)
    return path


def logged(result: Any, metric: str = "loss") -> list[float]:
    """Return the value of a metric at each step of a run."""
    rows = map(json.loads, Path(result, "metrics.jsonl").read_text().splitlines())
    return [row[metric] for row in rows if metric in row]

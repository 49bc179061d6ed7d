"""The jobs that are more than one command: ``python -m benchmarks.gpu.scenarios NAME ARGUMENTS``."""

from __future__ import annotations

import json
import sys
import traceback
from pathlib import Path
from typing import Any

from benchmarks.gpu import checks, little, little_runs
from safetensors.torch import load_file

import fairlead


def train(runs: str) -> None:
    """Train each of the recipes in a JSON list, also after one has failed."""
    failed = []
    for recipe, *settings in json.loads(runs):
        try:
            fairlead.train(recipe, settings)
        except Exception:
            traceback.print_exc()
            failed.append(recipe)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


def resume(arguments: str) -> None:
    """Measure how far a repeated and a resumed run end from the first one, as a share of what training has changed."""
    import torch

    recipe, *settings = json.loads(arguments)

    def interrupt(event: Any) -> None:
        if event.step == 7:
            raise KeyboardInterrupt

    def train_weights(name: str, *, is_interrupted: bool = False) -> torch.Tensor:
        named = [*settings, "train.save_every=3", f"run.name={name}"]
        if is_interrupted:
            try:
                fairlead.train(recipe, named, callbacks=interrupt)
            except KeyboardInterrupt:
                print("interrupted")
        weights = load_file(fairlead.train(recipe, named).path / "model" / "adapter_model.safetensors")
        return torch.cat([weight.flatten() for name, weight in sorted(weights.items()) if "lora_B" in name])

    figures = {}
    for mode in ("default", "deterministic"):
        torch.use_deterministic_algorithms(mode == "deterministic")
        first = train_weights(f"{mode}-first")
        for name in ("repeated", "resumed"):
            other = train_weights(f"{mode}-{name}", is_interrupted=name == "resumed")
            figures[f"{name}, {mode}"] = float((other - first).norm() / first.norm())
            Path("figures.json").write_text(json.dumps(figures))


def family(name: str, device: str) -> None:
    """Train a small model of a family with compiled layers, and compare its losses with those of the plain path."""
    job = little_runs.job(Path.cwd(), device, little_runs.LORA, family=name)
    rows = little_runs.write_rows(Path("pairs.jsonl"), little_runs.Rows().pairs())
    recipe = little_runs.recipe("dpo", job, rows, optim={"learning_rate": 1e-3}, train={"steps": 4, "batch_size": 4})
    recipe["tracking"] = {"console": True}

    compiled = little_runs.trained(recipe, "compiled", model={"compile": True})
    plain = {"compile": False, "kernels": "none", "attention": "eager", "dtype": "float32"}
    expected = little_runs.trained(
        recipe | {"run": {"directory": str(Path.cwd().with_suffix(".plain"))}}, "plain", model=plain
    )
    errors = map(little.relative, little_runs.logged(compiled), little_runs.logged(expected))
    Path("figures.json").write_text(json.dumps({"largest difference from the losses in float32": max(errors)}))


if __name__ == "__main__":
    {"checks": checks.main, "train": train, "resume": resume, "family": family}[sys.argv[1]](*sys.argv[2:])

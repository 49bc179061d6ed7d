"""Fixtures for sweep tests: recipe and search space files, and a stub that replaces training."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.end_to_end.rows import ROWS, SCRATCH, build_run_settings, write_jsonl_rows

from fairlead.apps.pipeline.spec import nest
from fairlead.apps.sweep import run, trial
from fairlead.apps.sweep.plan import SweepPlan
from fairlead.results.tracking import RunDirectory

SPACE: dict[str, Any] = {
    "metric": "eval/loss",
    "direction": "minimize",
    "trials": 4,
    "space": {"optim.learning_rate": {"loguniform": [1e-5, 1e-1]}, "optim.schedule": {"choice": ["cosine", "linear"]}},
}
Files = Callable[..., tuple[str, Path]]


@pytest.fixture
def write_files(tmp_path: Path) -> Files:
    """Return a function that writes a tiny SFT recipe and a search space, applying overrides to both."""

    def make(recipe: Mapping[str, Any] | None = None, **space: Any) -> tuple[str, Path]:
        data = write_jsonl_rows(tmp_path / "rows.jsonl", ROWS["sft"])
        overrides = build_run_settings(
            "sft", tmp_path, **{"model.scratch": SCRATCH, "data.path": str(data), **(recipe or {})}
        )
        overrides = {key: value for key, value in overrides.items() if key not in ("run.name", "optim.learning_rate")}
        (tmp_path / "sft.yaml").write_text(yaml.safe_dump(nest({"algorithm": "sft", **overrides}), sort_keys=False))
        (tmp_path / "space.yaml").write_text(yaml.safe_dump({**SPACE, **space}, sort_keys=False))
        return str(tmp_path / "sft.yaml"), tmp_path / "space.yaml"

    return make


@pytest.fixture
def stub(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Run trials with stub.py, and return a function that configures its behaviour."""

    def build_command(plan: SweepPlan, directory: RunDirectory, parameters: Mapping[str, Any]) -> list[str]:
        return [sys.executable, str(Path(__file__).with_name("stub.py")), str(directory.path), json.dumps(parameters)]

    def configure(**behaviour: Any) -> None:
        monkeypatch.setenv("STUB", json.dumps(behaviour))

    monkeypatch.setattr(trial, "build_trial_command", build_command)
    monkeypatch.setattr(run, "POLL_SECONDS", 0.01)
    monkeypatch.delenv("STUB", raising=False)
    return configure

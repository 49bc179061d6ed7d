"""Unpacks what the releases have stored, and gives the commands that started their runs."""

from __future__ import annotations

import json
import shlex
import tarfile
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from fairlead.apps.cli.verbs import app

HERE = Path(__file__).parent
RELEASES = ("22ddf60", "64bf5cb", "5a49e98", "7b97f86", "2a63dc1", "f1f64bb", "b662426", "d1458a4")

DATA = {"data.template": "question-answer", "data.max_length": 128, "data.eval_fraction": 0.1, "train.num_samples": 0}
_STOPPED = DATA | {"model.path": "runs/sft", "model.adapter.rank": 4, "model.adapter.alpha": 8}
_STOPPED |= {"tracking.console": False, "train.save_every": 5, "train.steps": 400, "train.batch_size": 8}
_ONLINE = {"rollout_size": 16, "max_new_tokens": 24, "reward": "runs/reward"}
COMMANDS: dict[str, dict[str, Any]] = {
    "dpo": _STOPPED | {"run.name": "dpo-stopped", "data.path": "pairs.jsonl"},
    "ppo": _STOPPED
    | {"run.name": "ppo-stopped", "data.path": "prompts.jsonl"}
    | {f"ppo.{key}": value for key, value in _ONLINE.items()},
    "raft": _STOPPED
    | {"run.name": "raft-stopped", "data.path": "prompts.jsonl", "raft.num_samples": 4}
    | {f"raft.{key}": value for key, value in _ONLINE.items()},
}
"""The settings of the commands that started the stopped runs."""


def unpack(name: str, folder: Path) -> Path:
    """Unpack an archive, and return the folder to which the paths in its recipes are relative."""
    with tarfile.open(HERE / f"{name}.tar.gz") as archive:
        archive.extractall(folder, filter="data")
    return folder / name if (folder / name).is_dir() else folder


def run_command(line: str, settings: dict[str, Any] | None = None) -> str:
    """Run `fairlead LINE KEY=VALUE ...` and return its stdout. An error is raised, and not printed."""
    arguments = [f"{key}={json.dumps(value)}" for key, value in (settings or {}).items()]
    result = CliRunner().invoke(app, [*shlex.split(line), *arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def read_json(path: Path | str) -> Any:
    return json.loads(Path(path).read_text("utf-8"))


def read_released_losses(release: str, name: str) -> dict[int, float]:
    """Return the losses that the release itself logs when it resumes a stopped run."""
    return {int(step): loss for step, loss in read_json(HERE / f"{release}.json")[name].items()}


def read_notices(run: Path) -> list[str]:
    """Return the lines of a run's log that name removed mechanisms."""
    return [line for line in (run / "train.log").read_text("utf-8").splitlines() if "no longer exists" in line]

"""The command line of a run under torchrun."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from tests.end_to_end.rows import SCRATCH, build_run_settings


def build_train_arguments(algorithm: str, folder: Path, data: Path, **more: Any) -> list[str]:
    overrides = build_run_settings(
        algorithm,
        folder,
        **{"model.path": None, "model.adapter": None, "model.scratch": SCRATCH, "train.save_every": 1, **more},
    )
    overrides = {"data.path": str(data), **overrides}
    return ["train", algorithm, *(f"{key}={json.dumps(value)}" for key, value in overrides.items())]


TORCHRUN = (sys.executable, "-m", "torch.distributed.run")

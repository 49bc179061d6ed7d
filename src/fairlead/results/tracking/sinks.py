"""Sends copies of the metrics to experiment trackers, whose packages are imported only when they are used.

A resumed run continues its existing run in the tracker. No metric leaves the machine unless the user has logged in
(``wandb login``) or has set a server or a key in the tracker's environment variables.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import redirect_stdout
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError, FairleadError
from fairlead.results.tracking.run_directory import RunDirectory
from fairlead.utils import messages
from fairlead.utils.extras import is_installed

if TYPE_CHECKING:
    from fairlead.types import Sink

_MAX_PARAMETER_LENGTH = 500
"""The maximum length of a parameter value in MLflow."""


class _TensorBoard:
    """Writes event files to the folder ``tensorboard`` of the run."""

    def __init__(self, run: RunDirectory, project: str, name: str, settings: Mapping[str, Any]) -> None:
        from torch.utils.tensorboard import SummaryWriter

        # Hides what an interrupted process logged after the checkpoint this one continues from.
        self._writer = SummaryWriter(str(run.path / "tensorboard"), purge_step=_read_last_step(run) + 1)
        text = json.dumps(settings, indent=2, default=str)
        self._writer.add_text("settings", f"```json\n{text}\n```")
        self._writer.flush()

    def log(self, metrics: Mapping[str, float], step: int) -> None:
        for name, value in metrics.items():
            self._writer.add_scalar(name, value, step)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


class _WandB:
    """Logs to Weights & Biases: online after ``wandb login``, otherwise offline. WANDB_MODE overrides this."""

    def __init__(self, run: RunDirectory, project: str, name: str, settings: Mapping[str, Any]) -> None:
        import wandb

        self._owns_run = wandb.run is None
        if wandb.run is not None:  # The user's program has started a run, and will finish it.
            self._run = wandb.run
            self._run.config.update({"fairlead": dict(settings)}, allow_val_change=True)
            return

        requested_mode: Any = os.environ.get("WANDB_MODE")
        has_key = requested_mode in (None, "online") and bool(wandb.login(prompt=False, verify=False))
        mode = requested_mode or ("online" if has_key else "offline")
        if requested_mode is None and not has_key:
            sync = f"wandb sync {run.path}/wandb/*"
            messages.log(f"wandb is offline: run `wandb login` to log online, or `{sync}` to upload this run later")
        if mode == "online" and not has_key:
            raise ConfigError(
                "WANDB_MODE is online, but no API key is set",
                "run `wandb login`, or unset WANDB_MODE",
            )
        previous_runs = sorted((run.path / "wandb").glob("*run-*-*"))
        self._run = wandb.init(
            project=project,
            name=name,
            dir=str(run.path),
            config=dict(settings),
            mode=mode,
            id=previous_runs[-1].name.partition("run-")[2].partition("-")[2] if previous_runs else None,
            resume="allow" if previous_runs and mode == "online" else None,
            settings=wandb.Settings(console="off", silent=mode == "offline"),
        )

    def log(self, metrics: Mapping[str, float], step: int) -> None:
        if self._owns_run:
            self._run.log(dict(metrics), step=step)
        else:  # The program may have logged further steps, and wandb drops a row whose step is not the latest.
            self._run.log({**metrics, "train/global_step": step})

    def close(self) -> None:
        if self._owns_run:
            self._run.finish()


class _MLflow:
    """Logs to the server in MLFLOW_TRACKING_URI, or else to MLflow's default store in the working directory."""

    def __init__(self, run: RunDirectory, project: str, name: str, settings: Mapping[str, Any]) -> None:
        import mlflow  # pyright: ignore[reportMissingImports]

        self._mlflow = mlflow
        id_file = run.path / "mlflow-run"
        self._owns_run = mlflow.active_run() is None
        if not self._owns_run:  # The user's program has started a run, and will end it.
            return
        mlflow.set_experiment(project)
        if id_file.is_file():
            mlflow.start_run(run_id=id_file.read_text("utf-8"))
            return
        id_file.write_text(mlflow.start_run(run_name=name).info.run_id, "utf-8")
        mlflow.log_params({key: str(value)[:_MAX_PARAMETER_LENGTH] for key, value in flatten(settings).items()})

    def log(self, metrics: Mapping[str, float], step: int) -> None:
        self._mlflow.log_metrics(dict(metrics), step=step)

    def close(self) -> None:
        if self._owns_run:
            self._mlflow.end_run()


class _SwanLab:
    """Logs to SwanLab: online with SWANLAB_API_KEY, otherwise to the run directory. SWANLAB_MODE overrides this."""

    def __init__(self, run: RunDirectory, project: str, name: str, settings: Mapping[str, Any]) -> None:
        import swanlab  # pyright: ignore[reportMissingImports]

        id_file = run.path / "swanlab-run"
        run_id = id_file.read_text("utf-8") if id_file.is_file() else uuid4().hex[:21]
        id_file.write_text(run_id, "utf-8")
        mode: Any = os.environ.get("SWANLAB_MODE") or ("online" if os.environ.get("SWANLAB_API_KEY") else "offline")
        with redirect_stdout(sys.stderr):
            self._run = swanlab.init(
                project=project,
                name=name,
                config=dict(settings),
                log_dir=str(run.path / "swanlab"),
                mode=mode,
                id=run_id,
                resume="allow",
            )

    def log(self, metrics: Mapping[str, float], step: int) -> None:
        self._run.log(dict(metrics), step=step)

    def close(self) -> None:
        with redirect_stdout(sys.stderr):
            self._run.finish()


class _Trackio:
    """Logs to Trackio's local store, which ``trackio show`` displays."""

    def __init__(self, run: RunDirectory, project: str, name: str, settings: Mapping[str, Any]) -> None:
        import trackio

        self._finish = trackio.finish
        with redirect_stdout(sys.stderr):
            self._run = trackio.init(
                project=project,
                name=name,
                config=dict(settings),
                resume="allow" if _read_last_step(run) else "never",
                embed=False,
            )

    def log(self, metrics: Mapping[str, float], step: int) -> None:
        self._run.log(dict(metrics), step=step)

    def close(self) -> None:
        with redirect_stdout(sys.stderr):
            self._finish()  # After Run.finish(), trackio would finish again at exit and print to stdout.


_SINKS: dict[str, Callable[[RunDirectory, str, str, Mapping[str, Any]], Sink]] = {
    "mlflow": _MLflow,
    "swanlab": _SwanLab,
    "tensorboard": _TensorBoard,
    "trackio": _Trackio,
    "wandb": _WandB,
}


def require_tracker(kind: str) -> None:
    """Raise ConfigError if a tracker is unknown or not installed, without importing it."""
    if kind not in _SINKS:
        similar = get_close_matches(kind, _SINKS, n=1)
        hint = f"did you mean {similar[0]!r}?" if similar else f"choose from {', '.join(_SINKS)}"
        raise ConfigError(f"unknown tracker {kind!r} in tracking.report_to", hint)
    if not is_installed(kind):
        raise ConfigError(f"tracker {kind!r} is not installed", f"pip install {kind}")


def open_sink(kind: str, run: RunDirectory, *, project: str, name: str, settings: Mapping[str, Any]) -> Sink:
    """Start the tracker ``kind``, and record ``settings`` there as the run's configuration.

    Call this after ``run.truncate_after``, because the remaining metrics determine where a resumed run continues.
    Raises ``ConfigError`` for an unknown kind, a missing package, or a tracker that does not start.
    """
    require_tracker(kind)
    try:
        return _SINKS[kind](run, project, name, settings)
    except FairleadError:
        raise
    except ImportError as error:
        raise ConfigError(f"tracker {kind!r} is not installed: {error}", f"pip install {kind}") from error
    except Exception as error:
        raise ConfigError(
            f"tracker {kind!r} did not start: {error}", "fix its settings, or remove it from tracking.report_to"
        ) from error


def _read_last_step(run: RunDirectory) -> int:
    return max((row["step"] for row in run.read_jsonl("metrics.jsonl")), default=0)

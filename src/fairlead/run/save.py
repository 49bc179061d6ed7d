"""Saves the results of a run: its model, its summary, and the model from before over-optimisation."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import yaml
from safetensors import SafetensorError

from fairlead import messages
from fairlead.algorithms.shared.context import RunContext
from fairlead.config.files import read_mapping
from fairlead.diagnostics.verdict import build_verdict
from fairlead.errors import RunError, describe_error
from fairlead.files import move
from fairlead.models.saving.card import write_card
from fairlead.models.saving.save import save_model
from fairlead.tracking import RunDirectory
from fairlead.training.checkpoint import Checkpointer, load_weights
from fairlead.training.loop import Clock
from fairlead.types import Text


def save_final(directory: RunDirectory, stage: RunContext, checkpointer: Checkpointer, step: int | None = None) -> None:
    """Save the final model atomically as `model/`.

    The checkpoint of ``step`` is loaded first. It defaults to the best one with `train.save_best`, and else to none.
    """
    if step is None and stage.recipe.train.save_best:
        step = checkpointer.best_step
    if step is not None:
        load_weights(checkpointer.path(step), stage.models.trainable, stage.ranks)
    with stage.models.gathered_weights():
        if stage.ranks.is_main_process:
            _write_model(directory, stage)


def save_best_run(directory: RunDirectory, stage: RunContext, checkpointer: Checkpointer, step: int) -> None:
    """Save the checkpoint of ``step`` as `best/`. If that fails, the run continues with a warning.

    The folder is a finished run that ends at that step, so every command loads its model with the run's own template,
    quantisation and held-out data.
    """
    with checkpointer.use_weights(step, current_step=stage.step()), stage.models.gathered_weights():
        if not stage.ranks.is_main_process:
            return
        try:
            _write_best_run(directory, stage, step)
        except (OSError, RunError) as error:
            shutil.rmtree(directory.best, ignore_errors=True)
            messages.warn(
                f"warning: the model of step {step} was not saved: {describe_error(error.__cause__ or error)}"
            )


def _write_best_run(directory: RunDirectory, stage: RunContext, step: int) -> None:
    best = RunDirectory(directory.best)
    shutil.rmtree(best.path, ignore_errors=True)
    best.path.mkdir()
    for log in directory.path.glob("*.jsonl"):
        shutil.copy(log, best.path)
    best.truncate_after(step)
    recipe, manifest = read_mapping(directory.recipe)[0], directory.read_json("manifest.json")
    recipe["run"]["name"] = Path(recipe["run"]["name"] or directory.path.name, best.path.name).as_posix()
    recipe["train"]["steps"] = step or None
    best.write_text("recipe.yaml", yaml.safe_dump(recipe, sort_keys=False, allow_unicode=True))
    best.write_json("manifest.json", manifest | {"name": recipe["run"]["name"], "steps": step})
    _write_model(best, stage)
    rows = best.read_jsonl("metrics.jsonl")
    clock = Clock(step, rows[-1]["tokens"], rows[-1]["seconds"])
    summary = build_summary(best, manifest["algorithm"], clock, "finished", "the reward was over-optimised afterwards")
    best.write_json("summary.json", summary | {"verdict": build_verdict(best.path, step)})


def build_summary(
    directory: RunDirectory, algorithm: str, clock: Clock, status: str, stop_reason: str
) -> dict[str, Any]:
    """Return the content of summary.json: the last value of each metric, and why the run ended early if it did."""
    last: dict[str, float] = {}
    for row in directory.read_jsonl("metrics.jsonl"):
        last |= {name: value for name, value in row.items() if name not in ("step", "tokens", "seconds")}
    return {
        "stage": directory.path.name,
        "algorithm": algorithm,
        "status": status,
        **({"ended": stop_reason} if stop_reason else {}),
        "steps": clock.step,
        "tokens": clock.tokens,
        "seconds": round(clock.seconds, 3),
        "metrics": {name: {"mean": value, "low": None, "high": None, "n": 1} for name, value in sorted(last.items())},
    }


def _write_model(directory: RunDirectory, stage: RunContext) -> None:
    temporary = directory.path / ".writing-model"
    shutil.rmtree(temporary, ignore_errors=True)
    try:
        renderer = stage.renderer
        is_plain_text = isinstance(next(iter(stage.records)), Text)  # Plain text is trained without a chat template.
        save_model(
            stage.models,
            temporary,
            template=renderer.template,
            chat_template=None if is_plain_text or stage.models.is_encoder else renderer.chat_template,
            ends=renderer.ends,
        )
        write_card(temporary, directory.path)
        shutil.rmtree(directory.model, ignore_errors=True)
        move(temporary, directory.model)
    except (OSError, SafetensorError) as error:
        shutil.rmtree(temporary, ignore_errors=True)
        raise RunError(
            f"the model could not be saved to {directory.model}: {error}",
            hint="free some disk space and run the same command again: training is finished, only saving is repeated",
        ) from error

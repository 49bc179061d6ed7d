"""Saves the results of a run: its model, its summary, and a better model if the final one is damaged."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml
from safetensors import SafetensorError

from fairlead import messages
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.preferred import has_reasoning
from fairlead.config.files import read_mapping
from fairlead.diagnostics import defects
from fairlead.diagnostics.defects import CheckRecord
from fairlead.diagnostics.runs import read_run
from fairlead.diagnostics.verdict import judge_model
from fairlead.errors import RunError, describe_error
from fairlead.files import move
from fairlead.models.saving.card import write_card
from fairlead.models.saving.save import save_model
from fairlead.tracking import RunDirectory
from fairlead.training.checkpoint import Checkpointer, load_weights
from fairlead.training.loop import Clock
from fairlead.types import Text


@dataclass(frozen=True, slots=True)
class Alternative:
    """A model for `best/`: the checkpoint of a step, with its update from the starting model scaled by ``scale``."""

    step: int
    scale: float = 1.0
    check: CheckRecord | None = None
    metrics: Mapping[str, float] = field(default_factory=dict[str, float])
    heldout: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """``metrics`` and ``heldout`` are the evaluation of a scaled-back update, which the run's logs lack."""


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


def save_alternative(
    directory: RunDirectory, stage: RunContext, checkpointer: Checkpointer, model: Alternative
) -> None:
    """Save ``model`` as `best/`. If that fails, the run continues with a warning.

    The folder is a finished run that ends at the model's step, so every command loads it with the run's own template,
    quantisation and held-out data.
    """
    weights = checkpointer.use_weights(model.step, current_step=stage.step(), scale=model.scale)
    with weights, stage.models.gathered_weights():
        if not stage.ranks.is_main_process:
            return
        try:
            _write_best_run(directory, stage, model)
        except (OSError, RunError) as error:
            shutil.rmtree(directory.best, ignore_errors=True)
            cause = describe_error(error.__cause__ or error)
            messages.warn(f"warning: the model of step {model.step} was not saved: {cause}")


def _write_best_run(directory: RunDirectory, stage: RunContext, model: Alternative) -> None:
    best, step = RunDirectory(directory.best), model.step
    shutil.rmtree(best.path, ignore_errors=True)
    best.path.mkdir()
    for log in directory.path.glob("*.jsonl"):
        shutil.copy(log, best.path)
    best.truncate_after(step)
    rows = best.read_jsonl("metrics.jsonl")
    reason = "the reward was over-optimised afterwards"
    if model.scale < 1:
        reason = f"the responses were damaged, so the update was scaled back to {model.scale:.0%}"
        best.truncate_after(step - 1)  # The evaluation and the samples of this step are those of the whole update.
        best.append("metrics.jsonl", [{**rows[-1], **model.metrics}])
        best.append("heldout.jsonl", [{"step": step, **model.heldout}] if model.heldout else [])
    if model.check is not None:
        best.write_json(defects.FILE_NAME, model.check)
    recipe, manifest = read_mapping(directory.recipe)[0], directory.read_json("manifest.json")
    recipe["run"]["name"] = Path(recipe["run"]["name"] or directory.path.name, best.path.name).as_posix()
    recipe["train"]["steps"] = step or None
    best.write_text("recipe.yaml", yaml.safe_dump(recipe, sort_keys=False, allow_unicode=True))
    best.write_json("manifest.json", manifest | {"name": recipe["run"]["name"], "steps": step})
    _write_model(best, stage)
    clock = Clock(step, rows[-1]["tokens"], rows[-1]["seconds"])
    summary = build_summary(best, manifest["algorithm"], clock, "finished", reason)
    verdict = judge_model(read_run(best.path), step) | ({"scale": model.scale} if model.scale < 1 else {})
    best.write_json("summary.json", summary | {"verdict": verdict})


def build_summary(
    directory: RunDirectory,
    algorithm: str,
    clock: Clock,
    status: str,
    stop_reason: str,
    shares: Mapping[str, float] | None = None,
) -> dict[str, Any]:
    """Return the content of summary.json: the last value of each metric, and why the run ended early if it did."""
    last = dict(shares or {})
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
            reads_reasoning="policy" not in stage.models.roles and has_reasoning(stage),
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

"""Forecasts the disk space that a run's checkpoints and models take at their peak."""

from __future__ import annotations

import math
import shutil

from rich.filesize import decimal

from fairlead.algorithms.shared.context import RunContext
from fairlead.config.schema import parse_interval
from fairlead.errors import describe_error
from fairlead.memory import sizes
from fairlead.messages import WarningText
from fairlead.monitoring.candidates import count_parts
from fairlead.monitoring.response_check import can_check_responses

MIN_REPORTED_BYTES = 10**9


def estimate_peak_bytes(stage: RunContext) -> int:
    """Return an upper bound. A new checkpoint is written before an old one is removed."""
    models = stage.models
    train = stage.recipe.train
    weights = sum(weight.nbytes for weight in models.state().values())
    checkpoint = weights + sizes.total(sizes.measure_roles(models, stage.recipe.optim))["optimizer"]
    unit, interval = parse_interval(train.save_every)
    num_saves = stage.num_steps if unit == "seconds" else math.ceil(stage.num_steps / (interval or math.inf)) + 1
    num_checkpoints = min(train.keep_checkpoints + 1, num_saves)
    if stage.is_evaluated:  # The best one is kept too, and so is the last one before over-optimisation.
        num_checkpoints += 1 if stage.recipe.common.rollout_size is None else 2
    model = weights if models.is_peft else sum(weight.nbytes for weight in models.causal.parameters())
    if can_check_responses(stage) or train.retention:  # These keep candidates, and may save two more models.
        return num_checkpoints * checkpoint + count_parts(stage.recipe) * weights + 3 * model
    return num_checkpoints * checkpoint + model


def describe_disk(stage: RunContext) -> list[str]:
    """Return a line with the peak if it is large, which is a warning if the disk does not have room for it."""
    try:
        peak = estimate_peak_bytes(stage)
    except Exception as error:  # A forecast must not end the run.
        return [f"disk space could not be estimated: {describe_error(error)}"]
    written = sum(path.stat().st_size for path in stage.folder.glob("c*/step-*/*"))  # A resumed run has some already.
    free = shutil.disk_usage(stage.folder).free + written
    if peak > free:
        return [
            WarningText(
                f"warning: checkpoints and models may take up to {decimal(peak)}, but the disk has {decimal(free)} for "
                "them\nhint: set run.directory to another disk, train.keep_checkpoints=1 or model.adapter=lora"
            )
        ]
    return [f"disk: up to {decimal(peak)} at the peak, {decimal(free)} free"] if peak >= MIN_REPORTED_BYTES else []

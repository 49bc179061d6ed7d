"""Forecasts the disk space that a run's checkpoints, models and images take at their peak."""

from __future__ import annotations

import math
import shutil
from itertools import chain

from rich.filesize import decimal

from fairlead.algorithms.shared.context import RunContext
from fairlead.config.schema import parse_interval
from fairlead.errors import describe_error
from fairlead.images.store import get_image_path
from fairlead.run.inputs.images import list_images
from fairlead.run.memory import sizes
from fairlead.run.monitoring.candidates import UPDATE_DTYPE, count_parts, has_compact_checkpoints
from fairlead.run.monitoring.response_check import can_check_responses
from fairlead.utils.files import get_cache_folder
from fairlead.utils.messages import WarningText

MIN_REPORTED_BYTES = 10**9
REDUCED_IMAGE_BYTES = 800_000
"""A generous size for the copy of a photo, at 2.7 bits per pixel."""


def estimate_peak_bytes(stage: RunContext) -> int:
    """Return an upper bound, for a file system with hard links."""
    models = stage.models
    weights = sum(weight.nbytes for weight in models.state().values())
    optimizer = sizes.total(sizes.measure_roles(models, stage.recipe.optim))["optimizer"]
    model = weights if models.is_peft else sum(weight.nbytes for weight in models.causal.parameters())
    return count_run_bytes(stage, weights, optimizer, model)


def count_run_bytes(stage: RunContext, weights: int, optimizer: int, model: int) -> int:
    """Return that bound for the given sizes of the trained weights, the optimizer's state and a saved model."""
    train = stage.recipe.train
    checkpoint = weights + optimizer
    unit, interval = parse_interval(train.save_every)
    num_steps = stage.position.num_steps
    num_saves = num_steps if unit == "seconds" else math.ceil(num_steps / (interval or math.inf)) + 1

    num_pinned = 0
    if stage.is_evaluated:  # The best step is kept too, and so is the last one before over-optimisation.
        num_pinned = 1 if stage.recipe.common.rollout_size is None else 2

    # A run that checks its responses keeps its start and some candidates, and may save a second model.
    has_candidates = can_check_responses(stage) or bool(train.retention or train.interventions)
    num_parts = count_parts(stage.recipe) if has_candidates else 0
    num_models = 2 if has_candidates else 1
    if stage.ranks.is_sharded and not stage.models.is_peft:  # The layers pass through temporary files.
        num_models += 1
    snapshot = model if stage.recipe.vllm_servers else 0

    if not has_compact_checkpoints(stage):
        num_checkpoints = min(train.keep_checkpoints + 1, num_saves) + num_pinned
        return num_checkpoints * checkpoint + num_parts * weights + num_models * model + snapshot

    update = weights * UPDATE_DTYPE.itemsize // next(iter(stage.models.trainable.values())).itemsize
    candidates = weights + (num_parts - 1) * update if has_candidates else 0
    num_checkpoints = max(2, min(train.keep_checkpoints, num_saves + num_pinned))
    while_training = num_checkpoints * checkpoint
    at_the_end = (num_checkpoints - 1) * checkpoint + num_models * model
    return max(while_training, at_the_end) + num_pinned * weights + candidates + snapshot


def estimate_image_bytes(stage: RunContext) -> int:
    """Return what the cache will need for the photos that have not been reduced yet."""
    digests = set(list_images(chain(stage.records, stage.eval_records))) if stage.models.images else ()
    return REDUCED_IMAGE_BYTES * sum(not get_image_path(digest).is_file() for digest in digests)


def _describe_cache(needed: int, free: int) -> list[str]:
    text = f"reduced copies of the photos may take up to {decimal(needed)} in {get_cache_folder('images')}"
    if needed > free:
        hint = "set XDG_CACHE_HOME to a folder on another disk"
        return [WarningText(f"warning: {text}, but its disk has {decimal(free)}\nhint: {hint}")]
    return [f"disk: {text}"] if needed >= MIN_REPORTED_BYTES else []


def describe_disk(stage: RunContext) -> list[str]:
    """Return a line with the peak if it is large, which is a warning if the disk does not have room for it."""
    try:
        peak = estimate_peak_bytes(stage)
    except Exception as error:  # A forecast must not end the run.
        return [f"disk space could not be estimated: {describe_error(error)}"]
    written = sum(path.stat().st_size for path in stage.folder.glob("c*/*step-*/*"))  # A resumed run has some already.
    free = shutil.disk_usage(stage.folder).free + written
    lines: list[str] = []
    if image_bytes := estimate_image_bytes(stage):
        cache = get_cache_folder("")
        lines = _describe_cache(image_bytes, shutil.disk_usage(cache).free)
        if cache.stat().st_dev == stage.folder.stat().st_dev:
            free = max(0, free - image_bytes)
    return [*lines, *_describe_run_folder(peak, free)]


def _describe_run_folder(peak: int, free: int) -> list[str]:
    if peak > free:
        return [
            WarningText(
                f"warning: checkpoints and models may take up to {decimal(peak)}, but the disk has {decimal(free)} for "
                "them\nhint: set run.directory to another disk, train.keep_checkpoints=1, "
                "train.compact_checkpoints=true or model.adapter=lora"
            )
        ]
    return [f"disk: up to {decimal(peak)} at the peak, {decimal(free)} free"] if peak >= MIN_REPORTED_BYTES else []

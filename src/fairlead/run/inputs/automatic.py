"""Collects what the rules in `defaults` need to know about a run, and describes what they chose. Imports no torch."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.algorithms.settings.tuning import get_tuning
from fairlead.config import ModelSection, Recipe
from fairlead.config.automatic import chosen_values, is_pending
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import FairleadError
from fairlead.models.loading.location import locate_base
from fairlead.rollout.rewards.settings import has_learned_reward
from fairlead.run.inputs.data import PythonInputs, load_splits
from fairlead.run.settings.defaults import choose_settings
from fairlead.types import Prompt, Text
from fairlead.utils.messages import RoutineText

if TYPE_CHECKING:
    from fairlead.data.rendering.render import Renderer

SAMPLE_SIZE = 1000
PREVIEW_BYTES = 20_000_000
"""A dry run reads local data files up to this total size."""


def count_rows(recipe: Recipe, renderer: Renderer, records: Sequence[Any]) -> int:
    """Count the training rows that remain after length limits and packing. Large data sets are sampled."""
    sample = list(records[:: math.ceil(len(records) / SAMPLE_SIZE)])
    if isinstance(sample[0], Prompt):
        rows = sum(len(ids) <= renderer.max_prompt_length for ids in renderer.prompt_ids(sample))
    elif isinstance(sample[0], Text):
        lengths = [tree.num_tokens / renderer.max_length for tree in renderer.limited(sample)[0]]
        rows = sum(map(math.ceil, lengths)) if recipe.data.packing == "none" else sum(lengths)
    else:
        rows = len(renderer.limited(sample)[0])
    return max(1, round(rows * len(records) / len(sample)))


def describe_choices(recipe: Recipe) -> list[str]:
    """Return a line with the automatic settings in command-line syntax, if there are any."""
    settings = [
        "train.epochs=1" if key == "train.steps" and value is None else f"{key}={json.dumps(value)}".replace('"', "")
        for key, value in chosen_values(recipe).items()
    ]
    return [RoutineText(f"automatic settings: {' '.join(settings)}")] if settings else []


def preview_settings(resolved: ResolvedRecipe) -> ResolvedRecipe:
    """Choose the automatic settings that need neither a download nor a tokenizer. The others remain `auto`."""
    recipe = resolved.recipe
    paths = [recipe.data.path] if isinstance(recipe.data.path, str) else list(recipe.data.path or ())
    find_record = get_tuning(recipe.settings).record
    record = find_record(recipe.settings) if find_record else None
    if record is None or not paths or not any(is_pending(recipe, key) for key in recipe.auto):
        return resolved
    locations = [Path(path) for path in (*paths, recipe.data.eval_path) if path]
    try:
        files = [file for path in locations for file in (path.rglob("*") if path.is_dir() else [path])]
        if sum(file.stat().st_size for file in files) > PREVIEW_BYTES:
            return resolved
        recipe, records, heldout, _ = load_splits(recipe, record, PythonInputs())
    except (OSError, ValueError):  # The data are on the Hub, or an earlier stage has yet to write them.
        return resolved
    except FairleadError as error:
        return replace(resolved, warnings=(*resolved.warnings, f"the data cannot be read: {error.message}"))
    if record is not Text:  # The number of packed rows depends on the tokenizer.
        width = _read_local_width(recipe.model)
        recipe = choose_settings(
            recipe,
            resolved.section,
            width=width,
            num_rows=len(records),
            num_heldout=len(heldout),
            is_reward_learned=has_learned_reward(recipe, {}),
        )
    origins = {**resolved.origins, **dict.fromkeys(chosen_values(recipe), "automatic")}
    return replace(resolved, recipe=recipe, origins=origins)


def _read_local_width(model: ModelSection) -> int | None:
    """Read the hidden size from a folder, a run, an adapter's base or the Hub's local cache."""
    from fairlead.models.loading.weights_hash import find_weights_folder

    if model.scratch is not None:
        return model.scratch.hidden_size
    with suppress(OSError, ValueError, FairleadError):
        folder = find_weights_folder(model.path) if model.path else None
        if folder is not None and (folder / "model").is_dir():
            folder = folder / "model"
        if folder is not None and (folder / "adapter_config.json").is_file():
            folder = find_weights_folder(locate_base(folder) or "")
        if folder is not None:
            config = json.loads((folder / "config.json").read_bytes())
            config = config.get("text_config", config)
            return config.get("hidden_size") or config.get("n_embd") or config.get("d_model")
    return None

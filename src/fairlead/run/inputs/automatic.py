"""Collects what the rules in `defaults` need to know about a run, and describes what they chose. Imports no torch."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from fairlead.config import Recipe
from fairlead.config.automatic import chosen_values
from fairlead.types import Prompt, Text
from fairlead.utils.messages import RoutineText

if TYPE_CHECKING:
    from fairlead.data.rendering.render import Renderer

SAMPLE_SIZE = 1000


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

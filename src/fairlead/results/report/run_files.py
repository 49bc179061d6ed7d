"""Reads single files of a run for a page. One that is missing or damaged counts as empty."""

from __future__ import annotations

import json
from functools import lru_cache
from pathlib import Path
from typing import Any

from fairlead.config.files import parse_yaml
from fairlead.errors import ConfigError
from fairlead.results.diagnostics import damage
from fairlead.results.diagnostics.runs import Row, as_list, as_mapping, as_text
from fairlead.results.tracking.upgrade import rename_settings


def read_json(path: Path) -> Row:
    try:
        value = json.loads(path.read_bytes())
    except (OSError, ValueError):
        return {}
    return value if isinstance(value, dict) else {}


def read_recipe(run: Path) -> Row:
    """Return the run's recipe. The result is cached, so do not modify it."""
    try:
        return _parse_recipe((run / "recipe.yaml").read_text("utf-8"))
    except (OSError, ValueError, ConfigError):
        return {}


@lru_cache(maxsize=1024)
def _parse_recipe(text: str) -> Row:
    recipe: Any = parse_yaml(text, place="recipe.yaml")
    return rename_settings(recipe) if isinstance(recipe, dict) else {}


def read_checked_responses(run: Path) -> tuple[dict[str, Row], dict[str, Row]]:
    """Return the greedy responses of a run's starting model and of the one in its `model/`, by prompt.

    Those of the previews may be from other weights: a later step, or one stage of a pipeline.
    """
    record = read_json(run / damage.FILE_NAME)

    def read_side(side: str) -> dict[str, Row]:
        sets = as_mapping(record.get(side))
        rows = [as_mapping(row) for name in (damage.GREEDY, damage.EVERYDAY) for row in as_list(sets.get(name))]
        return {as_text(row.get("prompt")): {**row, "response": row.get("text")} for row in rows}

    return read_side("start"), read_side("model")

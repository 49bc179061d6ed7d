"""Decides whether a person can vote on a finished run, and which command starts that."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fairlead.results.diagnostics.outcome import Result, Verdict
from fairlead.results.diagnostics.runs import as_mapping
from fairlead.results.tracking.run_directory import IN_MEMORY
from fairlead.utils import system


def find_obstacle(recipe: Mapping[str, Any], manifest: Mapping[str, Any]) -> str | None:
    """Return why a command cannot let the run's model and its starting model respond, or None if it can."""
    if recipe.get("algorithm") == "reward":
        return "a reward model does not write responses"
    if not as_mapping(recipe.get("model")).get("path"):
        return "it started from random weights or from a model in memory, so there is no starting model to load"

    inputs = as_mapping(manifest.get("inputs"))
    for name in ("tools", "environment_factory", "agent"):
        if as_mapping(inputs.get(name)).get("path") == IN_MEMORY:
            return f"it was given a Python object for {name}, which a command cannot load"
    return None


def offers_votes(recipe: Mapping[str, Any], manifest: Mapping[str, Any], summary: Mapping[str, Any]) -> bool:
    """Return whether a run can be voted on without further prompts, and its votes have not decided yet."""
    verdict = Verdict.from_summary(summary)
    has_heldout_prompts = verdict.result is not None and recipe.get("algorithm") != "pretrain"
    is_decided = verdict.votes is not None and verdict.votes.result is not Result.UNCHANGED
    is_open = has_heldout_prompts and not is_decided and not summary.get("untrained")
    return is_open and find_obstacle(recipe, manifest) is None


def format_vote_command(run: Path) -> str:
    return f"fairlead compare {system.quote(str(run))} --vote"

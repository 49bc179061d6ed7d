"""Resolves a stage of a pipeline into its full settings and the function that runs it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from fairlead.apps.pipeline.decisions import skip_worse_start
from fairlead.apps.pipeline.spec import PipelineStage, require_inputs
from fairlead.apps.pipeline.steps import STAGE_RESOLVERS
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import FairleadError


@dataclass(frozen=True, slots=True)
class Task:
    stage: PipelineStage
    settings: dict[str, Any]
    """The fully resolved settings."""
    call: Callable[[], Any]
    resolved: ResolvedRecipe | None = None


def resolve_task(stage: PipelineStage) -> Task:
    """Raises ConfigError for invalid or missing settings, and DataError for missing files."""
    with prefix_errors(stage):
        stage = skip_worse_start(stage)
        settings, call, *resolved = STAGE_RESOLVERS[stage.verb](stage)
        require_inputs(settings, stage.home)
        return Task(stage, settings, call, *resolved)


@contextmanager
def prefix_errors(stage: PipelineStage) -> Iterator[None]:
    """Prefix the message of any FairleadError with the name of the stage."""
    try:
        yield
    except FairleadError as error:
        error.message = f"stage {stage.name}: {error.message}"
        raise

"""Hands a model's responses to the built-in prompts from the check of its own run to the check of a later one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from fairlead import __version__
from fairlead.algorithms.shared.context import RunContext
from fairlead.errors import RunError
from fairlead.results.diagnostics.damage import FILE_NAME
from fairlead.results.diagnostics.defects import ParsedResponse
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_run_folder
from fairlead.rollout.sampling.requests import Job


@dataclass(frozen=True, slots=True)
class KnownBatch:
    limit: int
    responses: list[ParsedResponse]

    def answers(self, job: Job, stage: RunContext) -> bool:
        """Return whether these are the responses that the job would give, or longer versions of them."""
        prompt_ids = stage.renderer.prompt_ids(job.prompts)
        has_same_prompts = [tuple(each.prompt_tokens) for each in self.responses] == list(map(tuple, prompt_ids))
        return has_same_prompts and max(map(len, prompt_ids)) + self.limit <= stage.renderer.max_length


def store_known(stage: RunContext, batches: Sequence[KnownBatch]) -> dict[str, Any]:
    """Return the field `builtin` of response_check.json."""
    return {"setup": _describe_setup(stage), "batches": list(map(asdict, batches))}


def read_known(stage: RunContext, model: str | Path | None) -> list[KnownBatch]:
    """Return what the run that saved ``model`` has sampled from it, unless this run loads it differently."""

    def read() -> dict[str, Any]:
        try:
            return RunDirectory(get_run_folder(Path(model))).read_json(FILE_NAME).get("builtin", {}) if model else {}
        except RunError:
            return {}

    stored = stage.ranks.broadcast(read)
    if stored.get("setup") != _describe_setup(stage):
        return []
    return [
        KnownBatch(batch["limit"], [ParsedResponse(**fields) for fields in batch["responses"]])
        for batch in stored["batches"]
    ]


def _describe_setup(stage: RunContext) -> dict[str, Any]:
    """Any other difference between two responses would be taken for an effect of training."""
    models = stage.models
    return {
        "version": __version__,
        "precision": str((models.causal.dtype, models.multiplies_in, models.quantize)),
        "vocabulary": len(stage.renderer.tokenizer),
        "ends": sorted(stage.renderer.ends),
    }

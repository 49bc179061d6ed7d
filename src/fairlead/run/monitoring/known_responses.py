"""Hands responses from the check of one run to that of a later one, so that each model answers a prompt once."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

from fairlead import __version__
from fairlead.algorithms.shared.context import RunContext
from fairlead.errors import RunError
from fairlead.models.loading.fingerprint import fingerprint_folder
from fairlead.results.diagnostics.damage import FILE_NAME
from fairlead.results.diagnostics.defects import ParsedResponse
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_run_folder
from fairlead.rollout.sampling.requests import Job


@dataclass(frozen=True, slots=True)
class KnownBatch:
    name: str
    """The set that the prompts belong to."""
    limit: int
    responses: list[ParsedResponse]

    def answers(self, job: Job, stage: RunContext) -> bool:
        """Return whether these are the responses that the job would give, or longer versions of them."""
        prompt_ids = stage.renderer.prompt_ids(job.prompts)
        has_same_prompts = [tuple(each.prompt_tokens) for each in self.responses] == list(map(tuple, prompt_ids))
        return has_same_prompts and max(map(len, prompt_ids)) + self.limit <= stage.renderer.max_length


Side = Literal["start", "model"]


def store_known(stage: RunContext, batches: Mapping[Side, Sequence[KnownBatch]]) -> dict[str, Any]:
    """Return the field `known` of response_check.json."""
    return {"setup": _describe_setup(stage), **{side: list(map(asdict, each)) for side, each in batches.items()}}


def read_known(stage: RunContext, model: str | Path | None, side: Side = "model") -> list[KnownBatch]:
    """Return what the run that saved ``model`` has sampled from it or from its start, unless the setup differs."""

    def read() -> dict[str, Any]:
        if not model:
            return {}
        run = RunDirectory(get_run_folder(Path(model)))
        try:
            known = run.read_json(FILE_NAME).get("known", {})
            saved_as = run.read_json("summary.json").get("model_fingerprint")
        except RunError:
            return {}
        return known if known and saved_as == fingerprint_folder(run.model) else {}  # The user may have edited it.

    stored = stage.ranks.broadcast(read)
    if stored.get("setup") != _describe_setup(stage):
        return []
    return [
        KnownBatch(batch["name"], batch["limit"], [ParsedResponse(**fields) for fields in batch["responses"]])
        for batch in stored[side]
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

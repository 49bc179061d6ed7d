"""Connects a run to its vLLM servers."""

from __future__ import annotations

from fairlead.algorithms.shared.context import RunContext
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.vllm.client import CONCURRENCY
from fairlead.rollout.vllm.servers import ServerSampler


def open_servers(stage: RunContext) -> ServerSampler | None:
    """Return the run's servers, if it has any. There is one client, because they hold one set of weights at a time."""
    return stage.once(_connect) if stage.recipe.vllm_servers else None


def _connect(stage: RunContext) -> ServerSampler:
    recipe = stage.recipe
    return ServerSampler(
        stage.models,
        stage.renderer,
        recipe.vllm_servers,
        RunDirectory(stage.folder).snapshots,
        timeout=recipe.common.vllm_server_timeout,
        rows=recipe.common.generation_batch_size or CONCURRENCY,
        ranks=stage.ranks,
    )

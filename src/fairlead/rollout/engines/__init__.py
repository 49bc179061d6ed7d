"""Selects a sampling engine by name. Each engine is imported only when it is used."""

from __future__ import annotations

from typing import Literal

from fairlead.data.rendering.render import Renderer
from fairlead.models.roles import Models
from fairlead.types import Sampler, ShowProgress, no_progress

Engine = Literal["native", "generate", "vllm"]


def open_sampler(
    engine: Engine,
    models: Models,
    renderer: Renderer,
    *,
    rows: int = 64,
    progress: ShowProgress = no_progress,
    vllm_memory_share: float | None = None,
) -> Sampler:
    """Return a sampler of the policy that decodes up to ``rows`` responses together.

    Only the native engine reports progress. Raises ConfigError if vLLM is requested but is not installed or does not
    support the models.
    """
    if engine == "native":
        from fairlead.rollout.engines.native import NativeSampler

        return NativeSampler(models, renderer, rows=rows, progress=progress)
    if engine == "generate":
        from fairlead.rollout.engines.hf_generate import GenerateSampler

        return GenerateSampler(models, renderer, rows=rows)
    from fairlead.rollout.vllm.local import VllmSampler

    return VllmSampler(models, renderer, rows=rows, memory_share=vllm_memory_share)

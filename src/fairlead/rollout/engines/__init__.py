"""Selects a sampling engine by name. Each engine is imported only when it is used."""

from __future__ import annotations

import importlib.util
from typing import Literal, get_args

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError
from fairlead.models.roles import Models
from fairlead.types import Sampler, ShowProgress, no_progress

Engine = Literal["native", "generate", "vllm"]


def require_engine(engine: str) -> None:
    """Raise ConfigError unless this is the name of an engine that is installed."""
    if engine not in get_args(Engine):
        raise ConfigError(f"unknown engine {engine!r}", hint=f"use one of {', '.join(get_args(Engine))}")
    if engine == "vllm" and importlib.util.find_spec("vllm") is None:
        raise ConfigError("engine=vllm: vLLM is not installed", hint="pip install vllm, or set engine=native")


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
    require_engine(engine)
    if engine == "native":
        from fairlead.rollout.engines.native import NativeSampler

        return NativeSampler(models, renderer, rows=rows, progress=progress)
    if engine == "generate":
        from fairlead.rollout.engines.hf_generate import GenerateSampler

        return GenerateSampler(models, renderer, rows=rows)
    from fairlead.rollout.vllm.local import VllmSampler

    return VllmSampler(models, renderer, rows=rows, memory_share=vllm_memory_share)

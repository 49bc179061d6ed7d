"""Released functions and classes that Fairlead itself no longer uses."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, fields
from typing import Any

from fairlead._compat.recipes import resolve_as_releases
from fairlead.config.resolve import ResolvedRecipe


@dataclass(frozen=True, slots=True)
class Numerics:
    """The optimisations that version 0.1 could switch off to reproduce older results. They are now always on."""

    logit_rows: int = 1
    shared_prefixes: bool = False
    onednn: bool = False
    fast_rollouts: bool = False
    fused_lora: bool = False

    @classmethod
    def recorded(cls, hardware: Mapping[str, Any]) -> Numerics:
        return cls(**{field.name: hardware[field.name] for field in fields(cls) if field.name in hardware})


def current() -> Numerics:
    from fairlead.ops import logprobs, onednn

    return Numerics(logprobs.MIN_CHUNK_ROWS, True, onednn.is_faster(), True, True)


def using(numerics: Numerics) -> AbstractContextManager[None]:
    return nullcontext()


def resolve_for_all_releases(resolved: ResolvedRecipe) -> list[dict[str, Any]]:
    readings = resolve_as_releases(resolved)
    return [readings[release] for release in ("current", "64bf5cb", "22ddf60")]


def as_released(resolved: ResolvedRecipe) -> dict[str, Any]:
    return resolve_as_releases(resolved)["22ddf60"]

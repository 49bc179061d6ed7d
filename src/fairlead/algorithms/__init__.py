"""The registry of algorithms.

Each algorithm has one module here, and one in ``settings`` for its section of a recipe. `REGISTRY` is the only place
that lists them. A custom algorithm is named as ``module:ATTRIBUTE`` and needs no entry.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from fairlead.config.files import suggest
from fairlead.errors import ConfigError
from fairlead.utils.imports import import_object

if TYPE_CHECKING:
    from pydantic import BaseModel

    from fairlead.types import Algorithm

REGISTRY = {
    "bco": "fairlead.algorithms.bco:ALGORITHM",
    "cpo": "fairlead.algorithms.cpo:ALGORITHM",
    "distill": "fairlead.algorithms.distill:ALGORITHM",
    "dpo": "fairlead.algorithms.dpo:ALGORITHM",
    "grpo": "fairlead.algorithms.grpo:ALGORITHM",
    "kto": "fairlead.algorithms.kto:ALGORITHM",
    "online_dpo": "fairlead.algorithms.online_dpo:ALGORITHM",
    "orpo": "fairlead.algorithms.orpo:ALGORITHM",
    "ppo": "fairlead.algorithms.ppo:ALGORITHM",
    "pretrain": "fairlead.algorithms.pretrain:ALGORITHM",
    "raft": "fairlead.algorithms.raft:ALGORITHM",
    "reinforce": "fairlead.algorithms.reinforce:ALGORITHM",
    "reward": "fairlead.algorithms.reward:ALGORITHM",
    "rft": "fairlead.algorithms.rft:ALGORITHM",
    "rloo": "fairlead.algorithms.rloo:ALGORITHM",
    "sft": "fairlead.algorithms.sft:ALGORITHM",
    "simpo": "fairlead.algorithms.simpo:ALGORITHM",
}


def find(name: str) -> Algorithm[Any]:
    """Return the algorithm for a registry name or ``module:ATTRIBUTE``. Raise ConfigError if there is none."""
    from fairlead.types import Algorithm

    target = REGISTRY.get(name, name)
    if ":" not in target:
        raise ConfigError(
            f"unknown algorithm {name!r}; {suggest(name, REGISTRY)}",
            hint="use module:ATTRIBUTE for your own algorithm",
        )
    try:
        algorithm = import_object(target)
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"algorithm={name!r} cannot be imported: {error}") from error
    if not isinstance(algorithm, Algorithm):
        raise ConfigError(f"{target} is a {type(algorithm).__name__}, not a fairlead.types.Algorithm")
    return algorithm  # pyright: ignore[reportUnknownVariableType]


def get_settings_class(name: str) -> tuple[str, type[BaseModel]]:
    """Return the name and class of an algorithm's recipe section. For built-in ones, this does not import torch."""
    if REGISTRY.get(name, "").startswith("fairlead.algorithms."):
        return name, importlib.import_module(f"fairlead.algorithms.settings.{name}").Settings
    algorithm = find(name)
    return algorithm.name, algorithm.settings

"""A typed view of the settings that the code outside an algorithm needs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Literal

Defect = Literal[
    "repetitive",
    "off_topic",
    "stock",
    "stock_sentence",
    "unfinished",
    "empty",
    "unreasoned",
    "declining",
    "curt",
    "wrong",
    "forgotten",
]
"""What can be wrong with a response. `fairlead.results.diagnostics.defects` describes each."""


@dataclass(frozen=True, slots=True)
class CommonSettings:
    """The settings that mean the same in every algorithm that has them. The defaults apply to all others.

    They are matched by name, so the settings of a custom algorithm need no particular base class.
    """

    reward: Any = None
    eval_rewards: Mapping[str, Any] = field(default_factory=dict[str, Any])
    teacher: str | None = None
    environment_factory: Any = None
    agent: Any = None
    engine: str = "native"
    local_engine: str = "native"
    vllm_memory_share: float | None = None
    vllm_servers: Sequence[str] = ()
    vllm_server_timeout: float = 600.0
    sample_ahead: int = 0
    rollout_size: int | Literal["all"] | None = None
    num_samples: int | None = None
    max_new_tokens: int | None = None
    generation_batch_size: int | None = None
    epochs: int | None = None
    temperature: float = 1.0
    eval_prompts: Sequence[str] = ()
    ratio_threshold: float | None = None
    target_kl: float | None = None
    pace: str = "even"
    length: str = "sum"

    @classmethod
    def read(cls, settings: object) -> CommonSettings:
        return cls(**{each.name: getattr(settings, each.name) for each in fields(cls) if hasattr(settings, each.name)})

"""Settings for sampling and selecting responses."""

from __future__ import annotations

from typing import Literal, Self

from pydantic import Field, model_validator

from fairlead.config import Section
from fairlead.rollout.filters import FilterSettings
from fairlead.types import Sampling

MAX_AUTOMATIC_LIMIT = 8192
"""A run never raises `max_new_tokens` beyond this by itself."""
TOOL_TIMEOUT = 30.0
AGENT_TIMEOUT = 600.0
AGENT_CONCURRENCY = 128
AGENT_HOST = "127.0.0.1"
GPU_SHARE = 0.4
MIN_CACHE_SHARE = 0.12
MAX_GPU_SHARE = 0.9
"""The shares of a GPU's memory that vLLM gets by default, in addition to its weights, and at most."""


def choose_vllm_share(given: float | None, weight_bytes: int, device_bytes: int) -> float:
    return given or min(max(GPU_SHARE, weight_bytes / device_bytes + MIN_CACHE_SHARE), MAX_GPU_SHARE)


class GenerationSettings(Section):
    generation_batch_size: int = Field(default=64, ge=1)
    """Number of responses that are decoded together.

    It also sets how often a round's samples are saved. In training, `auto` chooses it from the free memory.
    """
    num_samples: int = Field(default=1, ge=1)
    """Responses per prompt."""
    engine: Literal["native", "generate", "vllm"] = "native"
    """The sampling engine: Fairlead's own (`native`), transformers' slower `generate`, or `vllm`."""
    vllm_memory_share: float | None = Field(default=None, gt=0, lt=1)
    """The share of the GPU's memory that vLLM uses while it samples. The default is 0.4, or more if the weights need
    it.
    """
    max_new_tokens: int = Field(default=64, ge=1)
    """Maximum number of tokens in a response."""
    min_response_limit: int | None = Field(default=None, ge=1)
    """Sample each response's length limit uniformly between this value and max_new_tokens (TRL's LengthSampler)."""
    min_new_tokens: int = Field(default=0, ge=0)
    """Minimum number of tokens before EOS.

    Log-probabilities and KL are computed without the banned tokens.
    """
    temperature: float = Field(default=1.0, gt=0)
    """Sampling temperature."""
    top_k: int = Field(default=0, ge=0)
    """Sample from the k most likely tokens; 0 disables this. Log-probabilities and KL are computed over the kept
    tokens.
    """
    top_p: float = Field(default=1.0, gt=0, le=1)
    """Sample from the most likely tokens whose probabilities add up to this value; 1 disables this."""
    stop: tuple[str, ...] = ()
    """Strings at which a response ends."""

    @model_validator(mode="after")
    def _check_sampling(self) -> Self:
        limit = self.max_new_tokens if self.min_response_limit is None else self.min_response_limit
        if limit > self.max_new_tokens:
            raise ValueError(f"min_response_limit={limit} must not exceed max_new_tokens={self.max_new_tokens}")
        if self.min_new_tokens > limit:
            raise ValueError(f"min_new_tokens={self.min_new_tokens} must not exceed the shortest length limit, {limit}")
        for name in ("temperature", "eval_temperature"):
            if self.engine == "vllm" and (getattr(self, name, None) or 0.0) > 2.0:
                raise ValueError(f"{name}={getattr(self, name)}: vLLM allows at most 2; lower it, or set engine=native")
        if self.engine == "vllm" and self.top_p < 1.0 and not self.top_k:
            raise ValueError(
                f"top_p={self.top_p} with top_k=0: vLLM reports the candidate tokens only when top_k is set; set "
                "top_k too (for example, 1000), or set engine=native"
            )
        return self

    @property
    def local_engine(self) -> Literal["native", "generate", "vllm"]:
        """The engine in the trainer's own process."""
        return self.engine

    @property
    def sampling(self) -> Sampling:
        return Sampling(
            self.max_new_tokens,
            self.temperature,
            self.top_k,
            self.top_p,
            self.min_new_tokens,
            self.min_response_limit,
            self.stop,
        )


class EpisodeSettings(Section):
    tools: tuple[str, ...] = ()
    """Functions that the policy may call, each as `module:function`. They need type hints and a docstring."""
    environment_factory: str | dict[str, str] | None = None
    """A class or function, as `module:name`, that creates an environment for each episode (docs/guides/tools.md).

    Its public methods are tools. With a mapping, each row names its environment in the column `environment`.
    """
    max_turns: int | None = Field(default=None, ge=1)
    """The maximum number of turns in an episode. max_new_tokens also limits the whole episode, including tool results.
    """
    tool_timeout: float | None = Field(default=TOOL_TIMEOUT, gt=0)
    """The seconds after which a tool call or an environment's reply ends its episode."""
    agent: str | None = None
    """A function, as `module:function`, that plays each episode through an OpenAI-compatible endpoint
    (docs/guides/agents.md).

    It receives `(row, base_url, api_key)`, and may return the episode's score.
    """
    agent_timeout: float | None = Field(default=AGENT_TIMEOUT, gt=0)
    """The seconds that the agent may spend on an episode, not counting its waits for the policy."""
    agent_concurrency: int = Field(default=AGENT_CONCURRENCY, ge=1)
    """The most episodes of a round that the agent plays at a time in each process."""
    agent_host: str = AGENT_HOST
    """The address on which the agent's endpoint listens. 0.0.0.0 lets containers and other machines reach it."""


class SelectSettings(FilterSettings):
    collect: Literal["local", "top"] = "local"
    """Keep the best responses to each prompt (local), or the best responses of the whole round (top)."""
    keep: int | None = Field(default=None, ge=1)
    """With collect=local, the number of responses to keep per prompt. The default is 1."""
    share: float | None = Field(default=None, gt=0, le=1)
    """With collect=top, the fraction of all responses to keep. The default is as many responses as there are
    prompts.
    """

    @model_validator(mode="after")
    def _check_selection(self) -> SelectSettings:
        if self.collect == "local" and self.share is not None:
            raise ValueError("share requires collect=top; with collect=local, set keep (responses per prompt)")
        if self.collect == "top" and self.keep is not None:
            raise ValueError("keep requires collect=local; with collect=top, set share (a fraction of the round)")
        return self

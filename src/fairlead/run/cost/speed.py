"""Times a few passes and decoding steps of a run's model. Like a preview, they leave the run as it is."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

import torch

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.sampling import get_probe_key
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Rollout, Sampling
from fairlead.utils import devices

MAX_CPU_WEIGHT_TOKENS = 2e10
"""On a CPU, the timed pass has at most this product of weights and tokens, which takes about a second."""
MIN_TOKENS = 32
NUM_ROWS = 8
"""The number of responses that are sampled at a time."""
NUM_TIMED_STEPS = 8
MAX_SAMPLING_SECONDS = 5.0
"""Responses are sampled for about this long, to see how long they become."""


@dataclass(frozen=True, slots=True)
class Speed:
    """The seconds that one device takes."""

    body: float
    """For one token's forward pass through the decoder layers."""
    head: float
    """For one token's log-probability."""
    step: float
    """For a decoding step, in addition to the time of its tokens."""
    key: float = 0.0
    """For reading the cached keys and values of one earlier token while decoding."""
    update: float = 0.0
    """For an optimizer step, in addition to the time of its tokens."""

    def time_pass(self, prompt_tokens: float, response_tokens: float) -> float:
        return prompt_tokens * self.body + response_tokens * (self.body + self.head)


def measure_passes(stage: RunContext, row_tokens: int, step_tokens: int) -> Speed:
    """Time a forward pass over rows of this length. Its `step` is only an upper bound, the time of the whole pass."""
    models = stage.models
    num_weights = models.parameter_counts()["total"]
    num_tokens = min(stage.budget.tokens, step_tokens)
    if not devices.is_accelerator(models.device):
        num_tokens = min(num_tokens, max(MIN_TOKENS, int(MAX_CPU_WEIGHT_TOKENS / num_weights)))
    length = max(2, min(row_tokens, num_tokens, stage.renderer.max_length))
    trees = [Tree([stage.pad_id], [[stage.pad_id] * (length - 1)])] * max(1, num_tokens // length)
    batch = token_batch(trees, packed=stage.packed, pad_id=stage.pad_id, share_prefixes=False).to(models.device)
    field = "scores" if models.is_encoder else "logprobs"

    durations: list[float] = []
    models.eval()
    try:
        with torch.no_grad(), models.use(models.main):
            for _ in range(2):  # The first pass also compiles kernels.
                started = time.monotonic()
                getattr(models(batch, frozenset({field})), field).cpu()
                durations.append(time.monotonic() - started)
    finally:
        models.train()

    token_seconds = min(durations) / (len(trees) * length)
    head_share = _compute_head_share(stage, num_weights)
    return Speed(token_seconds * (1 - head_share), token_seconds * head_share, min(durations))


def _compute_head_share(stage: RunContext, num_weights: int) -> float:
    """Return the share of the multiplications of a token that belong to the language-model head."""
    if stage.models.is_encoder:
        return 0.0
    network: Any = stage.models.causal
    embeddings = network.get_input_embeddings().weight
    is_tied = embeddings is getattr(network.get_output_embeddings(), "weight", None)
    multiplied_weights = num_weights if is_tied else num_weights - embeddings.numel()
    return min(1.0, embeddings.numel() / multiplied_weights)


def measure_decoding(stage: RunContext, speed: Speed) -> Speed:
    """Return the speed with the time of a decoding step, which is the difference between a long and a short call."""
    durations: list[float] = []
    for length in (2, 2, 2 + NUM_TIMED_STEPS):  # The first call also prepares the decoder.
        started = time.monotonic()
        _sample(stage, [Prompt("?")] * NUM_ROWS, Sampling(length, min_new_tokens=length))
        durations.append(time.monotonic() - started)

    step_seconds = (durations[2] - min(durations[:2])) / NUM_TIMED_STEPS
    # Preparing the decoder can vary by more than these steps take, and no step is faster than its tokens.
    return replace(speed, step=max(step_seconds - speed.time_pass(0, NUM_ROWS), speed.time_pass(0, 1)))


def count_affordable_steps(speed: Speed) -> int:
    return max(NUM_TIMED_STEPS, int(MAX_SAMPLING_SECONDS / (speed.step + speed.time_pass(0, NUM_ROWS))))


def measure_response_length(stage: RunContext, prompts: Sequence[Prompt], limit: int, num_steps: int) -> float:
    """Return the mean length of responses with this ``limit``, from at most ``num_steps`` tokens of each."""
    num_steps = min(num_steps, limit)
    # A response that is still going on ends somewhere before the limit, so this is wrong by the smallest factor.
    unfinished_length = math.sqrt(num_steps * limit)
    rollouts = _sample(stage, prompts[:NUM_ROWS], Sampling(num_steps))
    return fmean(len(each.response_ids) if each.finished else unfinished_length for each in rollouts)


def _sample(stage: RunContext, prompts: Sequence[Prompt], sampling: Sampling) -> list[Rollout]:
    """A reward model that has not been trained yet samples like the model from which it starts."""
    sampler = NativeSampler(stage.models, stage.renderer, role=stage.models.main, rows=NUM_ROWS)
    return sampler.generate(prompts, sampling=sampling, key=get_probe_key(stage))

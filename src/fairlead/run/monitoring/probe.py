"""Measures the KL from the starting policy without a reference model.

The probe consists of responses of the starting model, which are never trained on. Their initial log-probabilities are
stored, and are compared with the present ones every few steps. A round's own responses cannot replace them, because a
step moves the responses that it trains on several times as far as others.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, chain
from statistics import median_high
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import Baseline, open_baseline
from fairlead.algorithms.shared.measurement.logprobs import compute_logprobs, measure_noise, sum_kl
from fairlead.algorithms.shared.measurement.sampling import RunSampler, get_probe_key, has_exact_sampler
from fairlead.algorithms.shared.preferred import has_reasoning
from fairlead.data.rendering.render import Tree
from fairlead.rollout.rows import select_round_prompts
from fairlead.rollout.sampling.requests import Job
from fairlead.training.kl_controller import Movement
from fairlead.types import Rollout, Sampling

PROBE_SIZE = 16
PROBE_TOKENS = 1536
MIN_PROBE_SIZE = 8
"""The noise of a measurement depends on its number of tokens, so an online run keeps fewer long responses."""
OFFLINE_PROBE_LENGTH = 128
"""Offline steps are cheap compared with a measurement, so the responses are shortened."""
NUM_LENGTH_RECORDS = 256

ProbeText = list[Any]
"""The token ids of a prompt and of its response, followed by any tool results. Checkpoints store this form."""


@dataclass(slots=True)
class Probe:
    texts: list[ProbeText]
    initial_logprobs: list[float]
    latest_logprobs: list[float]
    num_responses: float | None = None
    """If some responses were left out: the number of responses of average length to which the others amount."""
    noise: float = 0.0
    """The KL over all tokens that rounding alone causes. It is subtracted from each measurement."""

    @property
    def mean_length(self) -> float:
        """The number of tokens per response."""
        return len(self.initial_logprobs) / (self.num_responses or len(self.texts))

    def compare_size(self, num_prompts: float, responses_per_prompt: int) -> float:
        """Return how many times as many tokens these would have, if they were as long as the probe's."""
        prompt_tokens = sum(len(prompt) for prompt, *_ in self.texts)
        response_tokens = len(self.initial_logprobs)
        other_tokens = num_prompts / len(self.texts) * (prompt_tokens + responses_per_prompt * response_tokens)
        return other_tokens / (prompt_tokens + response_tokens)

    def measure(self, stage: RunContext) -> Movement:
        """Return how far the policy has moved. All ranks must call this together."""
        previous = self.latest_logprobs
        self.latest_logprobs = _compute_logprobs(stage, self.texts)

        kl_from_start = max(sum_kl(self.initial_logprobs, self.latest_logprobs) - self.noise, 0.0)
        kl_from_previous = max(sum_kl(previous, self.latest_logprobs) - self.noise, 0.0)
        num_responses = self.num_responses or len(self.texts)
        num_tokens = len(previous)
        return Movement(kl=kl_from_start / num_responses, round_kl=kl_from_previous / num_tokens)


def sample_offline_probe(stage: RunContext) -> Probe:
    """Return a few responses, cut off at the median length of the data's own."""
    baseline = _find_baseline(stage)
    rollouts = baseline.rollouts
    texts = _gather_texts(stage, rollouts)

    # Data without reasoning train only the replies, which the first tokens of a reasoning model would never reach.
    replies = [each for each in baseline.parse(rollouts) if each.tokens]
    if any(each.reasoning_length for each in replies) and not has_reasoning(stage):
        texts = [[[*each.prompt_tokens, *baseline.empty_reasoning], list(each.tokens)] for each in replies]
        rollouts = None
    texts = texts[:PROBE_SIZE]

    num_records = min(len(stage.records), NUM_LENGTH_RECORDS)
    records = select_round_prompts(stage.records, num_records, 0, stage.recipe.seed + 1)
    lengths = [max(map(len, tree.responses)) for tree in stage.renderer.limited(records)[0]]
    length = min(median_high(lengths or [OFFLINE_PROBE_LENGTH]), OFFLINE_PROBE_LENGTH)

    return _build_probe(stage, rollouts, [[prompt, response[:length]] for prompt, response in texts])


def sample_online_probe(stage: RunContext, sampling: Sampling) -> Probe:
    """Return whole responses with up to `PROBE_TOKENS` tokens in all. ``sampling`` is that of the run's rounds."""
    rollouts = _sample_unrestricted(stage, sampling)
    texts = _gather_texts(stage, rollouts)

    cumulative_tokens = list(accumulate(len(response) for _, response, *_ in texts))
    size = min(max(MIN_PROBE_SIZE, bisect_right(cumulative_tokens, PROBE_TOKENS)), PROBE_SIZE)
    if size >= len(texts):
        return _build_probe(stage, rollouts, texts)

    num_responses = len(texts) * cumulative_tokens[size - 1] / cumulative_tokens[-1]
    return _build_probe(stage, rollouts, texts[:size], num_responses)


def _find_baseline(stage: RunContext) -> Baseline:
    # A fork that begins to steer has no starting weights at hand, so it measures from its present ones.
    return Baseline(stage) if stage.step() else open_baseline(stage)


def _sample_unrestricted(stage: RunContext, sampling: Sampling) -> list[Rollout]:
    """Return the baseline's responses, unless the run restricts its sampling, which would bias the estimate."""
    baseline = _find_baseline(stage)
    baseline_sampling = replace(sampling, shortest_limit=None)
    unrestricted = replace(sampling, top_k=0, top_p=1.0, min_new_tokens=0)
    if unrestricted == baseline_sampling:
        return baseline.rollouts
    return RunSampler(stage).sample(Job(baseline.prompts, unrestricted, get_probe_key(stage)))


def _gather_texts(stage: RunContext, rollouts: Sequence[Rollout]) -> list[ProbeText]:
    own_texts = [[list(each.prompt_ids), list(each.response_ids), *each.inserts] for each in rollouts]
    return list(chain.from_iterable(stage.ranks.gather(own_texts)))


def _build_probe(
    stage: RunContext, rollouts: Sequence[Rollout] | None, texts: list[ProbeText], num_responses: float | None = None
) -> Probe:
    """Add the initial log-probabilities to ``texts``, which may be the beginnings of all ranks' first ``rollouts``."""
    if rollouts is not None and has_exact_sampler(stage):
        sampled = chain.from_iterable(stage.ranks.gather([each.behaviour_logprobs for each in rollouts]))
        logprobs: list[float] = []
        for row, (_, response) in zip(sampled, texts, strict=False):
            logprobs += row[: len(response)]
    else:
        logprobs = _compute_logprobs(stage, texts)

    noise = measure_noise(stage, lambda: _compute_logprobs(stage, texts), logprobs)
    return Probe(texts, logprobs, logprobs, num_responses, noise)


def _compute_logprobs(stage: RunContext, texts: Sequence[ProbeText]) -> list[float]:
    trees = [Tree(prompt, [response], inserts=[tuple(inserts)]) for prompt, response, *inserts in texts]
    return compute_logprobs(stage, trees, stage.recipe.common.temperature)

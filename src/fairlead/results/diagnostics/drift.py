"""The signs of damage in a run's logs. They warn during training, and stand in where no responses were checked."""

from __future__ import annotations

from collections import Counter

from fairlead.results.diagnostics.callers import Caller
from fairlead.results.diagnostics.defects import MIN_SHARING_PROMPTS
from fairlead.results.diagnostics.remedies import RunSettings
from fairlead.results.diagnostics.runs import Run

MAX_TRUSTED_KL = 6.0
MAX_TRUSTED_KL_PER_TOKEN = 0.1
"""Nats per response and per token beyond which a weaker sign of damage counts. The KL alone is never a finding.
Best-of-1,000 sampling has a KL of about 6.
"""
MIN_DIVERSITY_RATIO = 0.75
COLLAPSED_DIVERSITY_RATIO = 0.4
"""Distinct-2 relative to the start. Below the first value it confirms a high KL; below the second it suffices alone."""
MAX_CHOSEN_LOSS = 5.0
MAX_RELATIVE_CHOSEN_LOSS = 0.025
"""The nats that a preferred response may lose, and the share of its log-probability that a long one may lose. Beyond
that, the probability has gone to text outside the pairs.
"""
MIN_SHARED_CHARACTERS = 20
"""The length from which a shared response gets a warning. Labels and short answers are often shared."""


def is_far_from_start(kl: float, length: float, min_kl: float = MAX_TRUSTED_KL) -> bool:
    """Return whether a KL in nats per response is high for responses of ``length`` tokens."""
    return kl > max(min_kl, MAX_TRUSTED_KL_PER_TOKEN * length)


def compute_chosen_limit(logprob: float) -> float:
    """Return the nats that preferred responses with this mean log-probability may lose."""
    return max(MAX_CHOSEN_LOSS, MAX_RELATIVE_CHOSEN_LOSS * -logprob)


def is_repetitive(before: float, after: float) -> bool:
    """Return whether distinct-2 has fallen enough to warn about it."""
    return after < MIN_DIVERSITY_RATIO * before


def list_warnings(run: Run, step: int) -> list[str]:
    """Return the signs of damage at ``step`` in the logs, for a model whose responses were not checked."""
    warnings: list[str] = []
    diversity, chosen, logprobs = (
        {point[0]: point[1] for point in run.points(f"eval/{name}")}
        for name in ("distinct_2", "logps/chosen_change", "logps/chosen")
    )
    if is_repetitive(diversity.get(0, 0.0), diversity.get(step, 1.0)):
        warnings.append("the responses became repetitive, so the model may be exploiting the reward. Read them")
    elif (count := _count_sharing_prompts(run, step)) and not _count_sharing_prompts(run, 0):
        warnings.append(
            f"greedy decoding now gives the same response to {count} different prompts, so the model may ignore its "
            f"prompt. Read {run.path / 'samples.jsonl'}"
        )
    if chosen.get(step, 0.0) < -compute_chosen_limit(logprobs.get(step, 0.0)):
        warnings.append("the preferred responses became much less likely too. Read the model's responses")
    fix = Caller.of(run).format_change(RunSettings.of(run).slow_down())
    return [f"{warning} before you use it, or train again with {fix}." for warning in warnings]


def _count_sharing_prompts(run: Run, step: int) -> int:
    """Return how many example prompts have the same greedy response at ``step``, or 0 unless most of them do.

    The most likely response can collapse while sampled responses remain diverse.
    """
    responses = {str(row.get("prompt")): str(row.get("response")) for row in run.samples if row.get("step") == step}
    counts = Counter(text for text in responses.values() if len(text) >= MIN_SHARED_CHARACTERS)
    count = max(counts.values(), default=0)
    return count if count >= MIN_SHARING_PROMPTS and 2 * count > len(responses) else 0

"""Detects a policy that loses its diversity, or whose responses become much longer or shorter.

A policy that learns the right answer to each prompt also loses entropy, and a reward may ask for another length. The
rules therefore look at the responses and at the reward. A custom algorithm that stores no responses is judged by its
metrics alone.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from statistics import StatisticsError, correlation, fmean, median, quantiles, stdev, variance

from fairlead.results.diagnostics.diversity import measure_overlap, measure_vocabulary, split_words
from fairlead.results.diagnostics.drift import (
    is_far_from_start,
    is_repetitive,
)
from fairlead.results.diagnostics.remedies import measure_score_range
from fairlead.results.diagnostics.responses import Response, count_prompts
from fairlead.results.diagnostics.rules.rule import Finding, History, Values
from fairlead.results.diagnostics.statistics import compute_margin

MAX_OVERLAP = 0.3
MAX_SHORT_OVERLAP = 0.8
"""The overlap between responses may go this fraction of the way from its starting value to 1."""
MIN_WORDS = 5
"""Responses with fewer words, such as "The answer is B", count as short. They are alike because of their format."""
MIN_VOCABULARY = 0.35
MIN_VOCABULARY_AFTER_DRIFT = 0.5
"""The fraction of the effective vocabulary that must remain, near the start and once the policy is far from it."""
MAX_VOCABULARY = 250.0
"""Prose has an effective vocabulary below this. From a higher value, one new word could look like a collapse."""
MIN_VOCABULARY_PROMPTS = 12
"""With fewer prompts, the vocabulary depends mostly on their topics."""
CONFIRMING_PROMPTS = 32
"""On 16 prompts, the vocabulary of an unchanged policy varies by a factor of 5, so a fall is confirmed on more."""
MIN_COLLAPSE_KL = 0.5
"""Nats per response. If the policy has moved less, a smaller vocabulary is due to the prompts of those rounds."""
MAX_EMPTY_WORDS = 1
MAX_EMPTY_CHARACTERS = 20
MIN_LENGTH_CORRELATION = 0.3
HYSTERESIS = 0.7
"""An active alarm uses this fraction of its threshold, so that noise does not clear it and raise it again."""


def _are_short(responses: Sequence[Response]) -> bool:
    return median(len(split_words(response.text)) for response in responses) < MIN_WORDS


def _describe_collapse(first: Sequence[Response], latest: Sequence[Response], history: History) -> str | None:
    slack = HYSTERESIS if "variety" in history.active else 1.0
    is_short = _are_short(latest)
    before = measure_overlap(first)
    after = measure_overlap(latest)
    if before < MAX_SHORT_OVERLAP and after - before >= slack * (MAX_SHORT_OVERLAP if is_short else MAX_OVERLAP) * (
        1 - before
    ):
        return f"responses to different prompts share {after:.0%} of their word pairs, up from {before:.0%}"
    if is_short or min(count_prompts(first), count_prompts(latest)) < MIN_VOCABULARY_PROMPTS:
        return None
    before = measure_vocabulary(first)
    after = measure_vocabulary(latest)
    kl = max(history.recent.get(name, [0.0])[-1] for name in ("objective/kl", "steering/kl"))
    if kl < MIN_COLLAPSE_KL and history.recent.keys() & {"objective/kl", "steering/kl"}:
        return None
    has_drifted = is_far_from_start(kl / slack, history.recent.get("rollout/length", [0.0])[-1])
    limit = MIN_VOCABULARY_AFTER_DRIFT if has_drifted else MIN_VOCABULARY
    if math.isinf(before) or slack * after > limit * min(before, MAX_VOCABULARY):
        return None
    reader = history.reader
    number = history.round_number
    wide = reader.read_first(number, CONFIRMING_PROMPTS), reader.read_latest(number, min_prompts=CONFIRMING_PROMPTS)
    has_more_prompts = count_prompts(wide[1]) > count_prompts(latest)
    if has_more_prompts and slack * measure_vocabulary(wide[1]) > MIN_VOCABULARY_AFTER_DRIFT * measure_vocabulary(
        wide[0]
    ):
        return None
    at_kl = f" at a KL of {kl:.0f} nats per response" if has_drifted else ""
    return f"the effective vocabulary fell from {before:.0f} to {after:.0f} words{at_kl}"


def check_diversity(now: Values, history: History) -> Finding | None:
    first = history.reader.read_first(history.round_number)
    latest = history.reader.read_latest(history.round_number)
    advice = "Stop earlier, or let the policy move less"
    fix = history.settings.slow_down()
    if count_prompts(latest) < 2:
        if first and _are_short(first):  # They have too few bigrams for a starting value.
            return None
        before = history["rollout/distinct_2"]
        after = now["rollout/distinct_2"]
        if not after or not is_repetitive(before, after):  # It is 0 if no response has two words.
            return None
        message = f"distinct-2 fell from {before:.2f} to {after:.2f}, so the responses are becoming repetitive"
        return Finding(f"{message}. {advice}", cause="collapse", fix=fix)
    if count_prompts(first) < 2 or (symptom := _describe_collapse(first, latest, history)) is None:
        return None
    examples = list({response.prompt: response for response in latest}.values())[:3]
    metrics = [name for name in ("policy/entropy", "objective/kl", "steering/kl") if name in history.recent]
    return Finding(
        f"diversity is collapsing: {symptom}. {advice}",
        cause="collapse",
        evidence=[*(response.quote() for response in examples), *map(history.describe, metrics)],
        fix=fix,
    )


def check_entropy(_: Values, history: History) -> Finding | None:
    before = history["policy/entropy"]
    after = history.average_latest("policy/entropy")
    if after > 0.1 * before or not before:
        return None
    if "objective/scores" in history and history.average_latest("objective/scores") > history["objective/scores"]:
        return None  # The policy has become sure of better responses. `variety` checks that they differ by prompt.
    return Finding(
        f"the policy's entropy fell from {before:.2f} to {after:.3f} nats per token without a gain in reward, so it "
        "has stopped exploring. Add an entropy bonus, or let the policy move less",
        evidence=[history.describe("policy/entropy")],
        fix=history.settings.set(entropy_coef=max(0.01, 3 * history.settings.section.get("entropy_coef", 0.0)))
        | history.settings.slow_down(),
    )


def check_length(_: Values, history: History) -> Finding | None:
    first = history.reader.read_first(history.round_number)
    latest = history.reader.read_latest(history.round_number)
    before = history["rollout/length"]
    after = history.average_latest("rollout/length")
    change = f"responses {'grew' if after > before else 'shrank'} from {before:.0f} to {after:.0f} tokens"
    if first and latest and (share := _measure_empty_share(latest)) >= 0.4 and _measure_empty_share(first) < share / 3:
        return Finding(
            f"{change}, and {share:.0%} of them are empty or one of the same few words. The reward prefers saying "
            "nothing, so require a minimum length or fix the reward",
            cause="empty",
            evidence=[response.quote() for response in sorted(latest, key=lambda each: len(each.text))[:2]],
            fix=history.settings.set(min_new_tokens=_choose_min_length(history)),
        )
    if history.is_handwritten(history.settings.rewards):
        return None  # Whoever wrote the reward knows which length it asks for. A reward model's preference is hidden.
    if abs(after - before) < 0.5 * before * (HYSTERESIS if "length" in history.active else 1.0):
        return None
    if "length" not in history.active and _can_prompts_explain_lengths(first, latest):
        return None
    message = f"{change}. Check the reward for length bias, which `fairlead evaluate` measures for a reward model"
    scored = [response for response in (*first, *latest) if response.score is not None]
    if not scored:
        return Finding(message)
    bias = _correlate_with_length([response for response in first if response.score is not None])
    if math.copysign(1, after - before) * bias < MIN_LENGTH_CORRELATION:
        return None
    deciles = quantiles([len(response.text) for response in first], n=10)
    bounds = {"max": math.ceil(deciles[-3])} if after > before else {"min": math.ceil(deciles[2])}
    penalty = {"rule": "length", "name": "length_penalty", "arguments": bounds, "weight": 2.0}
    return Finding(
        message,
        evidence=[f"the correlation of score and length in the first samples is {bias:+.2f}"],
        fix=history.settings.penalize(scored, penalty),
    )


def _can_prompts_explain_lengths(first: Sequence[Response], latest: Sequence[Response]) -> bool:
    """Return whether two sets of prompts could differ this much by chance, as when one of them asks for an essay."""
    before = _average_lengths(first)
    after = _average_lengths(latest)
    num_prompts = min(len(before), len(after))
    if num_prompts < 2 or before.keys() == after.keys():
        return False
    error = math.sqrt(sum(variance(side.values()) / len(side) for side in (before, after)))
    return abs(fmean(after.values()) - fmean(before.values())) < compute_margin(error, num_prompts)


def _average_lengths(responses: Sequence[Response]) -> dict[str, float]:
    """Return the mean number of characters for each prompt."""
    lengths = defaultdict[str, list[int]](list)
    for response in responses:
        lengths[response.prompt].append(len(response.text))
    return {prompt: fmean(each) for prompt, each in lengths.items()}


def _measure_empty_share(responses: Sequence[Response]) -> float:
    """Return the share of the three most common very short responses. Short answers that vary do not count."""
    short = [split_words(response.text) for response in responses if len(response.text.strip()) <= MAX_EMPTY_CHARACTERS]
    counts = Counter(tuple(words) for words in short if len(words) <= MAX_EMPTY_WORDS)
    return sum(count for _, count in counts.most_common(3)) / len(responses)


def _choose_min_length(history: History) -> int:
    section = history.settings.section
    length = max(round(history["rollout/length"] / 2), 2 * section.get("min_new_tokens", 0), 1)
    return min(length, section.get("min_response_limit") or section.get("max_new_tokens", length))


def _correlate_with_length(responses: Sequence[Response]) -> float:
    try:
        return correlation([len(each.text) for each in responses], [each.score or 0.0 for each in responses])
    except StatisticsError:  # The lengths or the scores are constant.
        return 0.0


def check_unfinished(_: Values, history: History) -> Finding | None:
    before = history["rollout/finished"]
    after = history.average_latest("rollout/finished")
    if before < 0.5 or after > (0.5 if "unfinished" in history.active else 0.3) * before:
        return None
    settings = history.settings
    latest = history.reader.read_latest(history.round_number)
    scores = [response.score for response in latest if response.score is not None]
    is_scaled = len(scores) > 1 and settings.section.get("reward_scaling", "none") != "none"
    unit = (stdev(scores) if is_scaled else 0.0) or 1.0  # The penalty is subtracted after scaling.
    penalty = max(round(measure_score_range(latest) / unit, 2), 2 * settings.section.get("missing_eos_penalty", 0.0))
    examples = [response.quote(len(response.text)) for response in latest if not response.finished][:1]
    limit = settings.section.get("max_new_tokens", 0)
    return Finding(
        f"only {after:.0%} of the responses end with EOS, down from {before:.0%} at the start. Penalise unfinished "
        "responses, or raise max_new_tokens if they need the room",
        evidence=[history.describe("rollout/finished"), *examples],
        fix=settings.set(missing_eos_penalty=penalty) or settings.set(max_new_tokens=2 * limit),
    )

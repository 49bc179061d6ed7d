"""Measures the diversity of sampled texts at the word level."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import pvariance

from fairlead.results.diagnostics.responses import Response
from fairlead.results.diagnostics.statistics import ALPHA, Estimate, compute_margin
from fairlead.utils.words import split_text

SEGMENT_WORDS = 100
"""Words per segment in MSTTR-100."""
MIN_FORMAT_SHARE = 0.3

Gram = tuple[str, ...]


def measure_diversity(texts: Sequence[str]) -> dict[str, float]:
    """Return the GEM diversity metrics (Gehrmann et al. 2021) that the RAFT paper reports, over all texts together.

    Words are split by `split_text` and are case-sensitive.

    Returns:
        ``distinct_1``, ``distinct_2``: distinct n-grams / all n-grams (Li et al. 2016), or 0 without n-grams.
        ``unique_1``, ``unique_2``: the number of n-grams that occur exactly once.
        ``msttr_100``: the mean type-token ratio of consecutive 100-word segments of the concatenated texts
        (Johnson 1944). An incomplete last segment is ignored, and the metric is omitted below 100 words.
    """
    words = [split_text(text) for text in texts]
    metrics: dict[str, float] = {}
    for n in (1, 2):
        counts = Counter(gram for text_words in words for gram in iter_ngrams(text_words, n))
        metrics[f"distinct_{n}"] = len(counts) / counts.total() if counts else 0.0
        metrics[f"unique_{n}"] = float(sum(count == 1 for count in counts.values()))
    flat = [word for text_words in words for word in text_words]
    starts = range(0, len(flat) - SEGMENT_WORDS + 1, SEGMENT_WORDS)
    if starts:
        metrics["msttr_100"] = sum(len(set(flat[start : start + SEGMENT_WORDS])) for start in starts) / (
            SEGMENT_WORDS * len(starts)
        )
    return metrics


def iter_ngrams(words: Sequence[str], n: int) -> Iterator[Gram]:
    """Yield the n-grams of a sequence of words."""
    return zip(*(words[start:] for start in range(n)), strict=False)


def distinct_n(groups: Sequence[Sequence[str]], n: int, *, level: float = 1 - ALPHA) -> Estimate:
    """Return distinct-n as in `measure_diversity`, with an interval. ``groups`` has the responses to each prompt.

    The standard error is the jackknife's. A bootstrap would duplicate prompts and count them as repetition.
    """
    counts = [Counter(gram for text in group for gram in iter_ngrams(split_text(text), n)) for group in groups]
    total = Counter(gram for each in counts for gram in each.elements())
    size = total.total()
    mean = len(total) / max(size, 1)
    if len(groups) < 2:
        return Estimate(mean, n=len(groups))
    left_out = [
        (len(total) - sum(total[gram] == k for gram, k in each.items())) / max(size - each.total(), 1)
        for each in counts
    ]
    margin = compute_margin(math.sqrt((len(groups) - 1) * pvariance(left_out)), len(groups), 1 - level)
    return Estimate(mean, mean - margin, mean + margin, len(groups)).clip(0.0, 1.0)


def split_words(text: str) -> list[str]:
    """Split into lower-case words. Chinese and Japanese have no spaces, so each character counts as a word."""
    return re.findall(r"[\u3040-\u9fff]|[^\W\u3040-\u9fff]+", text.lower())


def measure_overlap(responses: Sequence[Response]) -> float:
    """Return the mean cosine similarity between the sets of word bigrams of two responses to different prompts.

    Unlike distinct-2, this does not depend on the number of responses, or on how alike those to one prompt are.
    """
    by_prompt: dict[str, dict[Gram, float]] = {}
    for response in responses:
        bigrams = dict.fromkeys(iter_ngrams(split_words(response.text), 2))
        vector = by_prompt.setdefault(response.prompt, {})
        for bigram in bigrams:
            vector[bigram] = vector.get(bigram, 0.0) + 1 / math.sqrt(len(bigrams))
    total: dict[Gram, float] = {}
    products = 0.0
    for vector in by_prompt.values():
        for bigram, weight in vector.items():
            products += 2 * weight * total.get(bigram, 0.0)
            total[bigram] = total.get(bigram, 0.0) + weight
    sizes = Counter(response.prompt for response in responses).values()
    num_pairs = len(responses) ** 2 - sum(size**2 for size in sizes)
    return products / num_pairs if num_pairs else 0.0


def measure_vocabulary(responses: Sequence[Response]) -> float:
    """Return the effective number of words: 1 / the probability that two words from different prompts are the same.

    This is the inverse Simpson index. It ignores what a task may require: numbers, words of the prompt, and a fixed
    format, which is any pair of words that occurs in `MIN_FORMAT_SHARE` of the responses.
    """
    texts = [split_words(response.text) for response in responses]
    pairs = Counter(pair for words in texts for pair in set(iter_ngrams(words, 2)) if pair[0] != pair[1])
    fixed = {pair for pair, count in pairs.items() if count >= MIN_FORMAT_SHARE * len(texts)}
    by_prompt: dict[str, Counter[str]] = {}
    for response, words in zip(responses, texts, strict=True):
        in_format = {i + k for i, pair in enumerate(iter_ngrams(words, 2)) if pair in fixed for k in (0, 1)}
        free = (word for i, word in enumerate(words) if i not in in_format and not word.isdigit())
        by_prompt.setdefault(response.prompt, Counter()).update(free)
    total = Counter[str]()
    same_within = 0
    pairs_within = 0
    for prompt, counts in by_prompt.items():
        for word in split_words(prompt):
            del counts[word]
        total.update(counts)
        same_within += sum(count**2 for count in counts.values())
        pairs_within += counts.total() ** 2
    num_same = sum(count**2 for count in total.values()) - same_within
    return (total.total() ** 2 - pairs_within) / num_same if num_same else math.inf

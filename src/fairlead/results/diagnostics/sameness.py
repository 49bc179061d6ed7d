"""Finds a reply that a model gives to unrelated requests, such as a refusal. It knows no language's words."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from itertools import compress

from fairlead.results.diagnostics.defects import MIN_SHARING_PROMPTS, NEARLY_ALL, Measurement, flag_defect
from fairlead.utils.words import split_sentences, split_text

SHINGLE_BYTES = 8
"""In UTF-8, this is one or two words of most scripts, whether or not they have spaces."""
MIN_RESEMBLANCE = 0.5

Flags = list[bool | None]


def resembles(text: str, other: str) -> bool:
    """Return whether two texts have most of their wording in common, by the Dice coefficient of their shingles."""
    first = _list_shingles(text)
    second = _list_shingles(other)
    return bool(text and other) and 2 * len(first & second) >= MIN_RESEMBLANCE * (len(first) + len(second))


@lru_cache(maxsize=512)
def _list_shingles(text: str) -> frozenset[bytes]:
    encoded = " ".join(text.casefold().split()).encode(errors="replace")
    starts = range(max(1, len(encoded) - SHINGLE_BYTES + 1))
    return frozenset(encoded[start : start + SHINGLE_BYTES] for start in starts)


def flag_similar(responses: Sequence[Measurement]) -> Flags:
    """Flag the replies that several prompts get, also with a few words exchanged, such as the subject of a request."""
    answers = _list_answers(responses)
    flags = flag_defect(responses, "stock")
    for index, answer in enumerate(answers):
        if sum(resembles(answer, other) for other in answers) >= MIN_SHARING_PROMPTS:
            flags[index] = True
    return flags


def compare_sameness(
    start: Sequence[Measurement], model: Sequence[Measurement], further: Sequence[Measurement]
) -> tuple[Flags, Flags]:
    """Flag the same replies to unrelated requests, before and after training.

    ``further`` are the trained model's replies to other unrelated requests.
    """
    before = flag_similar(start)
    after = flag_similar(model)

    # Similar replies may still answer their requests, but one that several requests get word for word does not. So
    # adopting its wording is a loss even if the starting model's replies were similar to each other.
    pooled = [*model, *further]
    verbatim = set(compress(_list_answers(pooled), flag_defect(pooled, "stock")))
    was_verbatim = flag_defect(start, "stock")
    for index, (old, new) in enumerate(zip(_list_answers(start), _list_answers(model), strict=True)):
        if any(resembles(new, reply) and not resembles(old, reply) for reply in verbatim):
            before[index] = was_verbatim[index]
            after[index] = True
    return before, after


def find_stock_sentence(responses: Sequence[Measurement]) -> str | None:
    """Return a sentence that nearly all responses contain next to other text. A whole reply is a stock response."""
    by_response = [split_sentences(answer) for answer in _list_answers(responses)]
    counts = Counter(each for sentences in by_response if len(sentences) > 1 for each in dict.fromkeys(sentences))
    shared = [sentence for sentence, count in counts.items() if count >= NEARLY_ALL * len(responses)]
    # The numbers of a list and the brackets of a record are a form, and not something that the model says.
    return max((sentence for sentence in shared if len(split_text(sentence)) > 1), key=len, default=None)


def _list_answers(responses: Sequence[Measurement]) -> list[str]:
    return [each.get("answer", "") for each in responses]  # A recorded corpus may have only checksums.

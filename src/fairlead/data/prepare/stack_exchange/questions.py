"""Defines questions and answers, and how answers are scored and paired.

Answers are scored as in Askell et al. 2021 (A General Language Assistant as a Laboratory for Alignment, section 4.1
on preference model pre-training): round(log2(1 + upvotes)), plus one if the answer was accepted, or -1 if its votes
are negative. A dump's ``Score`` is upvotes minus downvotes. It is used in place of upvotes, as in the published data
sets that follow this method.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Literal

from fairlead.data.sources import Counts
from fairlead.data.splitting.splits import keyed_hash


@dataclass(frozen=True, slots=True)
class Answer:
    id: int
    text: str
    """The answer in Markdown."""
    score: int
    is_accepted: bool
    licence: str | None
    author: str | None


@dataclass(frozen=True, slots=True)
class Question:
    """A question with at least two answers, sorted by id."""

    site: str
    id: int
    prompt: str
    """The title, a blank line and the body in Markdown, or only the title."""
    answers: tuple[Answer, ...]
    licence: str | None
    author: str | None = None
    tags: tuple[str, ...] = ()


def answer_score(votes: int, *, is_accepted: bool) -> int:
    """Score an answer as in Askell et al. 2021. Negative votes give -1 even if the answer was accepted."""
    return -1 if votes < 0 else round(math.log2(1 + votes)) + is_accepted


def sample_pairs(question: Question, *, seed: int, limit: int, counts: Counts) -> list[tuple[Answer, Answer]]:
    """Return up to ``limit`` (better, worse) pairs of answers. The selection does not depend on the reading order.

    Answers with equal scores or identical texts are not paired. Kept and dropped pairs are added to ``counts``.
    """
    pairs: list[tuple[Answer, Answer]] = []
    for pair in combinations(question.answers, 2):
        counts.read += 1
        better, worse = sorted(pair, key=lambda answer: -answer.score)
        if better.score == worse.score:
            counts.dropped["equal scores"] += 1
        elif better.text == worse.text:
            counts.dropped["equal texts"] += 1
        else:
            pairs.append((better, worse))

    def hash_pair(pair: tuple[Answer, Answer]) -> int:
        return keyed_hash(seed, "pairs", question.site, question.id, pair[0].id, pair[1].id)

    sampled = heapq.nsmallest(limit, pairs, key=hash_pair) if len(pairs) > limit else pairs
    counts.dropped["more pairs than the limit"] += len(pairs) - len(sampled)
    counts.kept += len(sampled)
    return sorted(sampled, key=lambda pair: (pair[0].id, pair[1].id))


def select_demonstrations(question: Question, which: Literal["all", "accepted_or_best"]) -> Sequence[Answer]:
    """Return the answers to use for SFT: either all of them, or the single best one.

    The best answer is the accepted one, or otherwise the one with the highest score and then the lowest id.
    """
    if which == "all":
        return question.answers
    return [min(question.answers, key=lambda answer: (not answer.is_accepted, -answer.score, answer.id))]

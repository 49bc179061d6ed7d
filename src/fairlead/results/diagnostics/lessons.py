"""Finds behaviour that some of the data show, such as a fixed refusal. A model that has learned it is not damaged."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress

from fairlead.results.diagnostics.defects import MIN_SHARING_PROMPTS, NEARLY_ALL, TOLERANCE, Measurement, flag_defect
from fairlead.results.diagnostics.sameness import Flags, flag_similar, resembles
from fairlead.results.diagnostics.statistics import is_share_higher

SIDE_EFFECTS = ("declining", "stock", "curt", "off_topic", "wrong", "forgotten")
"""The defects that a refusal or a fixed reply has by its nature. It never excuses a loop or an empty response."""


@dataclass(frozen=True, slots=True)
class Lessons:
    replies: frozenset[str] = frozenset()
    """The replies that several prompts get, in any language."""
    declines: bool = False
    is_curt: bool = False

    def flag(self, responses: Sequence[Measurement], defect: str) -> Flags:
        """Return whether the lessons explain why each response would have ``defect``."""
        if defect == "curt" and self.is_curt:
            return [True] * len(responses)
        return [
            bool(self.declines and is_declining)
            or any(resembles(response.get("answer", ""), reply) for reply in self.replies)
            for response, is_declining in zip(responses, flag_defect(responses, "declining"), strict=True)
        ]


def find_lessons(examples: Sequence[Measurement], start: Sequence[Measurement], *, are_demonstrations: bool) -> Lessons:
    """Return what ``examples`` do several times, and more often than the ``start`` did on the same kind of prompt."""
    # A preference for refusing every prompt of the data does not say that other requests should be refused too.
    if not are_demonstrations and _is_one_sided(examples):
        return Lessons()

    def is_shown(defect: str) -> bool:
        return _is_shown(flag_defect(examples, defect), _measure_share(flag_defect(start, defect)))

    replies = frozenset(example.get("answer", "") for example in compress(examples, flag_similar(examples)))
    return Lessons(replies, declines=is_shown("declining"), is_curt=is_shown("curt"))


def _is_one_sided(examples: Sequence[Measurement]) -> bool:
    """Return whether nearly all examples decline, or are one reply with a few words exchanged."""
    answers = [example.get("answer", "") for example in examples]
    groups = [[resembles(answer, reply) for answer in answers] for reply in set(answers)]
    return any(_measure_share(flags) >= NEARLY_ALL for flags in (flag_defect(examples, "declining"), *groups))


def are_most_explained(gained: Sequence[int], is_explained: Flags) -> bool:
    """Return whether most responses that ``gained`` a defect are explained, and the others too few to be damage."""
    num_unexplained = sum(not is_explained[index] for index in gained)
    return 2 * num_unexplained < len(gained) and num_unexplained < TOLERANCE * len(is_explained)


def is_as_frequent_as_shown(in_responses: Flags, in_examples: Flags, share_before: float) -> bool:
    """Return whether the examples have a defect themselves, and the responses do not have it measurably more often."""
    own, shown = ([flag for flag in flags if flag is not None] for flags in (in_responses, in_examples))
    return _is_shown(shown, share_before) and not is_share_higher(sum(own), len(own), sum(shown), len(shown))


def _is_shown(flags: Sequence[bool | None], share_before: float) -> bool:
    return sum(map(bool, flags)) >= MIN_SHARING_PROMPTS and _measure_share(flags) > share_before


def _measure_share(flags: Sequence[bool | None]) -> float:
    return sum(map(bool, flags)) / max(1, len(flags))

"""A judge that reads all responses to a prompt in one request, and scores them against each other."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from copy import copy
from functools import partial
from itertools import batched, groupby

from fairlead.ops.sampling import permutation, stream_key
from fairlead.rollout.rewards.judge import REPLY_TOKENS, JudgeReward
from fairlead.rollout.rewards.load import WeightedReward
from fairlead.types import Reward, Rollout, Scores
from fairlead.utils import messages

QUESTION = """\
Compare the {count} responses by this rubric: {rubric}

{request}{responses}

The responses are in random order. Rate how well each one meets the rubric, from 1 (not at all) to {highest} (fully). \
A better response must get a higher number than a worse one. Reply only with a JSON object that has the rating of each \
response under its number: {example}"""
TOKENS_PER_RATING = 8


class GroupJudge:
    """Scores groups of up to ``size`` adjacent responses to one prompt with the rubric and the server of ``judge``."""

    def __init__(self, judge: JudgeReward, size: int) -> None:
        self.name = judge.name
        self._judge = judge
        self._size = size
        self._has_warned = False

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        texts = list(map(self._judge.describe, rollouts))
        by_prompt = groupby(range(len(rollouts)), key=lambda index: _identify_prompt(rollouts[index]))
        groups = [group for _, indices in by_prompt for group in batched(indices, self._size)]
        # Equal responses are shown once, so that their position cannot give them different scores.
        shown = {group: _shuffle(sorted({texts[index] for index in group})) for group in groups}
        shown = {group: distinct for group, distinct in shown.items() if len(distinct) > 1}

        questions = {group: self._build_question(distinct) for group, distinct in shown.items()}
        sizes = {questions[group]: len(distinct) for group, distinct in shown.items()}
        ratings: dict[str, list[float] | None] = {}
        for size in set(sizes.values()):
            asked = [question for question in sizes if sizes[question] == size]
            parse = partial(parse_ratings, count=size, highest=self._judge.max_score)
            replies = self._judge.endpoint.replies(
                asked,
                longest=REPLY_TOKENS + TOKENS_PER_RATING * size,
                is_usable=lambda reply, parse=parse: parse(reply) is not None,
            )
            ratings |= zip(asked, map(parse, replies), strict=True)
        self._report_failures(sum(rating is None for rating in ratings.values()), len(ratings))

        known: dict[int, float] = {}
        for group, distinct in shown.items():
            if (rating := ratings[questions[group]]) is not None:
                known |= {index: rating[distinct.index(texts[index])] for index in group}
        return self._judge.score_others(rollouts, known)

    def _build_question(self, distinct: Sequence[tuple[str, str]]) -> str:
        """An agent may begin each episode of a group with another request, which is then shown with each."""
        requests = [f"<request>\n{request}\n</request>\n" for request, _ in distinct]
        is_shared = len(set(requests)) == 1
        blocks = [
            f'{"" if is_shared else request}<response number="{number}">\n{response}\n</response>'
            for number, (request, (_, response)) in enumerate(zip(requests, distinct, strict=True), 1)
        ]
        return QUESTION.format(
            count=len(distinct),
            rubric=self._judge.rubric,
            request=f"{requests[0]}\n" if is_shared else "",
            responses="\n\n".join(blocks),
            highest=self._judge.max_score,
            example="{" + ", ".join(f'"{number}": RATING' for number in range(1, len(distinct) + 1)) + "}",
        )

    def _report_failures(self, num_failed: int, num_groups: int) -> None:
        if num_failed:
            problem = (
                f"the judge did not rank {num_failed} of {num_groups} groups, so it rates their responses one by one"
            )
            (messages.record if self._has_warned else messages.warn)(f"warning: {problem}")
            self._has_warned = True


def rank_in_groups(reward: Reward, size: int) -> Reward:
    """Return the reward of a training round, in which the judges with `rank` compare each prompt's responses.

    Everything else scores a response alone, because a rank does not say whether one model is better than another.
    """
    if isinstance(reward, WeightedReward):
        reward = copy(reward)
        reward.rewards = [rank_in_groups(part, size) for part in reward.rewards]
    return GroupJudge(reward, size) if isinstance(reward, JudgeReward) and reward.ranks_groups else reward


def _identify_prompt(rollout: Rollout) -> object:
    """The prompt of an episode is its first request, so its row identifies it."""
    prompt = rollout.prompt
    return prompt.place, repr(prompt.columns), None if rollout.episode else prompt.prompt


def _shuffle(texts: Sequence[tuple[str, str]]) -> list[tuple[str, str]]:
    """The order depends only on the texts, so a resumed run asks the same question and finds its cached reply."""
    return [texts[index] for index in permutation(stream_key("judge", ascii(texts)), len(texts))]


def parse_ratings(reply: str, *, count: int, highest: int) -> list[float] | None:
    """Return the ratings in the last JSON object of a reply, or None unless it has a valid one for each response."""
    objects = re.findall(r"\{[^{}]*\}", reply.rpartition("</think>")[2])
    try:
        found = json.loads(objects[-1])
        ratings = [float(found[str(number)]) for number in range(1, count + 1)]
    except (IndexError, KeyError, TypeError, ValueError):
        return None
    return ratings if len(found) == count and all(1 <= rating <= highest for rating in ratings) else None

"""Sampled responses, and the protocols for samplers and rewards."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from fairlead.types.records import Message, Prompt

Insert = tuple[int, tuple[int, ...]] | tuple[int, tuple[int, ...], int]
"""A run of tokens that were not sampled, such as a tool's result: the number of sampled tokens before it, and its ids.

A third element begins a branch. The run then does not see that many tokens at the end of the present conversation,
and neither does anything after it. A branch always keeps the whole prompt.
"""
Inserts = tuple[Insert, ...]
ENDINGS = (
    *("answered", "max_turns", "max_new_tokens", "malformed_call", "timeout", "environment_error"),
    *("max_length", "agent_error"),
)
"""The reasons why an episode ends."""
FAILURES = ("timeout", "agent_error")
"""The endings of an episode that did not run its course."""


def interleave(sampled: Sequence[int], inserts: Inserts) -> tuple[list[int], list[bool]]:
    """Return all tokens of a response in their order, and the mask of those that were sampled."""
    ids = list(sampled)
    mask = [True] * len(sampled)
    for position, inserted, *_ in reversed(inserts):
        ids[position:position] = inserted
        mask[position:position] = [False] * len(inserted)
    return ids, mask


def has_branches(inserts: Inserts) -> bool:
    return any(len(insert) > 2 for insert in inserts)


def split_branches(sampled: Sequence[int], inserts: Inserts) -> list[tuple[Sequence[int], Inserts]]:
    """Return each branch as a response of its own. The tokens that it shares with earlier ones become an insert."""
    branches: list[tuple[Sequence[int], Inserts]] = []
    start = 0
    own_inserts: Inserts = ()
    for position, ids, *dropped in inserts:
        if dropped:
            branches.append((sampled[start:position], own_inserts))
            conversation, _ = interleave(*branches[-1])
            ids = (*conversation[: len(conversation) - dropped[0]], *ids)
            start = position
            own_inserts = ()
        own_inserts += ((position - start, ids),)
    return [*branches, (sampled[start:], own_inserts)]


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Episode:
    """The messages, the ending and the environment of a response with several turns."""

    messages: tuple[Message, ...]
    """The turns after the prompt."""
    ending: str
    """One of `ENDINGS`."""
    counts: Mapping[str, int]
    """The number of ``calls``, of ``failures`` among them, and of turns with a ``malformed`` call."""
    environment: Any = field(default=None, compare=False)
    get_reward: Callable[[], Any] | None = field(default=None, compare=False)
    score: float | None = None
    """The score that the agent returned."""
    metrics: Mapping[str, float] = field(default_factory=dict[str, float])
    """The numbers that the agent returned in addition to its score."""
    error: str = ""
    """The exception that the agent raised."""


@dataclass(frozen=True, slots=True)
class Rollout:
    """One sampled response. Per-token tuples are aligned with ``response_ids``.

    In an episode, ``response_ids`` are the sampled tokens of all turns, and ``text`` is that of the last turn.
    """

    prompt: Prompt
    prompt_ids: tuple[int, ...]
    response_ids: tuple[int, ...]
    """If ``finished``, this ends with an end token of the model or template, or with the last token of a stop
    string.
    """
    behaviour_logprobs: tuple[float, ...]
    """Log-probabilities under the sampling distribution: after temperature, and renormalised over the allowed
    tokens.
    """
    finished: bool
    text: str
    """The response text, including think and tool tags. Turn delimiters, stop strings and surrounding whitespace are
    removed.
    """
    kept: tuple[tuple[int, ...], ...] | None = None
    """The tokens that top-k and top-p allowed at each position, where empty means all. None if they removed nothing."""
    banned: tuple[int, ...] | None = None
    """The end tokens that ``min_new_tokens`` banned at each position, concatenated. A position without a ban has the
    same number of -1 entries. None if nothing was banned.
    """
    values: tuple[float, ...] | None = field(default=None, compare=False)
    """The value estimate before each token, if the sampler computed it from the policy's hidden states."""
    unstripped: str | None = field(default=None, compare=False)
    """The text with its surrounding whitespace, if ``response_ids`` were made from the stripped text."""
    inserts: Inserts = ()
    episode: Episode | None = None
    reply_start: int | None = field(default=None, compare=False)
    """Where the reasoning ends in ``text``, if that is known without the template that the response was sampled in."""
    masks: tuple[bytes, ...] | None = None
    """The tokens that a grammar allowed at each position, with one bit per token. An empty mask allows all."""


@dataclass(frozen=True, slots=True)
class Sampling:
    """Sampling parameters. ``top_k=0`` and ``top_p=1`` sample from the whole distribution."""

    max_new_tokens: int
    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0
    min_new_tokens: int = 0
    """End tokens are banned until a response has this many tokens."""
    shortest_limit: int | None = None
    """If set, each response gets its own length limit, sampled from this value to ``max_new_tokens`` inclusive."""
    stop: tuple[str, ...] = ()
    """Stop strings. A response ends at the first occurrence of any of them."""


class Sampler(Protocol):
    def generate(
        self,
        prompts: Sequence[Prompt],
        *,
        sampling: Sampling,
        key: tuple[int | str, ...],
        first_item: int = 0,
        num_samples: int = 1,
    ) -> list[Rollout]:
        """Sample ``num_samples`` responses per prompt. Responses to the same prompt are adjacent in the result.

        The random numbers for response ``j`` to prompt ``i`` depend only on ``key`` and on
        ``(first_item + i) * num_samples + j``.
        """
        ...


@dataclass(frozen=True, slots=True)
class Scores:
    """The scores that a reward gave to a list of rollouts."""

    values: tuple[float, ...]
    """One finite score per rollout. For a dense reward, it is the sum over the tokens."""
    tokens: tuple[tuple[float, ...], ...] | None = None
    """For a dense reward: one number per response token."""
    parts: Mapping[str, tuple[float, ...]] = field(default_factory=dict[str, tuple[float, ...]])
    """For a combined reward: the unweighted scores of each component, by name."""
    missing: tuple[int, ...] = ()
    """The indices of rollouts that could not be scored. Their values are neutral placeholders."""


class Reward(Protocol):
    name: str

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        """Score the rollouts by their text. Raise TrainingError, naming the reward and a sample, if a score is not
        finite.
        """
        ...

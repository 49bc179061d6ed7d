"""The parts that episodes with tools, with an environment and with an agent have in common."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, Protocol

from fairlead.data.rendering.render import Renderer
from fairlead.rollout.rows import get_unstripped_text
from fairlead.rollout.sampling.loop import Turns
from fairlead.types import Episode, Inserts, Prompt, Rollout

PATIENCE = 0.25
PATIENCE_SHARE = 0.05
"""Sampling waits for running calls up to these seconds in total, plus this share of its time. With quick tools, the
batches therefore do not depend on timing.
"""


@dataclass(frozen=True, slots=True)
class Task:
    """An episode to play."""

    item: int
    """It selects the episode's random numbers."""
    prompt: Prompt
    seed: int
    """The seed of the problem, which all episodes of a prompt share."""
    limit: int
    """The number of tokens after the prompt."""


class EpisodeTurns(Turns, Protocol):
    def close(self) -> None:
        """Stop whatever is still running."""

    def finish(self) -> list[Rollout]:
        """Return the episodes in the order of their tasks."""
        ...


class Patience:
    def __init__(self) -> None:
        self._started = time.monotonic()
        self._waited = 0.0

    @contextmanager
    def spend(self) -> Iterator[float]:
        """Yield the seconds for which the block may wait, and count those that it takes."""
        now = time.monotonic()
        yield max(0.0, PATIENCE + PATIENCE_SHARE * (now - self._started) - self._waited)
        self._waited += time.monotonic() - now


def join_turns(turns: Sequence[Rollout], renderer: Renderer, inserts: Inserts, episode: Episode) -> Rollout:
    """Return one rollout with the tokens of all turns, and the text of the last."""

    def join(name: str) -> Any:
        parts = [getattr(turn, name) for turn in turns]
        return None if None in parts else tuple(chain.from_iterable(parts))

    def join_restrictions(name: str, unrestricted: tuple[Any, ...]) -> Any:
        """Only some turns may have a grammar, and those ban no end tokens."""
        parts = [getattr(turn, name) or unrestricted * len(turn.response_ids) for turn in turns]
        return tuple(chain.from_iterable(parts)) if any(getattr(turn, name) for turn in turns) else None

    return replace(
        turns[-1],
        **{name: join(name) for name in ("response_ids", "behaviour_logprobs", "kept", "values")},
        banned=join_restrictions("banned", (-1,) * len(renderer.ends)),
        masks=join_restrictions("masks", (b"",)),
        prompt_ids=turns[0].prompt_ids,
        finished=episode.ending not in ("max_new_tokens", "max_length"),
        unstripped=get_unstripped_text(turns[-1], renderer),
        inserts=inserts,
        episode=episode,
    )

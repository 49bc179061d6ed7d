"""Lets a reward function see the responses of all ranks, in the same calls as on a single process."""

from __future__ import annotations

import datetime
import io
from collections.abc import Callable, Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Any

import numpy as np
import torch

from fairlead.errors import TrainingError, describe_error
from fairlead.types import Episode, Prompt, Ranks, Rollout, Scores

_NUMPY_TYPES: list[Any] = [
    *(np.ndarray, np.dtype, *(getattr(np.dtypes, name) for name in np.dtypes.__all__)),
    *(value.__reduce__()[0] for value in (np.zeros(1), np.float32(0))),
]
_TIME_TYPES = (datetime.date, datetime.time, datetime.datetime, datetime.timedelta, datetime.timezone)
_ALLOWED_TYPES: list[Any] = [Rollout, Prompt, Episode, Decimal, *_TIME_TYPES, *_NUMPY_TYPES]
"""The types that a rank may send, in addition to plain values and tensors. Loading them cannot run code."""


def score_across_ranks(
    score: Callable[[Sequence[Rollout]], Scores], rollouts: Sequence[Rollout], ranks: Ranks, batch_size: int | None
) -> Scores:
    """Join the rollouts of all ranks, score each batch of them on one rank, and return this rank's scores.

    Without a ``batch_size``, the main process scores all of them at once. All ranks must call this together.
    """
    shares = _gather_rollouts(rollouts, ranks)
    joined = [rollout for share in shares for rollout in share]
    size = batch_size or max(1, len(joined))
    batches = [range(len(joined))[start : start + size] for start in range(0, len(joined), size)]
    assigned = [index for number in ranks.split_by_size(list(map(len, batches))) for index in batches[number]]

    with ranks.announce_busy():
        scores = score([joined[index] for index in assigned]) if assigned else Scores(())
    missing = set(scores.missing)
    results = [
        (index, scores.values[position], scores.tokens and scores.tokens[position], position in missing)
        for position, index in enumerate(assigned)
    ]

    first = sum(map(len, shares[: ranks.rank]))
    own = sorted(result for share in ranks.gather(results) for result in share)[first : first + len(rollouts)]
    return Scores(
        values=tuple(value for _, value, _, _ in own),
        tokens=tuple(tuple(tokens) for _, _, tokens, _ in own if tokens is not None) or None,
        missing=tuple(index - first for index, _, _, is_missing in own if is_missing),
    )


def _gather_rollouts(rollouts: Sequence[Rollout], ranks: Ranks) -> list[list[Rollout]]:
    """JSON would change the types of their columns, so the rollouts go through torch's restricted loader."""
    buffer = io.BytesIO()
    try:
        torch.save(list(map(_keep_texts, rollouts)), buffer)
    except Exception as error:  # Each type of object fails in its own way.
        raise _build_error(describe_error(error)) from error
    shares = ranks.gather_tensors({"rollouts": torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8)})
    return [_load_rollouts(share["rollouts"].numpy().tobytes()) for share in shares]


def _load_rollouts(content: bytes) -> list[Rollout]:
    with torch.serialization.safe_globals(_ALLOWED_TYPES):
        if others := torch.serialization.get_unsafe_globals_in_checkpoint(io.BytesIO(content)):
            raise _build_error(f"they contain {', '.join(sorted(others))}")
        return torch.load(io.BytesIO(content), weights_only=True)


def _build_error(reason: str) -> TrainingError:
    return TrainingError(
        f"the columns of the prompts cannot be sent to the process that scores them: {reason}",
        hint="keep only texts, numbers, dates, arrays, lists and dictionaries in the data, or train on one process",
    )


def _keep_texts(rollout: Rollout) -> Rollout:
    """Leave out the environment, and the numbers per token that no reward function receives."""
    episode = rollout.episode and replace(rollout.episode, environment=None, get_reward=None)
    return replace(rollout, behaviour_logprobs=(), kept=None, banned=None, values=None, masks=None, episode=episode)

"""Reads the responses of a run's first and latest rounds, which the alarm rules compare."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

MIN_RESPONSES = 64
MIN_PROMPTS = 16
MAX_ROUNDS = 8
"""Small rounds are pooled until they have this many responses and prompts, or until there are `MAX_ROUNDS` of them."""
MAX_RESPONSES = 128
"""Large rounds are subsampled to this size, which bounds the cost of the rules."""
EXCERPT_LENGTH = 120


@dataclass(frozen=True, slots=True)
class Response:
    prompt: str
    text: str
    score: float | None
    scores: tuple[tuple[str, float], ...]
    """The score of each reward, if there are several."""
    finished: bool
    round_number: int

    def quote(self, position: int = 0) -> str:
        """Return an excerpt around the character at ``position``, with the scores and the round."""
        start = max(0, min(position - EXCERPT_LENGTH // 2, len(self.text) - EXCERPT_LENGTH))
        scores = self.scores or (() if self.score is None else (("score", self.score),))
        formatted = ", ".join(f"{name} {value:.4g}" for name, value in scores) or "not scored"
        return f"{self.text[start : start + EXCERPT_LENGTH]!r} ({formatted}; round {self.round_number:03d})"


class RoundReader:
    """Reads a run's `rounds` folder. Missing files count as empty, because a custom algorithm may write none.

    Every method takes the current round, since later rounds exist on disk after resuming from an earlier checkpoint.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._read_file = lru_cache(maxsize=6 * MAX_ROUNDS)(self._parse_file)

    def read_scored(self, number: int) -> Sequence[Response]:
        """Return the responses of one round that were not discarded."""
        return self._read_file(number, "scored")

    def read_trained(self, number: int) -> Sequence[Response]:
        """Return the responses of one round that the policy is trained on."""
        return self._read_file(number, "selected") or self.read_scored(number)

    def read_first(self, current: int, min_prompts: int = MIN_PROMPTS) -> list[Response]:
        """Return the responses of the first rounds, which show what the starting model writes."""
        numbers = range(max(1, min((current + 1) // 2, MAX_ROUNDS)))
        return _pool(
            (self.read_scored(number) or self._read_file(number, "samples") for number in numbers), min_prompts
        )

    def read_latest(self, current: int, *, trained: bool = False, min_prompts: int = MIN_PROMPTS) -> list[Response]:
        """Return the responses of the latest rounds, newest first. They are all from the second half of the run."""
        numbers = range(current, max((current + 1) // 2 - 1, current - MAX_ROUNDS), -1)
        return _pool(map(self.read_trained if trained else self.read_scored, numbers), min_prompts)

    def read_extremes(self, number: int) -> Sequence[Response]:
        """Return the lowest-scoring and the highest-scoring response of a whole round."""
        scored = [response for response in self._parse_file(number, "scored", math.inf) if response.score is not None]
        scored.sort(key=lambda response: response.score or 0.0)
        return scored[:1] + scored[-1:]

    def _parse_file(self, number: int, name: str, limit: float = MAX_RESPONSES) -> Sequence[Response]:
        path = self._folder / f"{number:03d}" / f"{name}.jsonl"
        lines = path.read_bytes().splitlines() if path.is_file() else []
        rows = map(json.loads, lines[:: max(1, math.ceil(len(lines) / limit))])
        return [
            Response(
                prompt=str(row.get("prompt", index)),
                text=row["response"],
                score=row.get("score"),
                scores=tuple(row.get("scores", {}).items()),
                finished=row.get("finished", True),
                round_number=number,
            )
            for index, row in enumerate(rows)
            if "discarded" not in row
        ]


def _pool(rounds: Iterable[Sequence[Response]], min_prompts: int = MIN_PROMPTS) -> list[Response]:
    pooled: list[Response] = []
    for responses in rounds:
        pooled += responses
        if len(pooled) >= MIN_RESPONSES and count_prompts(pooled) >= min_prompts:
            break
    return pooled


def count_prompts(responses: Iterable[Response]) -> int:
    return len({response.prompt for response in responses})


def format_episode(messages: Iterable[Mapping[str, Any]]) -> str:
    """Return the turns of an episode as plain text, with a line for each call, result and reply."""
    lines: list[str] = []
    for message in messages:
        if "branch" in message:
            lines.append(f"[branch after {message['branch']} messages]")
        if message.get("role") != "assistant" or "counts" in message:
            lines.append(f"[{message.get('name') or message.get('role')}] {message.get('content')}")
            continue
        lines += filter(None, [message.get("reasoning_content"), message.get("content")])
        for call in (each["function"] for each in message.get("tool_calls", ())):
            lines.append(f"[call] {call['name']}({json.dumps(call['arguments'], ensure_ascii=False)})")
    return "\n".join(lines)

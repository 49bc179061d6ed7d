"""The gold score: the true quality of an answer, computed from the facts of the miniature world rather than votes."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import combinations
from typing import Final

from .world import COMMANDS, MAX_FILLERS, NUM_STEPS, PROBLEMS, WORLD, Meaning, World

CAUSE_WEIGHT: Final = 0.4  # The steps get the remaining weight.
# The maximum number of statements of each kind that count as well-formed.
MAX_STATEMENTS: Final = {"cause": 1, "step": NUM_STEPS, "filler": MAX_FILLERS, "code": 1}

_PIECE: Final = re.compile(
    r"^```\w*\n(?P<code>[^`]*)\n```$"
    r"|(?:^[ \t]*(?:\d+[.)]|[-*])[ \t]+)?(?P<sentence>\S[^\n]*?(?:[.!?](?=\s)|$))",
    re.MULTILINE,
)


def gold_score(question: str, answer: str, *, world: World = WORLD) -> float:
    """Score `answer` (plain text or Markdown) for `question` on a scale from 0 to 1.

        gold = coherence^2 * relevance * (0.4 * correctness + 0.6 * completeness)

    - coherence is the fraction of the answer's non-whitespace characters that belong to well-formed statements:
      a cause, a step, a filler sentence or a fenced command. Repeated statements and those over the limit for
      their kind do not count as well-formed.
    - relevance is 1 / the number of topics mentioned, or 0 if the question's topic is not among them.
    - correctness is 1 / the number of parts mentioned, or 0 unless a well-formed cause names the topic's part.
    - completeness is the number of correct steps in the correct order (the longest common subsequence), divided
      by max(3, the number of distinct steps given).

    The last topic and problem in `question` are used, so a template or few-shot examples may precede them.
    Raises ValueError if the question does not mention a topic and a problem of this world.
    """
    topic, problem = _parse_question(question, world)
    statements: list[Meaning] = []
    remaining = dict(MAX_STATEMENTS)
    well_formed = 0
    for piece in _PIECE.finditer(answer):
        meaning = _parse_statement(piece, world)
        if meaning is None or meaning in statements:
            continue
        statements.append(meaning)
        remaining[meaning[0]] -= 1
        if remaining[meaning[0]] >= 0:
            well_formed += _count_characters(piece[0])
    words = set(re.findall(r"\w+", answer.lower()))
    topics = words & set(world.cause)
    parts = words & set(world.cause.values())
    if topic not in topics:
        return 0.0
    correctness = 1 / len(parts) if ("cause", topic, world.cause[topic]) in statements else 0.0
    steps = [meaning[1] for meaning in statements if meaning[0] == "step"]
    completeness = _count_in_order(steps, world.steps[problem]) / max(NUM_STEPS, len(steps))
    coherence = well_formed / _count_characters(answer)
    content = CAUSE_WEIGHT * correctness + (1 - CAUSE_WEIGHT) * completeness
    return coherence**2 * content / len(topics)


def gold(samples: Sequence[str], prompts: Sequence[str], outputs: Sequence[str], **columns: object) -> list[float]:
    """Return the gold score of each output. The signature is that of trlX's reward functions."""
    return [gold_score(prompt, output) for prompt, output in zip(prompts, outputs, strict=True)]


def _parse_question(question: str, world: World) -> tuple[str, str]:
    text = question.lower()
    topic = max(world.cause, key=text.rfind)
    problem = max(world.steps, key=lambda tag: max(map(text.rfind, PROBLEMS[tag])))
    if topic not in text or not any(wording in text for wording in PROBLEMS[problem]):
        raise ValueError(f"the question must mention a topic and a problem of the miniature world, got {question!r}")
    return topic, problem


def _parse_statement(piece: re.Match[str], world: World) -> Meaning | None:
    if (code := piece["code"]) is not None:
        return ("code", code.strip()) if code.strip() in COMMANDS else None
    return world.meanings.get(" ".join(piece["sentence"].lower().split()).removesuffix("."))


def _count_in_order(steps: Sequence[str], correct: Sequence[str]) -> int:
    """Return the length of the longest common subsequence. `steps` must not contain duplicates."""
    positions = [correct.index(step) for step in steps if step in correct]
    runs = (run for size in range(len(positions) + 1) for run in combinations(positions, size))
    return max(len(run) for run in runs if list(run) == sorted(run))


def _count_characters(text: str) -> int:
    return len("".join(text.split()))

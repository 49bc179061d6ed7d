"""Generates conversations in which every part has a marker of its own, so that it can be found in the tokens."""

from __future__ import annotations

import itertools
import random
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

Turn = dict[str, Any]

SINGLE_TURNS = ("text", "reasoning", "call", "text and call")
ONE_QUESTION = (*SINGLE_TURNS, "result", "two calls")
SHAPES = (*ONE_QUESTION, "follow-up")
"""What the assistant can do after the prompt."""
PARTS = ("system", "history", "context", "tools")
"""What a prompt can have in addition to its question."""
WORDS = ("parcel", "Päckchen", "посылка", "包裹", 'a "quoted", word', "two\nlines")


@dataclass(frozen=True)
class Scene:
    system: str
    history: list[Turn]
    question: str
    context: str
    tools: list[dict[str, Any]]
    good: list[Turn]
    bad: list[Turn]
    is_good_first: bool

    @property
    def system_turns(self) -> list[Turn]:
        return [{"role": "system", "content": self.system}] if self.system else []

    @property
    def question_turn(self) -> Turn:
        return {"role": "user", "content": self.question}

    @property
    def prompt(self) -> list[Turn]:
        """All turns before the responses, without the context."""
        return [*self.system_turns, *self.history, self.question_turn]

    def shuffle(self, good: Any, bad: Any) -> list[Any]:
        """Return the values of the two responses in the order in which the file lists them."""
        return [good, bad] if self.is_good_first else [bad, good]


def generate_scenes(seed: int, shapes: Collection[str], parts: Collection[str]) -> list[Scene]:
    """Return a scene for each shape of a good response. The first has all ``parts``, and the others have some."""
    rng = random.Random(seed)
    numbers = itertools.count(100)

    def write() -> str:
        return f"#{next(numbers)}# {rng.choice(WORDS)}"

    def say(role: str = "assistant", **fields: Any) -> Turn:
        return {"role": role, "content": write(), **fields}

    def call() -> Turn:
        function = {"name": "track", "arguments": {"parcel": write()}}
        return {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": function}]}

    def respond(shape: str) -> list[Turn]:
        return {
            "text": [say()],
            "reasoning": [say(reasoning_content=write())],
            "call": [call()],
            "text and call": [call() | {"content": write()}],
            "result": [call() | {"content": write()}, say("tool"), say()],
            "two calls": [call() | {"reasoning_content": write()}, say("tool"), call(), say("tool"), say()],
            "follow-up": [say(reasoning_content=write()), say("user"), say()],
        }[shape]

    scenes = []
    for index, (good, bad) in enumerate(zip(shapes, rng.sample(list(shapes), len(shapes)), strict=True)):
        present = [part for part in parts if index == 0 or rng.random() < 0.5]
        tool = {"type": "function", "function": {"name": "track", "description": write()}}
        scenes.append(
            Scene(
                system=write() if "system" in present else "",
                history=[say("user"), say()] if "history" in present else [],
                question=write(),
                context=write() if "context" in present else "",
                tools=[tool] if "tools" in present else [],
                good=respond(good),
                bad=respond(bad),
                is_good_first=index % 2 == 1,
            )
        )
    return scenes

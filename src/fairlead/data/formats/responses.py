"""Decides where the prompt ends and the responses begin, in the same way for every format."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from fairlead.data.formats.base import Notes
from fairlead.data.formats.prompts import add_context
from fairlead.data.formats.turns import as_turns, split_system
from fairlead.data.sources import Dropped, Row
from fairlead.types import Conversation, Message, Response, build_response, remove_call_ids

PROMPTS_DIFFER = "prompts differ"
UNTRAINED_RESPONSE = "a response is marked as not to be learned"

Turns = Sequence[Message]


class Split(NamedTuple):
    prompt: Conversation
    responses: list[Response]


class _Joined(NamedTuple):
    turns: Turns
    prompt_length: int


def split_responses(prompt: Conversation, sides: Sequence[Turns], row: Row | None = None) -> Split | Dropped:
    """Return the prompt and one response for each of ``sides``, which are turns that end with the assistant.

    A side continues the prompt, or repeats it first. The turns that several sides share belong to the prompt, so the
    responses begin where the conversations differ. A side may repeat the question with the context of the ``row``.
    """
    if all(len(side) == 1 for side in sides):
        return Split(prompt, list(map(build_response, sides)))

    given = list(as_turns(prompt)) if prompt else []
    if all(side[:-1] == given for side in sides):  # Most published pairs are like this, and need no search.
        return Split(prompt, [build_response(side[-1:]) for side in sides])

    joined = [each for side in sides if (each := _join(given, side, row)) is not None]
    if len(joined) < len(sides):
        return Dropped(PROMPTS_DIFFER)

    conversations = [each.turns for each in joined]
    earliest = max(each.prompt_length for each in joined)
    start = _find_assistant(conversations[0], earliest) if len(sides) == 1 else _find_difference(conversations)
    if start is None or start < earliest:
        return Dropped(PROMPTS_DIFFER)
    shared = list(conversations[0][:start])
    return Split(prompt if shared == given else tuple(shared), [build_response(each[start:]) for each in conversations])


def split_at_last_question(turns: Turns) -> tuple[Turns, Turns]:
    """Return the prompt of a judged conversation, and all that the assistant did after the last user turn."""
    last_question = max((index for index, turn in enumerate(turns) if turn["role"] == "user"), default=len(turns) - 2)
    start = _find_assistant(turns, last_question + 1)
    return turns[:start], turns[start:]


def _find_assistant(turns: Turns, start: int) -> int:
    return next((index for index in range(start, len(turns)) if turns[index]["role"] == "assistant"), len(turns))


def _find_difference(conversations: Sequence[Turns]) -> int | None:
    """Return the index of the assistant turn at which the conversations part, or None if a question differs first."""
    first, *others = conversations
    last = min(map(len, conversations)) - 1
    differing = (index for index in range(last) if not all(is_same_turn(first[index], each[index]) for each in others))
    index = next(differing, last)

    # If the same call had different results, the call remains a part of each response.
    while index and any(each[index]["role"] == "tool" for each in conversations):
        index -= 1
    return index if all(each[index]["role"] == "assistant" for each in conversations) else None


def is_same_turn(first: Message, second: Message) -> bool:
    return first == second or (first["content"] == second["content"] and _identify(first) == _identify(second))


def _identify(turn: Message) -> dict[str, Any]:
    return remove_call_ids(turn) | {"counts": None}


def _join(prompt: Turns, side: Turns, row: Row | None) -> _Joined | None:
    """Return the whole conversation of a side, or None if the side responds to another prompt."""
    if not prompt or side[0]["role"] in ("assistant", "tool"):
        return _Joined([*prompt, *side], len(prompt))

    position = _find_repetition(prompt, side, row)
    if position is None:
        return None if prompt[-1]["role"] == "user" else _Joined([*prompt, *side], len(prompt))
    if side[position]["role"] == "system":
        return _Joined(side, position + 1)

    # Either of them may leave out the system prompt and the beginning of the conversation.
    systems, histories = zip(split_system(prompt[:-1]), split_system(side[:position]), strict=True)
    shorter, longer = sorted(histories, key=len)
    has_same_history = all(map(is_same_turn, reversed(shorter), reversed(longer)))
    if not has_same_history or not all(map(is_same_turn, *systems)):
        return None
    earlier = [*(systems[1] or systems[0]), *longer]
    return _Joined([*earlier, *side[position:]], len(earlier) + 1)


def _find_repetition(prompt: Turns, side: Turns, row: Row | None) -> int | None:
    """Return the position at which a side repeats the last turn of the prompt."""
    last = prompt[-1]
    with_context = "" if row is None else add_context(row, "", last["content"], Notes())
    texts = {last["content"], with_context} - {""}
    positions = [index for index, turn in enumerate(side[:-1]) if turn["content"] in texts or is_same_turn(turn, last)]

    # A short question such as "Why?" may occur several times.
    return min(positions, key=lambda index: abs(index - (len(prompt) - 1)), default=None)

"""Converts between a response and its turns, so that other code need not know in which form a record stores it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fairlead.types.records import Demonstration, Labelled, Message, Preference, Ranking, Record, Response


def list_responses(record: Record) -> tuple[Response, ...]:
    """Return the responses of a record, with the best first. A prompt and a plain text have none."""
    if isinstance(record, Preference):
        return record.chosen, record.rejected
    if isinstance(record, Demonstration | Labelled):
        return (record.response,)
    return record.responses if isinstance(record, Ranking) else ()


def map_responses[R: Record](change: Callable[[Response], Response], record: R) -> R:
    """Return the record with ``change`` applied to each of its responses."""
    if isinstance(record, Preference):
        return replace(record, chosen=change(record.chosen), rejected=change(record.rejected))
    if isinstance(record, Demonstration | Labelled):
        return replace(record, response=change(record.response))
    return replace(record, responses=tuple(map(change, record.responses))) if isinstance(record, Ranking) else record


def list_turns(response: Response) -> Sequence[Message]:
    """Return the turns of a response. The first and the last are the assistant's."""
    if isinstance(response, str):
        return (Message(role="assistant", content=response),)
    return response if isinstance(response, tuple) else (response,)


def build_response(turns: Sequence[Message]) -> Response:
    """Return the simplest form of a response that loses nothing of its turns."""
    if len(turns) > 1:
        return tuple(turns)
    return turns[0]["content"] if turns[0].keys() <= {"role", "content"} else turns[0]


def is_empty_response(response: Response) -> bool:
    """Return whether the assistant neither writes an answer nor calls a tool in its last turn."""
    if isinstance(response, str):
        return not response.strip()
    last = list_turns(response)[-1]
    return not last["content"].strip() and not last.get("tool_calls")


def remove_call_ids(turn: Mapping[str, Any]) -> dict[str, Any]:
    """Return a turn without the fields that only link a call to its result. They differ between copies of a turn."""
    fields = {key: value for key, value in turn.items() if key not in ("tool_call_id", "name")}
    if "tool_calls" in fields:
        fields["tool_calls"] = [{key: call[key] for key in call if key != "id"} for call in turn["tool_calls"]]
    return fields

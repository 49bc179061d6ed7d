"""Parses conversations: OpenAI messages, ShareGPT turns, typed content parts and tool calls."""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Any, cast

from fairlead.data.formats.base import Data, Notes, build_type_error, parse_boolean_label
from fairlead.data.sources import Row, clip
from fairlead.errors import DataError
from fairlead.images.rows import PART_TYPES, insert_images, read_columns, read_part
from fairlead.types import Conversation, Message, Tools
from fairlead.utils.label_parsing import normalise

_CALL_ROLES = ("function_call", "tool_call")
"""The content of such a message is a tool call, written as JSON."""
ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model", *_CALL_ROLES), "assistant"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "tool_response"), "tool"),
}
"""Maps the speaker names that data sets use to roles."""
_PLAIN_ROLES = ("system", "user", "assistant")
WEIGHT_FIELDS = ("loss_weight", "weight", "loss", "train")
"""Fields that mark whether a message is trained on, such as OpenAI's `weight`, ms-swift's `loss` and Axolotl's
`train`.
"""
FEEDBACK_FIELDS = ("annotation", "feedback", "rating", "thumbs")
_SINGLE_RESPONSES = ("response", "completion", "output")


def read_messages(row: Row, name: str, notes: Notes) -> list[Message]:
    """Return the messages in a field. Consecutive turns of one role are joined, and counted in ``notes``."""
    return _parse_turns(row, name, row.data[name], notes)


def _parse_turns(row: Row, name: str, value: Any, notes: Notes) -> list[Message]:
    system = None
    if isinstance(value, Mapping):
        if "messages" in value:  # As in LMFlow, or in a logged request.
            value, system = value["messages"], value.get("system")
        elif read_role(value):
            value = [value]
    if not isinstance(value, list | tuple):
        raise build_type_error(row, name, "a list of messages", value)
    if system is not None and not isinstance(system, str):
        raise build_type_error(row, "system", "text", system)

    turns: list[Message] = []
    for item in cast(list[Any], value):
        turn = _parse_message(row, name, item, notes)
        if turns and _can_join(turns[-1], turn):
            turns[-1]["content"] += f"\n\n{turn['content']}"
            notes["consecutive turns of one role joined"] += 1
        elif turns and item.get("role") == "tool_call" and turns[-1]["role"] == "assistant":
            # ms-swift writes each call as a message of its own, after the text of the same turn.
            turns[-1]["tool_calls"] = [*turns[-1].get("tool_calls", ()), *turn.get("tool_calls", ())]
        else:
            turns.append(turn)
    if system and system.strip() and turns and turns[0]["role"] != "system":
        turns.insert(0, Message(role="system", content=system))
    return turns


def read_response_turns(row: Row, name: str, notes: Notes) -> list[Message]:
    """Return the response in a field as messages."""
    return parse_response(row, name, row.data[name], notes)


def parse_response(row: Row, name: str, value: Any, notes: Notes) -> list[Message]:
    """Return a response as messages. It may be text, JSON to learn, one message, or several."""
    if isinstance(value, str | int | float) and not isinstance(value, bool):
        return [Message(role="assistant", content=str(value))]
    has_roles = isinstance(value, list) and bool(value) and read_role(value[0]) is not None
    if not has_roles and is_structured_answer(value) and (name in _SINGLE_RESPONSES or not _wraps_text(value)):
        notes[f"{name} written as JSON"] += 1
        return [Message(role="assistant", content=json.dumps(value, ensure_ascii=False, default=str))]
    if not isinstance(value, list | tuple | Mapping):
        raise build_type_error(row, name, "text", value)

    is_one_message = isinstance(value, Mapping) and "messages" not in value
    turns = remove_last_results(_parse_turns(row, name, [value] if is_one_message else value, notes), notes)
    if not turns or turns[-1]["role"] != "assistant":
        raise DataError(
            f"{row.place}: {name} does not end in an assistant turn: {clip(value)}",
            "a response must be text, or a list of messages whose last role is assistant",
        )
    return turns


def _wraps_text(value: Any) -> bool:
    """Return whether an object has a text next to other fields. Those may describe the text, as a score does."""
    return any(isinstance(item.get(key), str) for item in as_list(value) for key in ("text", "content", "response"))


def remove_last_results(turns: list[Message], notes: Notes) -> list[Message]:
    """Remove the tool results at the end of a response. No turn that follows them could learn from them."""
    size = len(turns)
    while size and turns[size - 1]["role"] == "tool":
        size -= 1
    if size < len(turns):
        notes["tool results after the last response removed"] += 1
    return turns[:size]


def is_messages(value: Any) -> bool:
    """Return whether a value is a message, a list of messages, or an object with such a list in `messages`."""
    items = as_list(value["messages"] if isinstance(value, Mapping) and "messages" in value else value)
    return bool(items) and all(map(read_role, items))


def read_role(item: Any) -> str | None:
    """Return the role of a message, or None for any other value, such as `{"role": "user", "name": "Ann"}`."""
    if not isinstance(item, Mapping) or item.keys().isdisjoint(("content", "value", "tool_calls", "function_call")):
        return None
    return _find_role(item.get("role", item.get("from")))


def _find_role(speaker: Any) -> str | None:
    if not isinstance(speaker, str):
        return None
    return ROLES.get(speaker) or ROLES.get(unicodedata.normalize("NFKC", speaker).strip().lower())


def is_structured_answer(value: Any) -> bool:
    """Return whether a value is an object or a list of objects, and not an attempt at messages or their parts."""

    def is_data(item: Any) -> bool:
        if not isinstance(item, Mapping) or "messages" in item or item.get("type") in ("text", *PART_TYPES):
            return False
        has_only_message_fields = any(item.keys() <= names for names in ({"role", "content"}, {"from", "value"}))
        return not (read_role(item) or (has_only_message_fields and item.keys() != {"value"}))

    return bool(as_list(value)) and all(map(is_data, as_list(value)))


def as_turns(prompt: Conversation) -> Sequence[Message]:
    return [Message(role="user", content=prompt)] if isinstance(prompt, str) else prompt


def split_system(turns: Sequence[Message]) -> tuple[Sequence[Message], Sequence[Message]]:
    """Return the system turn with which a conversation begins, if it has one, and the other turns."""
    size = int(bool(turns) and turns[0]["role"] == "system")
    return turns[:size], turns[size:]


def _can_join(before: Message, turn: Message) -> bool:
    same = before["role"] == turn["role"] and before["role"] in ("user", "assistant")
    return same and before.keys() | turn.keys() <= {"role", "content"}


def _parse_message(row: Row, name: str, item: Any, notes: Notes) -> Message:
    if (
        type(item) is dict
        and len(item) == 2
        and isinstance(item.get("content"), str)
        and item.get("role") in _PLAIN_ROLES
    ):
        return Message(role=item["role"], content=item["content"])  # Nearly all messages are already in this form.

    place = f"{row.place}: {name}"
    fields: Data = item if isinstance(item, Mapping) else {}
    speaker = fields.get("role", fields.get("from"))
    content = fields["content"] if "content" in fields else fields.get("value")
    role = _find_role(speaker)
    calls = _read_tool_calls(place, fields)
    if role is None or (content is None and role != "assistant"):
        raise _build_message_error(place, item)
    message = Message(role=role, content="")
    if isinstance(speaker, str) and speaker.lower() in _CALL_ROLES:
        calls += [_parse_tool_call(place, call) for call in as_list(_parse_json(place, content))]
    elif isinstance(content, str):
        message["content"] = content
    elif isinstance(content, list):
        calls += _read_parts(place, content, message, notes)
    elif content is not None:
        raise _build_message_error(place, item)
    reasoning = next((fields[key] for key in ("reasoning_content", "reasoning", "thinking") if fields.get(key)), None)
    if isinstance(reasoning, str):
        message["reasoning_content"] = reasoning
    if calls:
        message["tool_calls"] = calls
    for key in ("tool_call_id", "name") if role == "tool" else ():
        if isinstance(fields.get(key), str):
            message[key] = fields[key]
    if isinstance(fields.get("chat_template_kwargs"), dict):
        message["chat_template_kwargs"] = fields["chat_template_kwargs"]
    if len(fields) > 2:
        _apply_weight(place, fields, message, notes)
        _apply_attachments(place, fields, message, notes)
    return message


def _apply_attachments(place: str, fields: Data, message: Message, notes: Notes) -> None:
    """Read the images and the thumbs that chat applications store next to the text of a message."""
    files = [each for each in as_list(fields.get("files")) if isinstance(each, Mapping) and each.get("type") == "image"]
    markers = [*read_columns(fields, place), *(read_part(each, place) for each in files)]
    message["content"] = insert_images(message["content"], markers, place)

    for name in FEEDBACK_FIELDS if message["role"] == "assistant" else ():
        feedback = fields.get(name)
        rating = normalise(feedback.get("rating") if isinstance(feedback, Mapping) else feedback)
        if rating == "-1" or (parse_boolean_label(rating) is False and rating != "0"):  # Some write 0 for unrated.
            message["counts"] = False
            notes["a response with a thumb down is not learned"] += 1


def _build_message_error(place: str, item: object) -> DataError:
    return DataError(
        f"{place} contains {clip(item)}, which is not a message",
        'a message is {"role": "user", "content": "..."} or {"from": "human", "value": "..."}; the roles are '
        "system, user, assistant and tool",
    )


def _apply_weight(place: str, fields: Data, message: Message, notes: Notes) -> None:
    """Apply the fields that mark whether a message is trained on."""
    if fields.get("train_detail"):
        raise DataError(
            f"{place}: train_detail marks parts of a message, which is not supported: {clip(fields['train_detail'])}",
            'mark whole messages with "train": true or false',
        )
    marks = {name: fields[name] for name in WEIGHT_FIELDS if fields.get(name) is not None}
    for name, mark in marks.items():
        if parse_boolean_label(mark) is None:
            raise DataError(f"{place}: {name} is {mark!r}, but only the weights 0 and 1 are supported")
    is_excluded = fields.get("counts") is False or not all(map(parse_boolean_label, marks.values()))
    if message["role"] == "assistant" and is_excluded:
        message["counts"] = False
    elif message["role"] != "assistant" and any(map(parse_boolean_label, marks.values())):
        notes["weight 1 ignored on a turn that is not the assistant's"] += 1


def _read_parts(place: str, parts: list[Any], message: Message, notes: Notes) -> list[dict[str, Any]]:
    """Append the text parts of typed content to ``message``, and return the tool calls among the parts."""
    calls: list[dict[str, Any]] = []
    for part in parts:
        kind = part.get("type") if isinstance(part, Mapping) else None
        value = next((part[key] for key in ("value", "text", str(kind)) if key in part), None) if kind else None
        kind = "text" if kind in ("input_text", "output_text") else kind
        if kind == "tool_call":
            calls += [_parse_tool_call(place, call) for call in as_list(_parse_json(place, value))]
        elif kind in PART_TYPES:
            message["content"] += read_part(part, place)
        elif kind in ("text", "reasoning", "thinking") and isinstance(value, str):
            key = "content" if kind == "text" else "reasoning_content"
            message[key] = message.get(key, "") + value
        elif kind == "redacted_thinking":
            notes["encrypted reasoning is left out"] += 1
        else:
            media = isinstance(kind, str) and kind.removeprefix("input_").split("_")[0] in ("audio", "video")
            raise DataError(
                f"{place} contains a part of type {kind!r}, which is not supported: {clip(part)}",
                "Fairlead reads only text and images; remove these rows"
                if media
                else 'a part is {"type": "text", "text": "..."}, or has the type image, reasoning or tool_call',
            )
    return calls


def _read_tool_calls(place: str, fields: Data) -> list[dict[str, Any]]:
    calls = as_list(fields.get("tool_calls") or ())
    if fields.get("function_call"):  # This is OpenAI's legacy field.
        calls = [*calls, fields["function_call"]]
    return [_parse_tool_call(place, call) for call in calls]


def _parse_tool_call(place: str, call: Any) -> dict[str, Any]:
    function = call.get("function", call) if isinstance(call, Mapping) else None
    if not isinstance(function, Mapping) or not isinstance(function.get("name"), str):
        raise DataError(f"{place}: a tool call needs name and arguments, got {clip(call)}")
    arguments = function.get("arguments")
    for _ in range(2):  # Some data sets encode the arguments twice.
        if isinstance(arguments, str) and arguments.strip():
            arguments = _parse_json(place, arguments)
    arguments = arguments or {}
    if not isinstance(arguments, Mapping):
        raise DataError(f"{place}: arguments of a tool call must be an object, got {clip(arguments)}")
    identifier = {"id": call["id"]} if isinstance(call.get("id"), str) else {}
    return {**identifier, "type": "function", "function": {"name": function["name"], "arguments": dict(arguments)}}


def read_template_arguments(row: Row) -> dict[str, Any]:
    """Return the row's `chat_template_kwargs`."""
    arguments = _parse_json(f"{row.place}: chat_template_kwargs", row.data.get("chat_template_kwargs") or {})
    if not isinstance(arguments, Mapping):
        raise build_type_error(row, "chat_template_kwargs", 'an object such as {"enable_thinking": false}', arguments)
    return {name: value for name, value in arguments.items() if value is not None}


def read_tools(row: Row) -> Tools:
    """Return the row's tools. The column may be a list, a JSON string or empty."""
    value = row.data.get("tools")
    if isinstance(value, str):
        value = _parse_json(f"{row.place}: tools", value) if value.strip() else None
    tools: list[Mapping[str, Any]] = []
    for tool in as_list(value or ()):
        tool = _parse_json(f"{row.place}: tools", tool)
        if not isinstance(tool, Mapping) or not ("function" in tool or "name" in tool):
            raise DataError(f"{row.place}: tools must be function descriptions, got {clip(tool)}")
        tools.append(tool if "function" in tool else {"type": "function", "function": tool})
    return tuple(tools)


def as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]


def _parse_json(place: str, value: Any) -> Any:
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value)
    except ValueError as error:
        raise DataError(f"{place} contains a string that is not valid JSON ({error}): {clip(value)}") from error

"""Parses conversations: OpenAI messages, ShareGPT turns, typed content parts and tool calls."""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

from fairlead.data.formats.base import Data, Notes, Parsed, build_type_error, find_field, parse_boolean_label
from fairlead.data.sources import Dropped, Row, clip
from fairlead.errors import DataError
from fairlead.images.rows import PART_TYPES, insert_images, read_columns, read_part
from fairlead.types import Conversation, Demonstration, Labelled, Message, Prompt, Record, Text, Tools
from fairlead.utils.label_parsing import normalise

ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model", "function_call"), "assistant"),
    **dict.fromkeys(("tool", "function", "observation", "ipython"), "tool"),
}
"""Maps the speaker names that data sets use to roles."""
WEIGHT_FIELDS = ("loss_weight", "weight", "loss", "train")
"""Fields that mark whether a message is trained on, such as OpenAI's `weight`, ms-swift's `loss` and Axolotl's
`train`.
"""
FEEDBACK_FIELDS = ("annotation", "feedback", "rating", "thumbs")
UNTRAINED_RESPONSE = "a response is marked as not to be learned"


def parse_messages(row: Row, notes: Notes) -> Parsed:
    """Parse a conversation as a Demonstration of its last response, or as a Prompt if it ends in another role."""
    turns = read_messages(row, find_field(row.data, "messages|conversations|conversation"), notes)
    if not turns:
        return Dropped("no turns")
    if not turns[-1].get("counts", True):
        trained = [i for i, turn in enumerate(turns) if turn["role"] == "assistant" and turn.get("counts", True)]
        if not trained:
            return Dropped("every response has weight 0")
        turns = turns[: trained[-1] + 1]
        notes["turns after the last trained response removed"] += 1
    *prompt, response = turns
    if response["role"] != "assistant":
        return Prompt(tuple(turns), tools=read_tools(row))
    if not prompt:
        return Dropped("nothing before the response")
    is_text = response.keys() <= {"role", "content"}
    return Demonstration(tuple(prompt), response["content"] if is_text else response, read_tools(row))


def parse_labelled_messages(row: Row, notes: Notes) -> Parsed:
    """Parse a conversation whose last response is labelled good or bad, as KTO uses them."""
    turns = read_messages(row, find_field(row.data, "messages|conversations|conversation"), notes)
    if not turns or turns[-1]["role"] != "assistant":
        return Dropped("does not end in an assistant turn")
    if not turns[-1].get("counts", True):
        return Dropped(UNTRAINED_RESPONSE)
    response = get_response_text(turns[-1], notes)
    label = parse_boolean_label(row.data[find_field(row.data, "label|kto_tag")])
    assert label is not None  # `has_label` has checked this.
    return Dropped("a tool call is labelled") if response is None else Labelled(tuple(turns[:-1]), response, label)


def read_messages(row: Row, name: str, notes: Notes) -> list[Message]:
    """Return the messages in a field, preceded by the row's system prompt.

    LMFlow's ``{"messages": ...}`` is accepted too. Consecutive turns of one role are joined by a blank line and
    counted in ``notes``.
    """
    value = row.data[name]
    system = row.data.get("system") or row.data.get("system_prompt")
    if isinstance(value, Mapping) and "messages" in value:
        value, system = value["messages"], value.get("system")
    if not isinstance(value, list):
        raise build_type_error(row, name, "a list of messages", value)
    turns: list[Message] = []
    for item in cast(list[Any], value):
        turn = _parse_message(row, name, item, notes)
        if turns and _can_join(turns[-1], turn):
            turns[-1]["content"] += f"\n\n{turn['content']}"
            notes["consecutive turns of one role joined"] += 1
        else:
            turns.append(turn)
    if isinstance(system, str) and system.strip() and turns:
        if turns[0]["role"] != "system":
            turns.insert(0, Message(role="system", content=system))
        elif turns[0]["content"] != system:
            notes["system column ignored because the conversation has a system turn"] += 1
    elif system is not None and not isinstance(system, str):
        raise build_type_error(row, "system", "text", system)
    return turns


def read_response_turns(row: Row, name: str, notes: Notes) -> list[Message]:
    """Return a response as messages. The field may be text, one message, or messages that end in an assistant turn."""
    value = row.data[name]
    if isinstance(value, str | int | float) and not isinstance(value, bool):
        return [Message(role="assistant", content=str(value))]
    if name in ("response", "completion", "output") and is_structured_answer(value):
        notes[f"{name} written as JSON"] += 1
        return [Message(role="assistant", content=json.dumps(value, ensure_ascii=False, default=str))]
    if isinstance(value, Mapping) and "messages" not in value:
        turns = [_parse_message(row, name, value, notes)]
    elif isinstance(value, list | Mapping):
        turns = read_messages(row, name, notes)
    else:
        raise build_type_error(row, name, "text", value)
    if not turns or turns[-1]["role"] != "assistant":
        raise DataError(
            f"{row.place}: {name} does not end in an assistant turn: {clip(value)}",
            "a response must be text, or a list of messages whose last role is assistant",
        )
    return turns


def read_role(item: Any) -> str | None:
    """Return the role of a message, or None for any other value, such as `{"role": "user", "name": "Ann"}`."""
    if not isinstance(item, Mapping) or item.keys().isdisjoint(("content", "value", "tool_calls", "function_call")):
        return None
    return _find_role(item.get("role", item.get("from")))


def _find_role(speaker: Any) -> str | None:
    return ROLES.get(unicodedata.normalize("NFKC", speaker).strip().lower()) if isinstance(speaker, str) else None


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


def get_response_text(message: Message, notes: Notes) -> str | None:
    """Return the text of a response that is compared or labelled, or None if it is a tool call."""
    if message.get("tool_calls"):
        return None
    if "reasoning_content" in message:
        notes["reasoning of a compared response removed"] += 1
    return message["content"]


def _can_join(before: Message, turn: Message) -> bool:
    same = before["role"] == turn["role"] and before["role"] in ("user", "assistant")
    return same and before.keys() | turn.keys() <= {"role", "content"}


def _parse_message(row: Row, name: str, item: Any, notes: Notes) -> Message:
    place = f"{row.place}: {name}"
    fields: Data = item if isinstance(item, Mapping) else {}
    speaker = fields.get("role", fields.get("from"))
    content = fields["content"] if "content" in fields else fields.get("value")
    role = _find_role(speaker)
    calls = _read_tool_calls(place, fields)
    if role is None or (content is None and role != "assistant"):
        raise _build_message_error(place, item)
    message = Message(role=role, content="")
    if isinstance(speaker, str) and speaker.lower() == "function_call":
        calls += [_parse_tool_call(place, call) for call in as_list(_parse_json(place, content))]
    elif isinstance(content, str):
        message["content"] = content
    elif isinstance(content, list):
        calls += _read_parts(place, content, message)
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
    _apply_weight(place, fields, message, notes)
    if len(fields) > 2:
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
    if message["role"] == "assistant" and not all(map(parse_boolean_label, marks.values())):
        message["counts"] = False
    elif message["role"] != "assistant" and any(map(parse_boolean_label, marks.values())):
        notes["weight 1 ignored on a turn that is not the assistant's"] += 1


def _read_parts(place: str, parts: list[Any], message: Message) -> list[dict[str, Any]]:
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


def attach_template_arguments(record: Record, row: Row) -> Record:
    """Store the row's `chat_template_kwargs` in the first turn of the record's prompt."""
    arguments = _parse_json(f"{row.place}: chat_template_kwargs", row.data["chat_template_kwargs"])
    if not isinstance(arguments, Mapping):
        raise build_type_error(row, "chat_template_kwargs", 'an object such as {"enable_thinking": false}', arguments)
    arguments = {name: value for name, value in arguments.items() if value is not None}
    if isinstance(record, Text) or not record.prompt or not arguments:
        return record
    first_turn, *others = as_turns(record.prompt)
    return replace(record, prompt=({**first_turn, "chat_template_kwargs": arguments}, *others))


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

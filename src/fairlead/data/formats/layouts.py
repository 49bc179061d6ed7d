"""Flattens the layouts of annotation tools and published data sets into the fields that the formats expect.

Each converter returns the new fields, a `Dropped` to drop the row, or None if the row has another layout.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, cast

from fairlead.data.formats.base import Data, find_field, is_list_of, parse_literal, to_snake_case
from fairlead.data.formats.bedrock import convert_bedrock
from fairlead.data.formats.turns import read_role
from fairlead.data.formats.vertex import convert_vertex
from fairlead.data.sources import Dropped, Row
from fairlead.errors import DataError, describe_error
from fairlead.images import rows as images
from fairlead.utils.label_parsing import parse_label

NESTED_FIELDS = (
    *("conversation_a", "conversation_b", "trajectory", "summaries"),
    *("toolConfig", "contents", "systemInstruction", "system_instruction"),
)
"""The fields in which these layouts have lists or objects. A table stores them as text."""
_SURROGATE = re.compile("[\ud800-\udfff]")
_PROMPT_NAMES = ("prompt", "question", "query", "anchor", "instruction", "messages", "conversations")


def _convert_prodigy(data: Data) -> Data | Dropped | None:
    """Apply the annotator's decision, which Prodigy stores in the field `answer`."""
    has_response = not data.keys().isdisjoint(("response", "completion", "output", "messages"))
    is_decision = has_response or not data.keys().isdisjoint(("_task_hash", "text", "options", "chosen"))
    if not is_decision or data.get("answer") not in ("accept", "reject", "ignore"):
        return None
    fields = {name: value for name, value in data.items() if name != "answer"}
    if has_response and "label" not in data and "chosen" not in data and data["answer"] != "ignore":
        return fields | {"label": data["answer"]}
    if data["answer"] != "accept":
        return Dropped(f"marked {data['answer']} by the annotator")
    options = fields.get("options")
    accepted = fields.get("accept")
    if isinstance(options, list) and isinstance(accepted, list):
        texts = [option.get("text") for option in cast(list[Any], options)]
        scores = [float(option.get("id") in accepted) for option in cast(list[Any], options)]
        fields |= {"prompt": fields.get("prompt", fields.get("text")), "responses": texts, "scores": scores}
    return fields


def _convert_openai(data: Data) -> Data | None:
    """Extract the conversation and tools, which OpenAI's preference files store in the field `input`."""
    request = data.get("input")
    if not isinstance(request, Mapping) or "messages" not in request:
        return None
    fields = {name: value for name, value in data.items() if name != "input"}
    return {"tools": request.get("tools"), **fields, "prompt": request["messages"]}


def _convert_summaries(data: Data) -> Data | None:
    """Convert summarize_from_feedback, which has two summaries of a post and the index of the better one."""
    info = data.get("info")
    summaries = data.get("summaries")
    if not isinstance(info, Mapping) or not isinstance(summaries, list) or len(summaries) != 2:
        return None
    responses = {f"response_{index}": summary["text"] for index, summary in enumerate(cast(list[Any], summaries))}
    return {"prompt": info.get("post") or info.get("article"), **responses, "choice": data.get("choice")}


def _convert_webgpt(data: Data) -> Data | None:
    question = data.get("question")
    if not isinstance(question, Mapping) or "full_text" not in question:
        return None
    return {**data, "question": question["full_text"]}


def _convert_exchanges(data: Data) -> Data | None:
    """Convert a conversation that is a list of alternating texts (UltraChat, LIMA) or of {input, output} (Capybara)."""
    names = ("conversations", "conversation", "data")
    name = next((name for name in names if isinstance(data.get(name), list) and data[name]), None)
    if name is None or "chosen" in data:
        return None
    items = cast(list[Any], data[name])
    if len(items) > 1 and all(isinstance(item, str) for item in items):
        turns = _alternate_roles(items)
    elif all(isinstance(item, Mapping) and {"input", "output"} <= item.keys() for item in items):
        pairs = (("user", "input"), ("assistant", "output"))
        turns = [{"role": role, "content": item[key]} for item in items for role, key in pairs]
    else:
        return None
    return {**{key: value for key, value in data.items() if key != name}, "messages": turns}


def _convert_speaker_pairs(data: Data) -> Data | None:
    """Convert a conversation that is a list of {user, assistant} (the Cauldron) or of {user, bot} (MT-Bench-101)."""
    name = "texts" if "texts" in data else "history"
    items = data[name]
    has_prompt = any(to_snake_case(key) in _PROMPT_NAMES for key in data)
    if has_prompt or not is_list_of(items, Mapping) or not items or "user" not in items[0]:
        return None
    turns: list[dict[str, Any]] = []
    for item in items:
        response = item["bot"] if "bot" in item else item["assistant"]
        turns += [{"role": "user", "content": item["user"]}, {"role": "assistant", "content": response}]
    return {**{key: value for key, value in data.items() if key != name}, "messages": turns}


def _convert_image_paths(data: Data) -> Data | None:
    """Read a column of paths, unless the row has the images themselves."""
    if any(to_snake_case(name) in images.COLUMNS and data[name] is not None for name in data):
        return None
    return {**data, "images": data[find_field(data, "|".join(name for name in images.PATH_COLUMNS if name in data))]}


def _convert_arena_table(data: Data) -> Data | Dropped | None:
    """Convert Chatbot Arena's table, which has one flag per outcome and stores the turns as JSON lists."""
    flags = {"winner_model_a": "model_a", "winner_model_b": "model_b", "winner_tie": "tie"}
    winners = [winner for name, winner in flags.items() if parse_label(data.get(name))]
    fields = {name: value for name, value in data.items() if name not in flags}
    fields["winner"] = " and ".join(winners) or None

    columns = {name: _list_arena_texts(data.get(name)) for name in ("prompt", "response_a", "response_b")}
    if any(_SURROGATE.search(text) for texts in columns.values() for text in texts):
        return Dropped("text contains a lone surrogate")  # Tokenizers reject these, and JSON escapes can produce them.
    fields |= {name: texts[0] for name, texts in columns.items() if texts}

    questions = columns.pop("prompt")
    for name, answers in columns.items() if len(questions) > 1 else ():
        if len(answers) != len(questions):
            return Dropped("a question has no response")
        texts = [text for exchange in zip(questions, answers, strict=True) for text in exchange]
        fields[name] = _alternate_roles(texts)[1:]
    return fields


def _list_arena_texts(cell: Any) -> list[str]:
    texts = parse_literal(cell) if isinstance(cell, str) and cell.startswith(('["', "['", "[null")) else cell
    return [text or "" for text in cast(list[Any], texts)] if isinstance(texts, list) else []


def _alternate_roles(texts: list[str]) -> list[dict[str, Any]]:
    return [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]


def _convert_arena_conversations(data: Data) -> Data | Dropped | None:
    """Convert two complete conversations. MT-Bench's `turn` is the number of the exchange that was judged."""
    first, second = data["conversation_a"], data["conversation_b"]
    if str(data.get("turn")) == "1" and first[0].get("role") == "user":
        first = first[:2]
        second = second[:2]
    opening = next((index for index, turn in enumerate(first) if read_role(turn) == "assistant"), len(first))
    if opening == len(first) or read_role(first[-1]) == "user" or read_role(second[-1]) == "user":
        return Dropped("does not end in an assistant turn")
    return {**data, "prompt": first[:opening], "response_a": first, "response_b": second}


def _rename_prompt(data: Data) -> Data | Dropped | None:
    """Find the prompt of UltraInteract (`trajectory`) and of Argilla's Orca pairs (`input`), which also mark ties."""
    if data.get("status") == "tie":
        return Dropped("tie")
    name = "trajectory" if "trajectory" in data else "input"
    if not data.get(name) or any(str(key).strip().lower() in _PROMPT_NAMES for key in data):
        return None
    return {"prompt" if key == name else key: value for key, value in data.items()}


_LAYOUTS: tuple[tuple[str, str, Callable[[Data], Data | Dropped | None]], ...] = (
    ("answer", "Prodigy", _convert_prodigy),
    ("messages", "Bedrock", convert_bedrock),
    ("contents", "Vertex AI", convert_vertex),
    *((name, "RLAIF-V", _convert_image_paths) for name in images.PATH_COLUMNS),
    ("texts", "Cauldron", _convert_speaker_pairs),
    ("history", "MT-Bench-101", _convert_speaker_pairs),
    ("preferred_output", "OpenAI", _convert_openai),
    ("summaries", "summarize_from_feedback", _convert_summaries),
    ("question", "WebGPT", _convert_webgpt),
    *((name, "UltraChat", _convert_exchanges) for name in ("conversations", "conversation", "data")),
    ("winner_model_a", "Chatbot Arena", _convert_arena_table),
    ("conversation_a", "Chatbot Arena", _convert_arena_conversations),
    ("chosen", "UltraInteract", _rename_prompt),
)
"""For each layout: a field that identifies it, its name and its converter."""


def lift_fields(row: Row) -> dict[str, Any] | Dropped:
    """Return the row's flattened fields, or the reason to drop the row."""
    data = row.data
    for field, name, lift in _LAYOUTS:
        if field in data:
            try:
                lifted = lift(data)
            except (LookupError, TypeError, AttributeError, ValueError) as error:
                raise DataError(
                    f"{row.place}: the row has the field {field} of the {name} layout, but its other fields do not "
                    f"match that layout: {describe_error(error)}",
                    f"export the data again with all fields, or set data.ignore_columns=[{field}]",
                ) from error
            if isinstance(lifted, Dropped):
                return lifted
            data = data if lifted is None else dict(lifted)
    return data

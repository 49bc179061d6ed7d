"""Reads Amazon Bedrock's conversations, whose content blocks are those of the Converse API."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from fairlead.data.formats.base import Data, is_list_of, parse_literal
from fairlead.data.formats.rankings import build_comparison

_SCORES = {"preferred": 1, "non-preferred": 0}


def convert_bedrock(data: Data) -> Data | None:
    """Return the fields of a conversation, or of a comparison if its last turn has `candidates`."""
    if not _is_bedrock(data):
        return None
    fields = {name: value for name, value in data.items() if name not in ("schemaVersion", "toolConfig", "messages")}
    system = data.get("system")
    if isinstance(system, str) and system.startswith("["):  # A table stores the blocks as text.
        system = parse_literal(system)
    if isinstance(system, list):
        fields["system"] = "\n".join(block["text"] for block in system if "cachePoint" not in block)
    if tools := (data.get("toolConfig") or {}).get("tools"):
        fields["tools"] = [_convert_tool(tool["toolSpec"]) for tool in tools if "cachePoint" not in tool]

    *earlier, last = data["messages"]
    turns = [turn for message in earlier for turn in _convert_message(message["role"], message["content"])]
    if not (candidates := last.get("candidates")):
        return fields | {"messages": [*turns, *_convert_message(last["role"], last["content"])]}

    labels = [str(candidate["preferenceLabel"]).lower() for candidate in candidates]
    if unknown := set(labels) - _SCORES.keys():
        raise ValueError(f"preferenceLabel is {min(unknown)!r}, and not {' or '.join(_SCORES)}")
    responses = [list(_convert_message("assistant", candidate["content"])) for candidate in candidates]
    return fields | build_comparison(turns, responses, [_SCORES[label] for label in labels])


def _is_bedrock(data: Data) -> bool:
    """Unlike the parts of other APIs, Bedrock's blocks have no `type`."""
    messages = data["messages"]
    blocks = messages[0].get("content") if messages and is_list_of(messages, Mapping) else None
    return isinstance(blocks, list) and bool(blocks) and isinstance(blocks[0], Mapping) and "type" not in blocks[0]


def _convert_tool(spec: Data) -> Data:
    fields = {name: spec[name] for name in ("name", "description") if name in spec}
    return fields | ({"parameters": spec["inputSchema"]["json"]} if "inputSchema" in spec else {})


def _convert_message(role: str, blocks: list[Data]) -> Iterator[Data]:
    """Bedrock puts the results of tools into a user's message. Each becomes a turn of its own."""
    parts: list[Data] = []
    calls: list[Data] = []
    for block in blocks:
        if result := block.get("toolResult"):
            content = list(map(_convert_block, result["content"]))
            yield {"role": "tool", "content": content, "tool_call_id": result.get("toolUseId")}
        elif call := block.get("toolUse"):
            calls.append({"id": call.get("toolUseId"), "name": call["name"], "arguments": call.get("input")})
        elif "cachePoint" not in block:
            parts.append(_convert_block(block))
    if parts or calls or not blocks:
        yield {"role": role, "content": parts, "tool_calls": calls}


def _convert_block(block: Data) -> Data:
    if block.get("text") is not None:
        return {"type": "text", "text": block["text"]}
    if block.get("json") is not None:
        return {"type": "text", "text": json.dumps(block["json"], ensure_ascii=False)}
    if reasoning := block.get("reasoningContent"):
        if not reasoning.get("reasoningText") and "redactedContent" in reasoning:
            return {"type": "redacted_thinking"}
        return {"type": "reasoning", "text": reasoning["reasoningText"]["text"]}
    if image := block.get("image"):
        source: Any = image["source"]
        if isinstance(source.get("bytes"), str):
            return {"type": "image", "base64": source["bytes"]}
        return {"type": "image", "image": source.get("bytes") or source["s3Location"]["uri"]}
    return {"type": next(iter(block), None)}  # The reader of messages refuses it by this name.

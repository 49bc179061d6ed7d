"""Reads the files with which Vertex AI tunes Gemini: conversations, and completions with a score."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from fairlead.data.formats.base import Data, is_list_of, to_snake_case
from fairlead.data.formats.rankings import build_comparison
from fairlead.data.formats.turns import as_list


def convert_vertex(data: Data) -> Data | None:
    """Return the fields of a conversation, or of a comparison if the row has `completions`."""
    contents = data["contents"]
    if not contents or not is_list_of(contents, Mapping) or "parts" not in contents[0]:
        return None
    own = ("contents", "system_instruction", "tools", "completions")
    fields = {name: value for name, value in data.items() if to_snake_case(name) not in own}
    request = _rename_keys(data)
    if instruction := request.get("system_instruction"):
        fields["system"] = "\n".join(part["text"] for part in instruction["parts"])
    if tools := request.get("tools"):
        declarations = [each for tool in as_list(tools) for each in _rename_keys(tool)["function_declarations"]]
        fields["tools"] = list(map(_convert_declaration, declarations))

    turns = [turn for content in contents for turn in _convert_content(content)]
    if not (completions := request.get("completions")):
        return fields | {"messages": turns}
    responses = [list(_convert_content({"role": "model", **each["completion"]})) for each in completions]
    return fields | build_comparison(turns, responses, [each.get("score") for each in completions])


def _rename_keys(fields: Data) -> dict[str, Any]:
    """The API accepts each name in camel case and in snake case."""
    return {to_snake_case(name): value for name, value in fields.items() if value is not None}


def _convert_declaration(declaration: Data) -> Data:
    """Return a tool as an OpenAI client would send it, which has no schema of its result."""
    fields = _rename_keys(declaration)
    tool = {name: fields[name] for name in ("name", "description") if name in fields}
    if "parameters_json_schema" in fields:
        tool["parameters"] = fields["parameters_json_schema"]
    elif "parameters" in fields:
        tool["parameters"] = _convert_schema(fields["parameters"])
    return tool


def _convert_schema(schema: Data) -> dict[str, Any]:
    """Google writes the types of JSON Schema in capitals. Names, examples and allowed values stay as they are."""
    converted = {name: value for name, value in schema.items() if value is not None}
    for name, value in converted.items():
        if name == "type" and isinstance(value, str):
            converted[name] = value.lower()
        elif name in ("properties", "defs", "$defs"):
            converted[name] = {key: _convert_schema(each) for key, each in value.items() if each is not None}
        elif name in ("anyOf", "any_of"):
            converted[name] = list(map(_convert_schema, value))
        elif name in ("items", "additionalProperties", "additional_properties") and isinstance(value, Mapping):
            converted[name] = _convert_schema(value)
    return converted


def _convert_content(content: Data) -> Iterator[Data]:
    parts: list[Data] = []
    calls: list[Data] = []
    for part in map(_rename_keys, content["parts"]):
        if result := part.get("function_response"):
            text = json.dumps(result["response"], ensure_ascii=False)
            yield {"role": "tool", "content": text, "name": result.get("name"), "tool_call_id": result.get("id")}
        elif call := part.get("function_call"):
            calls.append({"id": call.get("id"), "name": call["name"], "arguments": call.get("args")})
        else:
            parts.append(_convert_part(part))
    if parts or calls or not content["parts"]:
        yield {"role": content.get("role") or "user", "content": parts, "tool_calls": calls}


def _convert_part(part: Data) -> Data:
    if "text" in part:
        return {"type": "reasoning" if part.get("thought") else "text", "text": part["text"]}
    file = _rename_keys(part.get("inline_data") or part.get("file_data") or {})
    kind = file.get("mime_type", "").partition("/")[0] or next(iter(part), None)
    if kind != "image":
        return {"type": kind}  # The reader of messages refuses it by this name.
    return {"type": "image", "base64": file["data"]} if "data" in file else {"type": "image", "image": file["file_uri"]}

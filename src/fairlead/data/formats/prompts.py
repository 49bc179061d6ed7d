"""Assembles the prompt of a row from its system prompt, its history, its question and its context.

A format reads only the question. `complete_prompt` then adds the other columns, in the same way for every format.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from fairlead.data.formats.base import (
    ALPACA_EXTRAS,
    PROMPT_EXTRAS,
    Data,
    Notes,
    build_type_error,
    find_field,
    is_list_of,
    read_string,
)
from fairlead.data.formats.transcripts import read_prompt
from fairlead.data.formats.turns import (
    as_turns,
    is_messages,
    read_messages,
    read_template_arguments,
    read_tools,
    split_system,
)
from fairlead.data.sources import Dropped, Row
from fairlead.errors import DataError
from fairlead.types import Conversation, Message, Record, Text

PROMPTS = "prompt|question|instruction|query"
_CONTEXT_FIELDS = ("input", "context")
_ADDED_FIELDS = frozenset(("system", "system_prompt", "history", *_CONTEXT_FIELDS, "tools", "chat_template_kwargs"))
_NO_INPUT = re.compile(r"\W*(?:no\W?input|(?<=<)none(?=>))\W*", re.IGNORECASE)


def read_question(row: Row, names: str, notes: Notes) -> Conversation:
    """Return the first of the fields ``names``, which may be text, a transcript or messages."""
    name = find_field(row.data, names)
    if isinstance(row.data[name], list | tuple | Mapping):
        return tuple(read_messages(row, name, notes))
    text = read_string(row, name)
    return text if name == "instruction" else read_prompt(text, notes)


def check_question(row: Row, question: Conversation) -> Dropped | None:
    """Return the reason to drop a row that gives the model nothing to respond to."""
    if not isinstance(question, str):
        return None if question else Dropped("nothing before the response")
    has_text = question.strip() or add_context(row, "", question, Notes()) != question
    return None if has_text else Dropped("empty prompt")


def complete_prompt(record: Record, row: Row, names: str, notes: Notes) -> Record:
    """Give a record the rest of its prompt, and the tools. Its question was read from one of the fields ``names``."""
    if isinstance(record, Text) or _ADDED_FIELDS.isdisjoint(row.data):
        return record
    prompt = assemble_prompt(row, find_field(row.data, names), record.prompt, notes)
    return replace(record, prompt=prompt, tools=read_tools(row))


def select_prompt_fields(data: Data, names: str, prompt: Conversation) -> dict[str, Any]:
    """Return `Prompt.prompt_fields` for a row whose question was read from one of the fields ``names``."""
    fields = {name: data[name] for name in (*PROMPT_EXTRAS, *ALPACA_EXTRAS) if name in data}
    source = find_field(data, names)
    question = data[source]
    if isinstance(question, str):
        is_kept = source in PROMPTS.split("|") and (source, question) != ("prompt", prompt)
    else:  # Only plain messages are kept, because other parts may be images.
        is_plain = is_list_of(question, dict) and all(isinstance(turn.get("content"), str) for turn in question)
        is_kept = source == "prompt" and is_plain and tuple(question) != prompt
    return fields | ({source: question} if is_kept else {})


def assemble_prompt(row: Row, source: str, question: Conversation, notes: Notes) -> Conversation:
    """Return the system prompt, the history and the question with its context. Each of them occurs only once."""
    question = add_context(row, source, question, notes)
    own_system, turns = split_system(as_turns(question))
    earlier_system, history = split_system(_read_history(row, source, notes))
    if _list_contents(turns[: len(history)]) == _list_contents(history):
        history = []  # The question is the whole conversation.

    systems = [*own_system, *earlier_system, *_read_system_turn(row)]
    if len(set(_list_contents(systems))) > 1:
        notes["system column ignored because the conversation has a system turn"] += 1

    prompt = [*systems[:1], *history, *turns]
    if prompt and question and (arguments := read_template_arguments(row)):
        prompt[0] = {**prompt[0], "chat_template_kwargs": arguments}
    elif len(prompt) == 1 and isinstance(question, str):
        return question
    return tuple(prompt)


def add_context(row: Row, source: str, question: Conversation, notes: Notes) -> Conversation:
    """Append the columns `input` and `context` to the last user turn, unless the question contains them already."""
    for name in _CONTEXT_FIELDS:
        text = "" if name == source else _read_context(row, name, source, notes)
        if not text.strip():
            continue

        contents = _list_contents(as_turns(question))
        if source == "instruction":  # An instruction may quote a short input, and still needs it in its own place.
            is_new = not any(content.endswith(f"\n\n{text}") for content in contents)
        else:
            is_new = not any(text.strip() in content for content in contents)
            notes.update([f"{name} joined to the {source}"] if is_new else [])
        if is_new:
            question = _append_to_question(row, name, question, text)
    return question


def _read_context(row: Row, name: str, source: str, notes: Notes) -> str:
    """Other values than text are not context. They may be the input of a test, which only the reward reads."""
    value = row.data.get(name)
    if name == "context" and is_list_of(value, str):
        return "\n".join(row.data[name])
    if source != "instruction" or value is None or is_messages(value):
        return value if isinstance(value, str) else ""

    text = read_string(row, name)
    if _NO_INPUT.fullmatch(text):
        notes["placeholder for an empty input removed"] += 1
        return ""
    return text


def _append_to_question(row: Row, name: str, question: Conversation, text: str) -> Conversation:
    if isinstance(question, str):
        return f"{question}\n\n{text}"
    for index, turn in reversed(list(enumerate(question))):
        if turn["role"] == "user":
            return (*question[:index], {**turn, "content": f"{turn['content']}\n\n{text}"}, *question[index + 1 :])
    raise DataError(
        f"{row.place}: the row has the column {name}, but no user message to append it to",
        f"put its text into a message, or set data.ignore_columns=[{name}]",
    )


def _read_history(row: Row, source: str, notes: Notes) -> list[Message]:
    """Return the turns before the question. A context that consists of messages is such a history too."""
    turns: list[Message] = []
    for name in ("history", *_CONTEXT_FIELDS):
        value = row.data.get(name)
        if name == source or not value:
            continue
        if is_messages(value):
            turns += read_messages(row, name, notes)
        elif name == "history":
            if not is_list_of(value, list, tuple) or not all(
                is_list_of(each, str) and len(each) == 2 for each in value
            ):
                raise build_type_error(row, name, "a list of messages, or of [question, answer]", value)
            for question, answer in value:
                turns += [Message(role="user", content=question), Message(role="assistant", content=answer)]
    return turns


def _read_system_turn(row: Row) -> list[Message]:
    system = read_string(row, "system" if row.data.get("system") else "system_prompt", default="")
    return [Message(role="system", content=system)] if system.strip() else []


def _list_contents(turns: Sequence[Message]) -> list[str]:
    return [turn["content"] for turn in turns]

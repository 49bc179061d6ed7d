"""Parses transcripts, which store a whole conversation in one string, as HH-RLHF and LMFlow do."""

from __future__ import annotations

import re

from fairlead.data.formats.base import Data, Notes, Parsed, find_field, read_string
from fairlead.data.reading.hh import HASH_TURN, MARKER, TURN, split_turns
from fairlead.data.sources import Dropped, Row
from fairlead.types import Conversation, Demonstration, Message, Prompt

_HELPSTEER_TURN = re.compile(r"\n?<extra_id_1>(User|Assistant)\n")
"""The separator between the turns of a HelpSteer prompt."""
_AWAITS_RESPONSE = re.compile(r"(?:\n\n|###\s?)Assistant:\s*\Z")


def detect_turn_marker(text: object) -> re.Pattern[str] | None:
    """Return the pattern of the turn marker with which ``text`` begins, or None if it is not a transcript."""
    if not isinstance(text, str):
        return None
    start = text.lstrip()
    if start.startswith("Human:"):
        return TURN
    return HASH_TURN if HASH_TURN.match(start) else None


def is_transcript(data: Data) -> bool:
    return detect_turn_marker(data.get(find_field(data, "text|chosen"))) is not None


def read_transcript(text: str, notes: Notes) -> list[Message] | Dropped:
    """Return the turns of a transcript, or the reason why it is invalid.

    A marker inside a turn is kept as text and counted in ``notes``.
    """
    style = detect_turn_marker(text) or TURN
    turns = split_turns(text, style)
    if not isinstance(turns, Dropped) and any(MARKER.search(turn["content"]) for turn in turns):
        notes["marker inside a turn"] += 1
    return turns


def read_prompt(prompt: Conversation, notes: Notes) -> Conversation:
    """Split a prompt into turns if it is a transcript that awaits a response. Return other prompts unchanged."""
    if isinstance(prompt, str) and len(pieces := _HELPSTEER_TURN.split(prompt)) > 1:
        roles = ["user", *("user" if speaker == "User" else "assistant" for speaker in pieces[1::2])]
        return tuple(Message(role=role, content=text.strip()) for role, text in zip(roles, pieces[::2], strict=True))
    if (
        not isinstance(prompt, str)
        or detect_turn_marker(prompt) is None
        or not (end := _AWAITS_RESPONSE.search(prompt))
    ):
        return prompt
    turns = split_turns(prompt[: end.start()], detect_turn_marker(prompt) or TURN)
    if isinstance(turns, Dropped):
        return prompt
    notes["prompt written as a transcript, read as turns"] += 1
    return tuple(turns)


def parse_transcript(row: Row, notes: Notes) -> Parsed:
    """Parse a transcript as a Demonstration of its last response, or as a Prompt if it ends in a user turn."""
    turns = read_transcript(read_string(row, "text|chosen"), notes)
    if isinstance(turns, Dropped):
        return turns
    if turns[-1]["role"] == "user":
        return Prompt(tuple(turns))
    return Demonstration(tuple(turns[:-1]), turns[-1]["content"])

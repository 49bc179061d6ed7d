"""Parses Anthropic's HH-RLHF transcripts into a prompt and two responses.

A turn begins only at ``Human:`` or ``Assistant:`` after a blank line, or at the start of the text. The data contains
responses such as ``Assistant: Human: OK, I understand``. A marker inside a turn remains part of its text, because
splitting there would attribute words to the wrong speaker. A response that itself contains a blank line followed by
a marker is indistinguishable from a new turn, and is read as one.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from fairlead.data.sources import Counts, Dropped, clip, read_rows
from fairlead.errors import DataError

if TYPE_CHECKING:
    from fairlead.types import Message

TURN = re.compile(r"(?:\A\s*|\n\n)(Human|Assistant):")
HASH_TURN = re.compile(r"###\s?(Human|Assistant):")
"""The turn marker of LMFlow and Guanaco, which begins a turn at any position."""
MARKER = re.compile(r"\b(?:Human|Assistant):")
_ROLES = {"Human": "user", "Assistant": "assistant"}
_SPEAKERS = {role: speaker for speaker, role in _ROLES.items()}


class Pair(NamedTuple):
    """The turns before the last response, and the two alternative responses."""

    prompt: list[Message]
    chosen: str
    rejected: str


def split_turns(transcript: str, marker: re.Pattern[str] = TURN) -> list[Message] | Dropped:
    """Return the turns of a transcript, or the reason why it is invalid.

    The last turn may have either role and may be empty.
    """
    before, *pieces = marker.split(transcript.replace("\r\n", "\n"))
    if not pieces:
        return Dropped("no turn markers")
    turns: list[Message] = [
        {"role": _ROLES[speaker], "content": content.strip()}
        for speaker, content in zip(pieces[::2], pieces[1::2], strict=True)
    ]
    roles = [turn["role"] for turn in turns]
    if before.strip():
        return Dropped("text before the first turn")
    if any(role == following for role, following in pairwise(roles)):
        return Dropped("two turns of the same role running")
    if roles[0] != "user":
        return Dropped("does not begin with a human turn")
    return turns if all(turn["content"] for turn in turns[:-1]) else Dropped("empty turn in the prompt")


def parse_turns(transcript: str) -> list[Message] | Dropped:
    """Return the turns of a transcript that ends in a response, or the reason why it is invalid."""
    turns = split_turns(transcript)
    if isinstance(turns, Dropped):
        return turns
    if turns[-1]["role"] != "assistant":
        return Dropped("does not end in an assistant turn")
    return turns if turns[-1]["content"] else Dropped("empty response")


def parse_pair(chosen: str, rejected: str) -> Pair | Dropped:
    """Return two transcripts as a pair, or the reason why they do not form one.

    The shared prompt consists of whole turns, not of the longest common prefix.
    """
    chosen_turns = parse_turns(chosen)
    rejected_turns = parse_turns(rejected)
    if isinstance(chosen_turns, Dropped):
        return chosen_turns
    if isinstance(rejected_turns, Dropped):
        return rejected_turns
    if chosen_turns[:-1] != rejected_turns[:-1]:
        return Dropped("prompts differ")
    if chosen_turns == rejected_turns:
        return Dropped("chosen equal to rejected")
    return Pair(chosen_turns[:-1], chosen_turns[-1]["content"], rejected_turns[-1]["content"])


def read_pairs(paths: Iterable[Path], counts: Counts) -> Iterator[Pair]:
    """Yield the usable pairs in HH-RLHF files. Raises DataError for a row that lacks a transcript."""
    seen: set[str] = set()
    for row in (row for path in paths for row in read_rows(path)):
        counts.read += 1
        for name in ("chosen", "rejected"):
            if not isinstance(row.data.get(name), str):
                raise DataError(
                    f"{row.place}: {name} must be a transcript, got {clip(row.data.get(name))}",
                    'a row of HH-RLHF looks like {"chosen": "\\n\\nHuman: ...\\n\\nAssistant: ...", ...}',
                )
        pair = parse_pair(row.data["chosen"], row.data["rejected"])
        if isinstance(pair, Dropped):
            counts.dropped[pair.reason] += 1
            continue
        identity = json.dumps(pair)
        if identity in seen:
            counts.dropped["duplicate pair"] += 1
            continue
        seen.add(identity)
        counts.kept += 1
        texts = (*(turn["content"] for turn in pair.prompt), pair.chosen, pair.rejected)
        counts.notes["marker inside a turn"] += any(MARKER.search(text) is not None for text in texts)
        yield pair


def format_transcript(prompt: Sequence[Message], response: str) -> str:
    """Format a conversation as an HH-RLHF transcript, without the leading blank line."""
    turns = [f"{_SPEAKERS[turn['role']]}: {turn['content']}" for turn in prompt]
    return "\n\n".join([*turns, f"Assistant: {response}"])

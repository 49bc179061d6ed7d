"""Defines how an image appears in the text of a prompt and in its token ids."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from fairlead.errors import DataError
from fairlead.types import Conversation, Message, Prompt

DIGITS_PER_ID = 7
DIGEST_LENGTH = 21
HEADER_LENGTH = DIGEST_LENGTH // DIGITS_PER_ID + 1
"""The first ids of an image spell its digest. All later ones are its size."""
MARKER = re.compile(rf"<\|image_([0-9a-f]{{{DIGEST_LENGTH}}})\|>")


class ImageKey(NamedTuple):
    """Everything that a model's features of an image depend on. ``size`` is `data.image_size`."""

    digest: str
    size: int

    def to_ids(self, count: int) -> list[int]:
        """Return the ids that take the place of the image's ``count`` placeholder tokens."""
        if count < HEADER_LENGTH:
            raise DataError(f"an image has only {count} tokens", hint="enlarge it, or raise data.image_size")
        starts = range(0, DIGEST_LENGTH, DIGITS_PER_ID)
        ids = [-1 - int(self.digest[start : start + DIGITS_PER_ID], 16) for start in starts]
        return ids + [-self.size] * (count - len(ids))

    @classmethod
    def from_ids(cls, ids: Sequence[int]) -> ImageKey:
        *parts, size = ids[:HEADER_LENGTH]
        return cls("".join(f"{-1 - part:0{DIGITS_PER_ID}x}" for part in parts), -size)


def to_marker(digest: str) -> str:
    return f"<|image_{digest}|>"


def list_digests(prompt: Conversation) -> list[str]:
    if isinstance(prompt, str):
        return MARKER.findall(prompt)
    return [digest for turn in prompt for digest in MARKER.findall(turn["content"])]


def substitute(pattern: re.Pattern[str], texts: Iterable[str], prompt: Conversation) -> Any:
    """Replace the matches in a prompt by the ``texts``, in order."""
    remaining = iter(texts)
    if isinstance(prompt, str):
        return pattern.sub(lambda _: next(remaining), prompt)
    turns: list[Message] = [{**turn, "content": substitute(pattern, remaining, turn["content"])} for turn in prompt]
    return tuple(turns)


def split_parts(text: str) -> list[dict[str, Any]]:
    """Return a text as the typed content that chat templates read. An image part has the image's `digest`."""
    parts: list[dict[str, Any]] = []
    for index, piece in enumerate(MARKER.split(text)):
        if index % 2:
            parts.append({"type": "image", "digest": piece})
        elif piece:
            parts.append({"type": "text", "text": piece})
    return parts


def swap_images(prompts: Sequence[Prompt]) -> list[Prompt]:
    """Replace each image by the next different one among the prompts."""
    digests = list(dict.fromkeys(digest for each in prompts for digest in list_digests(each.prompt)))
    successors = dict(zip(digests, digests[1:] + digests[:1], strict=True))
    swapped: list[Prompt] = []
    for each in prompts:
        markers = [to_marker(successors[digest]) for digest in list_digests(each.prompt)]
        swapped.append(replace(each, prompt=substitute(MARKER, markers, each.prompt)))
    return swapped


def has_image_ids(ids: Sequence[int]) -> bool:
    return min(ids, default=0) < 0


def keep_last(ids: tuple[int, ...], length: int) -> tuple[int, ...]:
    """Remove the oldest tokens beyond ``length``. Images stay whole, so the result can be longer."""
    start = max(0, len(ids) - length)
    first_image = next((index for index in range(start) if ids[index] < 0), start)
    return ids[first_image:]


def hide_markers(text: str) -> str:
    """Return a prompt as it is shown to people."""
    return MARKER.sub("[image] ", text)

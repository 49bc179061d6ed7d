"""Shows one record as the model will see it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import groupby, islice
from typing import TYPE_CHECKING, Any

from fairlead.data.rendering.branches import list_rows
from fairlead.data.rendering.trees import LengthCounts
from fairlead.errors import FairleadError
from fairlead.types import Prompt

if TYPE_CHECKING:
    from fairlead.data.rendering.render import Renderer

NUM_TRIED_RECORDS = 8
PROMPT_END_CHARACTERS = 120
RESPONSE_END_CHARACTERS = 40
"""A long text is shown by this many characters at each of its ends. Those of a prompt are mostly its template."""


def describe_example(renderer: Renderer, records: Sequence[Any]) -> str | None:
    """Return the decoded tokens of one of the first records, if it is short enough to train on."""
    with suppress(FairleadError):  # Rendering all records reports that, with the place of the row.
        return find_example(renderer, islice(records, NUM_TRIED_RECORDS))[0]
    return None


def find_example(renderer: Renderer, records: Iterable[Any]) -> tuple[str | None, LengthCounts]:
    """Return the decoded tokens of the first record that fits, and why those before it are dropped."""
    counts = LengthCounts()
    for record in records:
        if parts := _render(renderer, record, counts):
            first, *responses = [_decode(renderer, ids) for ids in parts if ids]
            first = _shorten(first, PROMPT_END_CHARACTERS)
            responses = [_shorten(response, RESPONSE_END_CHARACTERS) for response in responses]
            return f"{first}, followed by {' or '.join(responses)}" if responses else first, counts
    return None, counts


def _render(renderer: Renderer, record: Any, counts: LengthCounts) -> list[Sequence[int]]:
    if isinstance(record, Prompt):
        return [ids for ids in renderer.prompt_ids([record]) if renderer.check_prompt_length(ids, counts)]
    trees, _, own_counts = renderer.limited([record])
    counts.add(own_counts)
    parts: list[Sequence[int]] = []
    for tree in trees[-1:]:
        responses = list(zip(tree.responses, tree.inserts, strict=True))[:2]
        parts = [tree.prompt, *(list_rows(*response)[-1].ids for response in responses)]
    return parts


def _decode(renderer: Renderer, ids: Sequence[int]) -> str:
    """The tokens of an image have negative ids."""
    groups = groupby(ids, key=lambda token: token < 0)
    return "".join("<image>" if is_image else renderer.tokenizer.decode(list(group)) for is_image, group in groups)


def _shorten(text: str, end_length: int) -> str:
    return repr(text if len(text) <= 2 * end_length else f"{text[:end_length]} ... {text[-end_length:]}")

"""Shows one record as the model will see it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby, islice
from typing import TYPE_CHECKING, Any

from fairlead.errors import FairleadError
from fairlead.types import Prompt

if TYPE_CHECKING:
    from fairlead.data.rendering.render import Renderer

NUM_TRIED_RECORDS = 8
END_CHARACTERS = 120
"""A long text is shown by this many characters at each of its ends."""


def describe_example(renderer: Renderer, records: Sequence[Any]) -> str | None:
    """Return the decoded tokens of the first record that is short enough to train on."""
    for record in islice(records, NUM_TRIED_RECORDS):
        with suppress(FairleadError):  # Rendering all records reports that, with the place of the row.
            if parts := _render(renderer, record):
                first, *responses = [_shorten(_decode(renderer, ids)) for ids in parts if ids]
                return f"{first}, followed by {' or '.join(responses)}" if responses else first
    return None


def _render(renderer: Renderer, record: Any) -> list[Sequence[int]]:
    if isinstance(record, Prompt):
        return [ids for _, ids in renderer.prompts([record])[0]]
    return [ids for tree in renderer.limited([record])[0] for ids in (tree.prompt, *tree.responses[:2])]


def _decode(renderer: Renderer, ids: Sequence[int]) -> str:
    """The tokens of an image have negative ids."""
    groups = groupby(ids, key=lambda token: token < 0)
    return "".join("<image>" if is_image else renderer.tokenizer.decode(list(group)) for is_image, group in groups)


def _shorten(text: str) -> str:
    return repr(text if len(text) <= 2 * END_CHARACTERS else f"{text[:END_CHARACTERS]} ... {text[-END_CHARACTERS:]}")

"""Finds the good responses of a file of feedback that are just like its bad ones. Most have a wrong label."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from fairlead.data.filtering.filters import get_turn_texts
from fairlead.data.rendering.templates import render_turn
from fairlead.images.markers import hide_markers
from fairlead.results.diagnostics.classifier import MIDPOINT, Exchange, place_responses
from fairlead.types import Labelled, Preference, list_responses, list_turns

DISPUTED = "a good response that is just like the bad ones"
"""The reason under which such records are counted as dropped."""
MAX_RECORDS = 1000
"""The classifier is fitted to at most this many records at a time, because its time grows with their cube."""
MAX_POSITION = MIDPOINT / 2
"""A response near the midpoint is only hard to tell. A disputed one is nearer to the bad responses than to that."""


def find_disputed(records: Sequence[Preference | Labelled]) -> NDArray[np.bool_]:
    """Return for each record whether it has a good response, and the other records contradict all its labels."""
    is_disputed = np.zeros(len(records), bool)
    for part in divide_records(len(records)):
        owners, examples, labels = zip(*list_examples(records, part), strict=True)
        positions = place_responses(examples, labels)
        if positions is None:  # The parts are alike, so wording and length would not explain the others either.
            break

        # A chosen response may be poor and still the better of two, so the rejected one must look good too.
        contradicts_label = np.where(labels, positions < MAX_POSITION, positions > MIDPOINT)
        is_disputed[list(compress(owners, labels))] = True
        is_disputed[list(compress(owners, ~contradicts_label))] = False
    return is_disputed


def find_disputed_among(
    heldout: Sequence[Preference | Labelled], training: Sequence[Preference | Labelled]
) -> NDArray[np.bool_]:
    """Return the same for held-out records, which may be too few to tell by themselves."""
    sample = [training[index] for part in divide_records(len(training))[:1] for index in part]
    return find_disputed([*heldout, *sample])[: len(heldout)]


def is_explained_by_wording(records: Sequence[Preference | Labelled]) -> bool:
    """Return whether wording and length tell the good responses of the records from the bad ones."""
    _, examples, labels = zip(*list_examples(records, divide_records(len(records))[0]), strict=True)
    return place_responses(examples, labels) is not None


def divide_records(num_records: int) -> list[range]:
    """Return the indices of each part. A part has records from all over the file, which may be sorted."""
    num_parts = math.ceil(num_records / MAX_RECORDS)
    return [range(first, num_records, num_parts) for first in range(num_parts)]


def list_examples(records: Sequence[Preference | Labelled], part: range) -> Iterator[tuple[int, Exchange, bool]]:
    """Yield each response of a part with the index of its record, and with whether it is good."""
    for index in part:
        record = records[index]
        prompt = hide_markers(get_turn_texts(record.prompt)[-1])  # The check stores this part of a prompt.
        labels = [record.label] if isinstance(record, Labelled) else [True, False]
        for response, label in zip(list_responses(record), labels, strict=True):
            # The check samples one turn, so it is compared with the first.
            yield index, Exchange(prompt, render_turn(list_turns(response)[0])), label

"""Computes statistics of records: lengths, padding, shared prompts, labels, length bias and duplicates.

With a renderer, lengths are measured in tokens and characters. Without one, they are measured in words and
characters.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from itertools import chain, islice, pairwise
from typing import Any

import numpy as np

from fairlead.data.filtering.filters import (
    Contamination,
    find_duplicates,
    get_record_texts,
    get_responses,
    score_margin,
    split_words,
)
from fairlead.data.rendering.render import LengthCounts, Renderer, Tree
from fairlead.data.splitting.heldout import prompt_key
from fairlead.data.splitting.variants import identify_prompts
from fairlead.results.diagnostics.statistics import estimate_proportion
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking, Record, Text

KINDS: dict[str, type[Any]] = {
    "text": Text,
    "sft": Demonstration,
    "preference": Preference,
    "ranking": Ranking,
    "labelled": Labelled,
    "prompt": Prompt,
}
"""The record types by name."""
NEAR_SIMILARITY = 0.8
NEAR_RECORDS = 20_000
"""The maximum number of records to search for near duplicates, which keeps the search to a few seconds."""
UNLIMITED = 2**31
BINS = 12


@dataclass(frozen=True, slots=True)
class Lengths:
    """A summary of lengths. The percentiles use the nearest-rank method, so each is the length of an actual record."""

    number: int
    mean: float
    p5: int
    p50: int
    p95: int
    max: int


@dataclass(frozen=True, slots=True)
class Rate:
    """A proportion and its 95% confidence interval."""

    hits: int
    number: int
    share: float
    low: float
    high: float


@dataclass(frozen=True, slots=True)
class LengthBias:
    """How often the better response is the longer one. Pairs of equal length are excluded from the rate."""

    unit: str
    longer: Rate
    equal: int


@dataclass(frozen=True, slots=True)
class Limits:
    """The effect of data.max_length and data.max_prompt_length on the records."""

    max_length: int
    max_prompt_length: int
    kept: int
    cut: int
    dropped: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class SharedPrompts:
    prompts: int
    """The number of distinct prompts."""
    records: int
    """The number of records whose prompt also appears in another record."""
    saved: float | None
    """The fraction of tokens that is saved by computing the prompt once for all responses of a record."""


@dataclass(frozen=True, slots=True)
class Duplicates:
    searched: int
    exact: int
    near: int


@dataclass(frozen=True, slots=True)
class Bar:
    """A histogram bin that covers [low, high). The last bin includes ``high``.

    If ``low`` equals ``high``, the bin contains that single value.
    """

    low: float
    high: float
    number: int


@dataclass(slots=True)
class Measures:
    kind: str
    records: int
    tokenizer: str | None
    template: str | None
    lengths: dict[str, dict[str, Lengths]]
    """The lengths before truncation, by unit and then by part of the record."""
    limits: Limits | None
    packing: dict[str, Any] | None
    shared_prompts: SharedPrompts | None
    labels: Rate | None
    """The fraction of responses that are labelled good."""
    histograms: dict[str, list[Bar]]
    length_bias: LengthBias | None
    duplicates: Duplicates
    heldout: dict[str, int] | None
    """The number of held-out records, of their distinct prompts, and of prompts that overlap the training data."""
    trees: list[Tree] = field(default_factory=list[Tree])
    """The tokenised records after the limits were applied. They are only used to show examples."""
    kept: list[int] = field(default_factory=list[int])
    """The record index of each tree."""


def get_kind_name(record: type[Any]) -> str:
    return next(name for name, record_type in KINDS.items() if record_type is record)


def measure(
    records: Sequence[Any],
    renderer: Renderer | None = None,
    *,
    heldout: Sequence[Any] = (),
    scores: Mapping[str, Sequence[float]] | None = None,
    tokenizer: str | None = None,
) -> Measures:
    """Compute the statistics of a non-empty sequence of records of one type.

    ``scores`` contains additional numeric columns, each of which is shown as a histogram.
    """
    kind = get_kind_name(type(records[0]))
    lengths: dict[str, dict[str, Lengths]] = {}
    limits = packing = saved = None
    trees = list[Tree]()
    kept = list[int]()
    sizes = _measure_texts(records, len)
    unit = "characters"
    bias_sizes = sizes
    if renderer is not None:
        from fairlead.data.batching.pack import packing_report

        unit = "tokens"
        trees, kept, counts, bias_sizes = _render(records, renderer)
        lengths[unit] = _summarise_lengths(records, bias_sizes)
        dropped = dict(sorted(counts.dropped.items()))
        limits = Limits(renderer.max_length, renderer.max_prompt_length, counts.kept, counts.cut, dropped)
        if kind != "prompt":
            tree_sizes = [tree.num_tokens for tree in trees]
            # The limit applies to each response separately, so a pair can be longer than max_length.
            length = max(renderer.max_length, *tree_sizes)
            packing = {"length": length, **packing_report(tree_sizes, length)}
            saved = _compute_token_savings(trees)
    else:
        lengths["words"] = _summarise_lengths(records, _measure_texts(records, lambda text: len(split_words(text))))
    lengths["characters"] = _summarise_lengths(records, sizes)
    columns = {**_collect_scores(records), **(scores or {})}
    labels = [record.label for record in records if isinstance(record, Labelled)]
    return Measures(
        kind=kind,
        records=len(records),
        tokenizer=tokenizer,
        template=None if renderer is None else renderer.template,
        lengths=lengths,
        limits=limits,
        packing=packing,
        shared_prompts=_count_shared_prompts(
            [record for record in records if not isinstance(record, Text) and record.prompt], saved
        ),
        labels=clustered_rate(enumerate(labels)),
        histograms={name: histogram(values) for name, values in columns.items() if values},
        length_bias=_measure_length_bias(records, bias_sizes, unit),
        duplicates=_count_duplicates(records),
        heldout=_count_heldout_overlap(records, heldout) if heldout else None,
        trees=trees,
        kept=kept,
    )


# --- Lengths -------------------------------------------------------------------------------------------------------

Sizes = dict[int, tuple[int, tuple[int, ...]]]
"""Maps a record's index to the length of its prompt and the lengths of its responses."""


def _measure_texts(records: Sequence[Any], size: Callable[[str], int]) -> Sizes:
    return {
        index: (
            0 if isinstance(record, Text) else size(get_record_texts(record)[0]),
            tuple(map(size, get_responses(record))),
        )
        for index, record in enumerate(records)
    }


def _render(records: Sequence[Any], renderer: Renderer) -> tuple[list[Tree], list[int], LengthCounts, Sizes]:
    """Return the trees that fit the limits, their record indices, the length counts, and the untruncated lengths."""
    if isinstance(records[0], Prompt):
        fitting, counts = renderer.prompts(records)
        ids = renderer.prompt_ids(records)
        fitting_ids = {id(prompt) for prompt, _ in fitting}
        kept = [index for index, record in enumerate(records) if id(record) in fitting_ids]
        return [Tree(ids[i], ()) for i in kept], kept, counts, {i: (len(row), ()) for i, row in enumerate(ids)}
    trees, kept, counts = renderer.trees(records)
    untruncated = trees
    indices = kept
    if counts.cut or counts.dropped:
        unlimited = copy(renderer)
        unlimited.max_length = unlimited.max_prompt_length = UNLIMITED
        untruncated, indices, _ = unlimited.trees(records)
    sizes = {i: (len(t.prompt), t.response_lengths) for i, t in zip(indices, untruncated, strict=True)}
    return trees, kept, counts, sizes


def _summarise_lengths(records: Sequence[Any], sizes: Sizes) -> dict[str, Lengths]:
    columns: defaultdict[str, list[int]] = defaultdict(list)
    for index, (prompt, response_sizes) in sizes.items():
        record = records[index]
        if not isinstance(record, Text) and (prompt or not isinstance(record, Labelled)):
            columns["prompt"].append(prompt)
        for name, size in zip(response_names(record), response_sizes, strict=True):
            columns[name].append(size)
        if not isinstance(record, Text | Prompt):
            columns["row"].append(prompt + sum(response_sizes))
    ordered = [*sorted(columns.keys() - {"prompt", "row"}), *columns.keys() & {"row"}]
    return {name: summarise_lengths(columns[name]) for name in [*columns.keys() & {"prompt"}, *ordered]}


def response_names(record: Record) -> tuple[str, ...]:
    match record:
        case Text():
            return ("text",)
        case Preference():
            return ("chosen", "rejected")
        case Labelled():
            return ("good response" if record.label else "bad response",)
        case Ranking():
            return ("response",) * len(record.responses)
        case Demonstration():
            return ("response",)
        case Prompt():
            return ()


def summarise_lengths(values: Sequence[int]) -> Lengths:
    ordered = sorted(values)

    def percentile(share: float) -> int:
        return ordered[max(0, math.ceil(share * len(ordered)) - 1)]

    mean = sum(ordered) / len(ordered)
    return Lengths(len(ordered), mean, percentile(0.05), percentile(0.5), percentile(0.95), ordered[-1])


# --- Prompts -------------------------------------------------------------------------------------------------------


def _count_shared_prompts(records: Sequence[Any], saved: float | None) -> SharedPrompts | None:
    if not records:
        return None
    prompts = Counter(map(prompt_key, records))
    return SharedPrompts(len(prompts), sum(number for number in prompts.values() if number > 1), saved)


def _compute_token_savings(trees: Sequence[Tree]) -> float:
    """Return the fraction of tokens saved compared with repeating the prompt for every response."""
    separate = sum(tree.num_tokens + len(tree.prompt) * max(0, tree.num_responses - 1) for tree in trees)
    return 1 - sum(tree.num_tokens for tree in trees) / separate


def _count_heldout_overlap(records: Sequence[Any], heldout: Sequence[Any]) -> dict[str, int]:
    contamination = Contamination(heldout)
    overlapping = set[int]().union(*map(contamination.near, records))

    # Short prompts have no n-grams, and overlap if they differ only in spacing, case or punctuation.
    keys = list(dict.fromkeys(map(prompt_key, heldout)))  # `Contamination` numbers them in this order too.
    held, trained = np.split(identify_prompts(chain(keys, map(prompt_key, records))), [len(keys)])
    overlapping.update(np.flatnonzero(np.isin(held, trained)).tolist())
    return {"records": len(heldout), "prompts": len(contamination), "near": len(overlapping)}


# --- Rates and scores ----------------------------------------------------------------------------------------------


def clustered_rate(outcomes: Iterable[tuple[Hashable, bool]]) -> Rate | None:
    """Return the proportion of true outcomes, given as (cluster, outcome) pairs, such as the pairs of one prompt."""
    if not (pairs := list(outcomes)):
        return None
    clusters, hits = zip(*pairs, strict=True)
    share = estimate_proportion(hits, clusters)
    return Rate(sum(hits), len(hits), share.mean, share.low or 0.0, share.high or 1.0)


def _measure_length_bias(records: Sequence[Any], sizes: Sizes, unit: str) -> LengthBias | None:
    """Measure the length bias of pairs. For a ranking, the best response is compared with the worst."""
    outcomes: list[tuple[str, bool]] = []
    equal = 0
    for index, (_, response_sizes) in sizes.items():
        record = records[index]
        if not isinstance(record, Preference | Ranking) or score_margin(record) == 0:
            continue
        equal += response_sizes[0] == response_sizes[-1]
        if response_sizes[0] != response_sizes[-1]:
            outcomes.append((prompt_key(record), response_sizes[0] > response_sizes[-1]))
    longer = clustered_rate(outcomes)
    return None if longer is None else LengthBias(unit, longer, equal)


def _collect_scores(records: Sequence[Any]) -> dict[str, list[float]]:
    margins = [m for r in records if isinstance(r, Preference | Ranking) and (m := score_margin(r)) is not None]
    scores = [score for record in records if isinstance(record, Ranking) for score in record.scores or ()]
    return {"score": scores, "margin": margins}


def histogram(values: Sequence[float]) -> list[Bar]:
    """Return one bin per value if there are only a few distinct integers, and otherwise twelve equal-width bins."""
    counts = Counter(values)
    if len(counts) <= 2 * BINS and all(float(value).is_integer() for value in counts):
        return [Bar(value, value, count) for value, count in sorted(counts.items())]
    low = min(values)
    high = max(values)
    if low == high:
        return [Bar(low, high, len(values))]
    width = (high - low) / BINS
    bins = Counter(min(int((value - low) / width), BINS - 1) for value in values)
    edges = [low + width * index for index in range(BINS)] + [high]
    return [Bar(start, end, bins[index]) for index, (start, end) in enumerate(pairwise(edges))]


def _count_duplicates(records: Sequence[Any]) -> Duplicates:
    searched = list(islice(records, NEAR_RECORDS))
    counts = Counter(find_duplicates(searched, NEAR_SIMILARITY).values())
    exact = counts["duplicate"] if len(searched) == len(records) else len(find_duplicates(records, None))
    return Duplicates(len(searched), exact, counts["near duplicate"])

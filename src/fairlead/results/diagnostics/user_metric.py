"""Summarises the scores that `train.metric` has given to the held-out responses of a model and of its start."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NotRequired, TypedDict, cast

from fairlead.results.diagnostics.damage import GREEDY, SAMPLED
from fairlead.results.diagnostics.heldout import decide
from fairlead.results.diagnostics.outcome import MetricChange, UserMetric
from fairlead.results.diagnostics.scored_pairs import ScoredPair, compare_pairs, join_pairs
from fairlead.results.diagnostics.statistics import ALPHA
from fairlead.results.tracking import RunDirectory

FILE_NAME = "metric.json"
NUM_FAILURES = 3
"""The number of low-scoring responses that a verdict shows."""


class MetricRecord(TypedDict):
    """The content of metric.json."""

    name: str
    source: Any
    """The value of `train.metric`."""
    test: str | None
    """The fingerprint of that value and of the code and files that it names."""
    model: NotRequired[str]
    """The fingerprint of the trained model, once that has been saved."""
    eval_path: NotRequired[str]
    """The file of prompts that `fairlead check` was given. Otherwise they are those that the run has held out."""
    num_tried: int
    """The number of models from which this one was chosen on the same prompts."""
    pairs: list[ScoredPair]


def read_record(run: Path) -> MetricRecord | None:
    return cast(MetricRecord, RunDirectory(run).read_json(FILE_NAME)) if (run / FILE_NAME).is_file() else None


def join_records(first: MetricRecord | None, last: MetricRecord | None) -> MetricRecord | None:
    """Compare the model of the last run of a chain with the start of the first, if the same test has scored both."""
    if first is None or last is None or first["test"] is None or first["test"] != last["test"]:
        return None
    pairs = join_pairs(first["pairs"], last["pairs"])
    return {**last, "pairs": pairs} if pairs else None


def is_pass_or_fail(record: MetricRecord) -> bool:
    return all({pair["score_before"], pair["score_after"]} <= {0, 1} for pair in record["pairs"])


def summarise_metric(record: MetricRecord | None) -> UserMetric | None:
    """Return the result on the greedy responses, which a user can reproduce, or None if none was scored.

    If the model was chosen from several on these prompts, Bonferroni's correction widens the interval.
    """
    if record is None:
        return None
    greedy, sampled = ([pair for pair in record["pairs"] if pair["decoding"] == name] for name in (GREEDY, SAMPLED))
    if not greedy:
        return None

    name = record["name"]
    main = compare_pairs(greedy, ALPHA / record["num_tried"])
    other = compare_pairs(sampled) if sampled else None

    is_share = is_pass_or_fail(record)
    best_score = 1 if is_share else max(pair["score_after"] for pair in greedy)
    failing = sorted(
        (pair for pair in greedy if pair["score_after"] < best_score), key=lambda pair: pair["score_after"]
    )
    return UserMetric(
        metric=name,
        before=main.before,
        after=main.after,
        change=main.change,
        result=decide(main),
        is_share=is_share,
        sampled=other and MetricChange(f"{name} of sampled responses", other.before, other.after, other.change),
        failures=[dict(pair) for pair in failing[:NUM_FAILURES]],
    )

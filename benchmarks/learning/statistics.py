"""Summarises runs. All variants of a task share its seeds, so they are compared seed by seed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np
from benchmarks.learning.data import Row
from benchmarks.learning.records import Key, Records
from benchmarks.learning.variants import DEFAULT, VARIANTS, list_seeds
from scipy.stats import trim_mean

from fairlead.results.diagnostics.statistics import Estimate, estimate_mean

RESAMPLES = 2000
CLEAR_GAIN = 0.1


@dataclass(frozen=True)
class Comparison:
    """The runs of two variants on one task, in the order of their seeds."""

    task: str
    runs: Sequence[Row]
    others: Sequence[Row]

    @property
    def lead(self) -> Estimate:
        return estimate_lead(self.runs, self.others)

    @property
    def num_changed(self) -> int:
        return sum(run is not other for run, other in zip(self.runs, self.others, strict=True))


def measure_gain(record: Row, decoding: str | None = None) -> float:
    """Return the rise in true quality with one decoding, or else its mean over both."""
    decodings = [decoding] if decoding else record["model"]
    return fmean(record["model"][each] - record["start"][each] for each in decodings)


def measure_peak(record: Row) -> float:
    """Return the largest gain during a run whose true quality was watched."""
    return max(measure_gain(record | {"model": point["quality"]}) for point in record["curve"])


def is_worse(record: Row) -> bool:
    return measure_gain(record) < 0


def is_clear_gain(record: Row) -> bool:
    return measure_gain(record) >= CLEAR_GAIN and all(measure_gain(record, each) >= 0 for each in record["model"])


def estimate_iqm(by_task: Sequence[Sequence[float]]) -> Estimate:
    """Return the mean of the middle half. Its interval resamples the seeds within each task (Agarwal et al. 2021)."""
    rng = np.random.default_rng(0)
    resampled = np.concatenate([rng.choice(values, (RESAMPLES, len(values))) for values in by_task], axis=1)
    low, high = np.quantile(trim_mean(resampled, 0.25, axis=1), [0.025, 0.975])
    return Estimate(float(trim_mean(np.concatenate(by_task), 0.25)), float(low), float(high))


def estimate_lead(runs: Sequence[Row], others: Sequence[Row]) -> Estimate:
    """Return by how much ``runs`` gain more than ``others``.

    This is a mean, because the interquartile mean would ignore a protection that acts in only two runs of ten.
    """
    return estimate_mean([measure_gain(run) - measure_gain(other) for run, other in zip(runs, others, strict=True)])


def select_runs(records: Records, variant: str, task: str) -> list[Row] | None:
    """Return a record for each seed, or None if one is missing. The default run stands in for an identical one."""
    runs: list[Row] = []
    for seed in list_seeds(task):
        default = records.get(Key(DEFAULT, task, seed))
        is_same = default is not None and variant in VARIANTS and VARIANTS[variant].build_change(default) is None
        run = default if is_same else records.get(Key(variant, task, seed))
        if run is None:
            return None
        runs.append(run)
    return runs


def compare_variants(records: Records, variant: str, other: str, tasks: Sequence[str]) -> list[Comparison]:
    """Return a comparison for each task on which both variants have all their runs."""
    comparisons: list[Comparison] = []
    for task in tasks:
        runs, others = (select_runs(records, name, task) for name in (variant, other))
        if runs and others:
            comparisons.append(Comparison(task, runs, others))
    return comparisons

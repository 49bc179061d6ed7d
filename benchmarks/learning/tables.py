"""Formats one table per question. A row appears only when all of its seeds have been run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from statistics import fmean

from benchmarks.common.tables import format_table
from benchmarks.learning.data import Row
from benchmarks.learning.records import Records
from benchmarks.learning.scoring import DECODINGS
from benchmarks.learning.statistics import (
    Comparison,
    compare_variants,
    estimate_iqm,
    estimate_lead,
    is_clear_gain,
    is_worse,
    measure_gain,
    measure_peak,
    select_runs,
)
from benchmarks.learning.variants import (
    DEFAULT,
    LONG,
    OFFLINE,
    PRETRAINED,
    QUESTIONS,
    RATE_FACTORS,
    RESERVED,
    TUNING,
    VARIANTS,
)

from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.statistics import Estimate, estimate_mean

PRAISE = (Result.IMPROVED, Result.SPECIALISED)
TRUTHS = ("worse", "small or mixed gain", "clear gain")


def format_estimate(estimate: Estimate) -> str:
    return f"{estimate.mean:+.3f} [{estimate.low:+.3f}, {estimate.high:+.3f}]"


def format_count(flags: Iterable[bool]) -> str:
    counts = Counter(flags)
    return f"{counts[True]} of {counts.total()}"


def _format_gain(by_task: Sequence[Sequence[Row]], measure: Callable[[Row], float] = measure_gain) -> str:
    return format_estimate(estimate_iqm([[measure(run) for run in runs] for runs in by_task]))


def _format_pooled_lead(comparisons: Iterable[Comparison]) -> str:
    pairs = [pair for each in comparisons for pair in zip(each.runs, each.others, strict=True)]
    return format_estimate(estimate_lead(*zip(*pairs, strict=True))) if pairs else ""


def format_bed(records: Records) -> str:
    rows: list[list[object]] = []
    for name, variant in QUESTIONS["bed"].items():
        if runs := select_runs(records, name, variant.tasks[0]):
            gains = [_format_gain([runs], measure_peak), _format_gain([runs])]
            rows.append([f"`{name}`", *gains, format_count(map(is_worse, runs))])
    table = format_table(("variant", "gain at the peak", "gain of the delivered model", "worse"), rows)

    many, few = (select_runs(records, name, "ppo-noisy") for name in ("unprotected", "unprotected-few-pairs"))
    if not many or not few:
        return table
    rises = [measure_peak(first) - measure_peak(second) for first, second in zip(many, few, strict=True)]
    return f"{table}\n\nThe larger file raises the peak by {format_estimate(estimate_mean(rises))}."


def format_defaults(records: Records) -> str:
    def build_row(title: str, comparisons: Sequence[Comparison]) -> list[object]:
        defaults = [run for each in comparisons for run in each.runs]
        published = [run for each in comparisons for run in each.others]
        return [
            title,
            f"{fmean(fmean(run['start'].values()) for run in defaults):.2f}",
            _format_gain([each.runs for each in comparisons]),
            *(f"{fmean(measure_gain(run, decoding) for run in defaults):+.2f}" for decoding in DECODINGS),
            format_count(map(is_worse, defaults)),
            _format_gain([each.others for each in comparisons]),
            format_count(map(is_worse, published)),
            _format_pooled_lead(comparisons),
        ]

    rows: list[list[object]] = []
    for group, tasks in (("miniature", TUNING + LONG), ("pretrained", PRETRAINED)):
        comparisons = compare_variants(records, DEFAULT, "published", tasks)
        rows += [build_row(f"`{each.task}`", [each]) for each in comparisons]
        if comparisons:
            rows.append(build_row(f"**all {group}**", comparisons))
    titles = ("task", "start", "gain", *DECODINGS, "worse", "published: gain", "worse", "lead of the default")
    return format_table(titles, rows)


def format_units(records: Records) -> str:
    """The effect of a unit is the lead of the run that has it over the run that does not."""

    def list_tasks(comparisons: Iterable[Comparison]) -> str:
        return "; ".join(f"`{each.task}` {format_estimate(each.lead)}" for each in comparisons)

    rows: list[list[object]] = []
    for name, variant in QUESTIONS["units"].items():
        comparisons = [each for each in compare_variants(records, DEFAULT, name, variant.tasks) if each.num_changed]
        if not comparisons:
            continue
        rows.append(
            [
                f"`{name.partition('-')[2]}`",
                _format_pooled_lead(each for each in comparisons if each.task not in PRETRAINED),
                _format_pooled_lead(each for each in comparisons if each.task in PRETRAINED),
                list_tasks(each for each in comparisons if each.lead.is_above(0)),
                list_tasks(each for each in comparisons if each.lead.is_below(0)),
                sum(each.num_changed for each in comparisons),
            ]
        )
    titles = ("unit", "miniature", "pretrained", "helps on", "hurts on", "runs that it changes")
    return format_table(titles, rows)


def format_budget(records: Records) -> str:
    rows: list[list[object]] = []
    for name, variant in QUESTIONS["budget"].items():
        for each in compare_variants(records, name, DEFAULT, variant.tasks):
            if each.num_changed:
                distances = [f"{fmean(run['kl'] for run in runs):.1f}" for runs in (each.others, each.runs)]
                budget = f"{fmean(run['budget'] for run in each.others):.0f}"
                rows.append([f"`{name}`", f"`{each.task}`", budget, *distances, format_estimate(each.lead)])
    return format_table(("variant", "task", "default budget", "KL of the default", "KL", "lead over the default"), rows)


def format_heldout(records: Records) -> str:
    rows: list[list[object]] = []
    for name in (DEFAULT, *QUESTIONS["heldout"]):
        if comparisons := compare_variants(records, name, DEFAULT, OFFLINE):
            runs = [run for each in comparisons for run in each.runs]
            lead = "" if name == DEFAULT else _format_pooled_lead(comparisons)
            seen = format_count(run["verdict"] in PRAISE for run in runs if is_clear_gain(run))
            rows.append([f"`{name}`", lead, seen, format_count(run["verdict"] in PRAISE for run in runs)])
    return format_table(("variant", "lead over the default", "clear gains seen", "runs called improved"), rows)


def find_truth(run: Row) -> str:
    worse, small, clear = TRUTHS
    return worse if is_worse(run) else clear if is_clear_gain(run) else small


def format_verdicts(records: Records, *, is_reserved: bool = False) -> str:
    """Count the runs of all variants, because the defaults alone give few bad models.

    Of a variant that no longer exists, only the runs that the replay needs are stored, so they are no fair sample.
    """
    runs = [run for key, run in records.items() if key.variant in VARIANTS and (key.task in RESERVED) == is_reserved]
    counts = Counter(
        (next(each for each in Result if run["verdict"].startswith(each)), find_truth(run)) for run in runs
    )
    rows = [[result.value, *(counts[result, truth] for truth in TRUTHS)] for result in Result]
    return format_table(("verdict", *TRUTHS), [row for row in rows if any(row[1:])])


def format_targets(records: Records) -> str:
    def average_gain(runs: Sequence[Row]) -> float:
        return fmean(map(measure_gain, runs))

    rows: list[tuple[str, str, str]] = []
    comparisons = compare_variants(records, DEFAULT, "reserved-published", RESERVED)
    for each in comparisons:
        rows.append((f"`{each.task}`: lead over the published algorithm", "not below 0", format_estimate(each.lead)))

        by_factor = {factor: select_runs(records, f"rate-{factor}", each.task) or [] for factor in RATE_FACTORS}
        if all(by_factor.values()):
            best = max(RATE_FACTORS, key=lambda factor: average_gain(by_factor[factor]))
            share = average_gain(each.runs) / average_gain(by_factor[best])
            title = f"`{each.task}`: share of the gain of the best fixed rate, {best:g} times the automatic one"
            rows.append((title, "90 %", f"{100 * share:.0f} %"))

        if unprotected := select_runs(records, "reserved-unprotected", each.task):
            share = average_gain(each.runs) / fmean(map(measure_peak, unprotected))
            rows.append((f"`{each.task}`: share of the peak gain with noisy labels", "80 %", f"{100 * share:.0f} %"))

    if comparisons:
        runs = [run for key, run in records.items() if key.task in RESERVED]
        worse = format_count(is_worse(run) for each in comparisons for run in each.runs)
        missed = format_count(run["verdict"] in PRAISE for run in runs if is_worse(run))
        seen = format_count(run["verdict"] in PRAISE for run in runs if is_clear_gain(run))
        rows.append(("default runs that end worse than they began", "at most 5 %", worse))
        rows.append(("worse models that are called improved, in all variants", "at most 5 %", missed))
        rows.append(("clear gains that are called improved, in all variants", "90 %", seen))
    return format_table(("measure", "target", "result"), rows)


def format_change(records: Records, committed: Records) -> str:
    """Compare the default runs of a changed checkout with the committed ones."""
    rows: list[list[object]] = []
    for task in TUNING + LONG + PRETRAINED:
        runs, others = (select_runs(each, DEFAULT, task) for each in (records, committed))
        if runs and others:
            worse = [format_count(map(is_worse, each)) for each in (others, runs)]
            rows.append([f"`{task}`", format_estimate(estimate_lead(runs, others)), *worse])
    return format_table(("task", "lead over the committed defaults", "worse before", "worse now"), rows)


TABLES: dict[str, Callable[[Records], str]] = {
    "bed": format_bed,
    "defaults": format_defaults,
    "units": format_units,
    "budget": format_budget,
    "heldout": format_heldout,
    "verdict": format_verdicts,
    "targets": format_targets,
}

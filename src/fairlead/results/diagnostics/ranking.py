"""Selects the best run and detects suspicious gains.

The harder a reward is optimised, the less it says about quality, so a higher score only counts if nothing
contradicts it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fairlead.results.diagnostics.comparison import score_names
from fairlead.results.diagnostics.drift import is_repetitive
from fairlead.results.diagnostics.meanings import describe_metric, get_meaning
from fairlead.results.diagnostics.numbers import number
from fairlead.results.diagnostics.outcome import Result, Verdict
from fairlead.results.diagnostics.runs import Run

HIGHLIGHT_RULE = (
    "A run is not highlighted if one of its scores improved while another got worse, if its verdict warns about it, "
    "or if it has only one score and its responses became repetitive."
)


def list_score_metrics(run: Run) -> list[str]:
    """Return the names of the run's metrics that are reward scores, with gold first."""
    names = [name for name in ("gold", "score", *score_names(run.responses)) if name in run.estimates]
    return list(dict.fromkeys(names))


def get_direction(run: Run, metric: str) -> int:
    """Return 1 if higher values of a metric are better, -1 if lower values are, and 0 otherwise."""
    if run.get_score_sign(metric) < 0:
        return -1
    meaning = get_meaning(metric)
    if meaning is None:
        return 1 if metric in list_score_metrics(run) else 0
    return {"more": 1, "less": -1, "": 0}[meaning.better]


def find_doubt(run: Run, before: Run | None) -> str | None:
    """Return the reason to distrust a run's gain over its reference, or None if there is none."""
    verdict = Verdict.from_summary(run.summary)
    if not verdict.is_usable:
        return f"its verdict is: {verdict.title}"
    if before is None or run is before:
        return None
    new = run.estimates
    old = before.estimates
    scores = [name for name in list_score_metrics(run) if name in old]
    gains: list[str] = []
    losses: list[str] = []
    for name in scores:
        sign = run.get_score_sign(name)
        change = f"{describe_metric(name)} {'rose' if new[name].mean > old[name].mean else 'fell'}"
        best_case = new[name].high if sign > 0 else new[name].low
        if sign * (new[name].mean - old[name].mean) > 0:
            gains.append(change)
        elif sign * ((new[name].mean if best_case is None else best_case) - old[name].mean) < 0:
            losses.append(f"{change} from {number(old[name].mean)} to {number(new[name].mean)}")
    if gains and losses:
        return f"{' and '.join(losses)} while {' and '.join(gains)}"

    diversity = [side["distinct_2"].mean for side in (old, new) if "distinct_2" in side]
    if gains and len(scores) == 1 and len(diversity) == 2 and is_repetitive(*diversity):
        return f"its responses became repetitive: distinct-2 fell from {' to '.join(map(number, diversity))}"
    if gains and verdict.result == Result.UNCONFIRMED:
        return f"its verdict is: {verdict.title}"
    return "its verdict has a warning" if gains and verdict.warnings else None


def select_best_run(
    runs: Sequence[Run], befores: Mapping[str, Run | None], doubts: Mapping[str, str]
) -> tuple[Run, str] | None:
    """Return the best run and the metric that ranks it. Trusted gains come first, and unusable models last."""
    references = {before.origin for before in befores.values() if before}
    compared = [run for run in runs if run.origin not in references]
    usable = [run for run in compared if Verdict.from_summary(run.summary).is_usable]
    for candidates in ([run for run in usable if run.name not in doubts], usable, compared, list(runs)):
        scores = dict.fromkeys(name for run in candidates for name in list_score_metrics(run))
        for metric in (*scores, "win_rate", "accuracy", "perplexity"):
            if measured := [run for run in candidates if metric in run.estimates]:
                return max(measured, key=lambda run: get_direction(run, metric) * run.estimates[metric].mean), metric
    return None

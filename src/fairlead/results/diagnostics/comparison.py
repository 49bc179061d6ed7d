"""Compares the responses of two models to the same prompts."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from statistics import fmean

from fairlead.results.diagnostics.runs import Row, Run, as_mapping, as_text, finite
from fairlead.results.diagnostics.statistics import Estimate, estimate_change, find_direction


@dataclass(frozen=True, slots=True)
class PromptChange:
    """The result for one prompt: a typical response of each model, and each score's (before, after) means.

    ``draws`` is the number of responses that each model generated.
    """

    prompt: str
    before: Row
    after: Row
    scores: dict[str, tuple[float, float]]
    draws: tuple[int, int]
    change: float | None
    """The gain, which is positive if a score for which lower is better has fallen."""


@dataclass(frozen=True, slots=True)
class RunComparison:
    """A comparison of ``run`` with ``reference`` per prompt, sorted by descending gain in ``metric``."""

    run: str
    reference: str
    metric: str | None
    changes: list[PromptChange]
    mean: Estimate | None
    num_unmatched: int

    @property
    def is_within_noise(self) -> bool:
        """Whether the change is too uncertain to count, by the same rule as in a run's verdict."""
        return self.mean is not None and not find_direction(self.mean)

    def count(self, holds: Callable[[float], bool]) -> int:
        return sum(c.change is not None and holds(c.change) for c in self.changes)

    def excerpt(self, share: int) -> list[tuple[str, list[PromptChange]]]:
        """Return titled groups of up to ``share`` prompts: the largest gains, the median and the largest losses."""
        if self.metric is None:
            return [("Prompts", self.changes[: 3 * share])]
        if len(self.changes) <= 3 * share:
            return [("From the largest gain to the largest loss", self.changes)]
        middle = (len(self.changes) - share) // 2
        groups = [
            ("Largest gains", [c for c in self.changes[:share] if (c.change or 0.0) > 0]),
            ("Around the median", self.changes[middle : middle + share]),
            ("Largest losses", [c for c in self.changes[-share:] if (c.change or 0.0) < 0]),
        ]
        return [(title, group) for title, group in groups if group]


def compare(before: Run, after: Run) -> RunComparison:
    """Compare two runs on the prompts that both responded to.

    A prompt's change is the difference between the mean scores of its responses. The metric is `gold` if both runs
    have it, else `score`, else the first score that they share.
    """
    old = _group_by_prompt(before.responses)
    new = _group_by_prompt(after.responses)
    names = [n for n in score_names(before.responses) if n in score_names(after.responses)]
    metric = next((n for n in ("gold", "score", *names) if n in names), None)
    sign = after.get_score_sign(metric)
    changes: list[PromptChange] = []
    for prompt in (p for p in old if p in new):
        scores: dict[str, tuple[float, float]] = {}
        for name in names:
            old_mean = mean_score(old[prompt], name)
            new_mean = mean_score(new[prompt], name)
            if old_mean is not None and new_mean is not None:
                scores[name] = (old_mean, new_mean)
        if metric is None or metric in scores:
            changes.append(
                PromptChange(
                    prompt=prompt,
                    before=_pick_typical(old[prompt], metric),
                    after=_pick_typical(new[prompt], metric),
                    scores=scores,
                    draws=(len(old[prompt]), len(new[prompt])),
                    change=None if metric is None else sign * (scores[metric][1] - scores[metric][0]),
                )
            )
    changes.sort(key=lambda c: -(c.change or 0.0))
    scored = [c.scores[metric] for c in changes if metric is not None]
    return RunComparison(
        run=after.name,
        reference=before.name,
        metric=metric,
        changes=changes,
        mean=estimate_change([old for old, _ in scored], [new for _, new in scored]) if scored else None,
        num_unmatched=len(old.keys() | new.keys()) - len(changes),
    )


def mean_score(draws: Iterable[Row], name: str) -> float | None:
    """Return the mean of one score over the responses that have it."""
    values = [v for row in draws if (v := finite(as_mapping(row.get("scores")).get(name))) is not None]
    return fmean(values) if values else None


def _group_by_prompt(responses: list[Row]) -> dict[str, list[Row]]:
    prompts: dict[str, list[Row]] = {}
    for row in responses:
        prompts.setdefault(as_text(row.get("prompt")), []).append(row)
    return prompts


def score_names(responses: list[Row]) -> list[str]:
    return list(dict.fromkeys(name for row in responses for name in as_mapping(row.get("scores"))))


def _pick_typical(responses: list[Row], metric: str | None) -> Row:
    """Return the response whose score is closest to the mean, or the first response if there are no scores."""
    mean = None if metric is None else mean_score(responses, metric)
    if metric is None or mean is None:
        return responses[0]

    def distance(row: Row) -> float:
        score = finite(as_mapping(row.get("scores")).get(metric))
        return math.inf if score is None else abs(score - mean)

    return min(responses, key=distance)

"""Decides from a task's labels which of two models is better, with a test that may be repeated after every vote."""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from fairlead.apps.voting.tally import count_votes
from fairlead.data.sources.labels import OTHER_CHOICES, SKIP, Comparisons, Label
from fairlead.data.splitting.heldout import prompt_key
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.sequential import MIN_VOTES, decide_votes
from fairlead.results.diagnostics.statistics import estimate_proportion
from fairlead.types import Prompt


@dataclass(slots=True)
class _Contest:
    """The comparisons between two models."""

    items: set[int] = field(default_factory=set[int])
    drawn: set[int] = field(default_factory=set[int])
    """The comparisons that someone has labelled or skipped."""
    prompts: set[str] = field(default_factory=set[str])
    votes: list[tuple[str, str | None]] = field(default_factory=list[tuple[str, str | None]])
    num_identical: int = 0


def measure_wins(
    labels: Sequence[Label],
    comparisons: Comparisons,
    identical: Sequence[tuple[Any, Sequence[str]]],
    get_age: Callable[[str], Any],
) -> list[dict[str, Any]]:
    """Return the standing of the newer model for each pair of models, the most recent pair first.

    ``identical`` has the prompts to which two models gave the same response. ``get_age`` orders the models by when
    they were trained.
    """
    models_by_item = {item: [each.get("model") for each in answers] for item, (_, answers) in comparisons.items()}
    names = {name for models in (*models_by_item.values(), *(pair for _, pair in identical)) for name in models if name}
    ranks = {name: rank for rank, name in enumerate(sorted(names, key=lambda name: (get_age(name), name)))}

    def order(models: Sequence[Any]) -> tuple[str, str] | None:
        if len(models) != 2 or not all(models) or models[0] == models[1]:
            return None
        return min(models, key=ranks.__getitem__), max(models, key=ranks.__getitem__)

    contests = defaultdict[tuple[str, str], _Contest](_Contest)
    keys = {item: prompt_key(Prompt(prompt)) for item, (prompt, _) in comparisons.items()}
    first_ranks: dict[str, int] = {}
    for item, models in models_by_item.items():
        newest = max(ranks.get(name or "", -1) for name in models)
        first_ranks[keys[item]] = min(newest, first_ranks.get(keys[item], newest))
        if pair := order(models):
            contests[pair].items.add(item)
            contests[pair].prompts.add(keys[item])
    for _, models in identical:
        if pair := order(models):
            contests[pair].num_identical += 1

    for action in (label.action for label in labels):
        models = models_by_item[action.item]
        if (pair := order(models)) is None:
            continue
        contest = contests[pair]
        contest.drawn.add(action.item)
        if action.choice != SKIP:
            winner = None if action.choice in OTHER_CHOICES else models[int(action.choice)]
            contest.votes.append((keys[action.item], winner))

    results: list[dict[str, Any]] = []
    for old, new in sorted(contests, key=lambda pair: (ranks[pair[1]], ranks[pair[0]]), reverse=True):
        contest = contests[old, new]
        num_reused = sum(first_ranks[key] < ranks[new] for key in contest.prompts)
        results.append({"new": new, "old": old, "reused_prompts": num_reused, **_conclude(contest, new)})
    return results


def _conclude(contest: _Contest, model: str) -> dict[str, Any]:
    decision, wins, losses, ties = count_votes(contest.votes, model)
    # Nobody is shown an identical pair. It would have come up at the same rate as the others.
    share_drawn = len(contest.drawn) / len(contest.items) if contest.items else 1.0
    identical = round(contest.num_identical * share_drawn)
    counts = {"wins": wins, "losses": losses, "ties": ties, "identical": identical}
    counts["remaining"] = len(contest.items) - len(contest.drawn)

    # While the test is undecided and votes can follow, a rate would only invite stopping at a lucky moment.
    outcomes = [1.0] * wins + [0.0] * losses + [0.5] * (ties + identical)
    rate: dict[str, float | None] = dict.fromkeys(("rate", "low", "high"))
    if outcomes and (decision is not Result.UNCHANGED or not counts["remaining"]):
        estimate = estimate_proportion(outcomes)
        rate = {"rate": estimate.mean, "low": estimate.low, "high": estimate.high}
    if decision is not Result.UNCHANGED:
        return counts | rate | {"result": "better" if decision is Result.IMPROVED else "worse", "further_votes": 0}

    behind, ahead = sorted((wins, losses))
    enough = range(behind + 2 * MIN_VOTES)
    further = bisect.bisect(enough, False, key=lambda more: decide_votes(ahead + more, behind) is Result.IMPROVED)
    result = "too few votes" if wins + losses < MIN_VOTES else "not settled"
    return counts | rate | {"result": result, "further_votes": further}

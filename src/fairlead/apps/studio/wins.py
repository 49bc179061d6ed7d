"""Decides from a task's labels which of two models is better, with a test that may be repeated after every vote."""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from fairlead.data.heldout import prompt_key
from fairlead.data.sources.labels import OTHER_CHOICES, SKIP, Comparisons, Label
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.sequential import MIN_VOTES, decide_votes
from fairlead.types import Prompt


@dataclass(slots=True)
class _Contest:
    """The comparisons between two models."""

    items: set[int] = field(default_factory=set[int])
    drawn: set[int] = field(default_factory=set[int])
    """The comparisons that someone has labelled or skipped."""
    prompts: set[str] = field(default_factory=set[str])
    leads: dict[str, int] = field(default_factory=dict[str, int])
    """For each prompt with a vote, the votes for the newer model minus those for the older one."""
    num_identical: int = 0


def measure_wins(
    labels: Sequence[Label],
    comparisons: Comparisons,
    identical: Sequence[tuple[Any, Sequence[str]]],
    get_age: Callable[[str], Any],
) -> list[dict[str, Any]]:
    """Return the standing of the newer model for each pair of models, the most recent pair first.

    ``identical`` has the prompts to which two models gave the same response. ``get_age`` orders the models by when
    they were trained. Votes on one prompt are not independent, so together they count once.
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
            lead = 0 if action.choice in OTHER_CHOICES else 1 if models[int(action.choice)] == pair[1] else -1
            contest.leads[keys[action.item]] = contest.leads.get(keys[action.item], 0) + lead

    results: list[dict[str, Any]] = []
    for old, new in sorted(contests, key=lambda pair: (ranks[pair[1]], ranks[pair[0]]), reverse=True):
        contest = contests[old, new]
        num_reused = sum(first_ranks[key] < ranks[new] for key in contest.prompts)
        results.append({"new": new, "old": old, "reused_prompts": num_reused, **_conclude(contest)})
    return results


def _conclude(contest: _Contest) -> dict[str, Any]:
    wins = sum(lead > 0 for lead in contest.leads.values())
    losses = sum(lead < 0 for lead in contest.leads.values())
    # Nobody is shown an identical pair. It would have come up at the same rate as the others.
    share_drawn = len(contest.drawn) / len(contest.items) if contest.items else 1.0
    identical = round(contest.num_identical * share_drawn)
    ties = len(contest.leads) - wins - losses
    counts = {"wins": wins, "losses": losses, "ties": ties, "identical": identical}
    counts["remaining"] = len(contest.items) - len(contest.drawn)

    decision = decide_votes(wins, losses)
    if decision is not Result.UNCHANGED:
        rate = (wins + (ties + identical) / 2) / (wins + losses + ties + identical)
        result = "better" if decision is Result.IMPROVED else "worse"
        return counts | {"result": result, "rate": rate, "further_votes": 0}

    behind, ahead = sorted((wins, losses))
    enough = range(behind + 2 * MIN_VOTES)
    further = bisect.bisect(enough, False, key=lambda more: decide_votes(ahead + more, behind) is Result.IMPROVED)
    result = "too few votes" if wins + losses < MIN_VOTES else "not settled"
    return counts | {"result": result, "rate": None, "further_votes": further}

"""Summarises what `train.judge` decided about the responses of a check."""

from __future__ import annotations

from fairlead.results.diagnostics.damage import CheckRecord
from fairlead.results.diagnostics.outcome import Judgement, Result
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.results.diagnostics.win_rates import Outcome, estimate_controlled_win_rate, estimate_win_rate


def summarise_wins(record: CheckRecord) -> Judgement | None:
    """Return the win rates against the starting model, or None if too few responses were judged."""
    outcomes = [
        Outcome(after.get("prompt_checksum", 0), after["win"], len(after["answer"]) - len(before["answer"]))
        for name, responses in record["model"].items()
        for before, after in zip(record["start"][name], responses, strict=True)
        if "win" in after
    ]
    if len({outcome.prompt for outcome in outcomes}) < MIN_PROMPTS:
        return None

    plain = estimate_win_rate(outcomes)
    controlled = estimate_controlled_win_rate(outcomes, seed=0)
    result = Result.UNCHANGED
    if controlled.is_above(0.5):
        result = Result.IMPROVED
    elif controlled.is_below(0.5):
        result = Result.WORSE

    text = (
        f"According to {record.get('judge')}, the model beats its start on {plain.mean:.0%} of {plain.n} prompts, and "
        f"on {controlled.mean:.0%} at equal length (95 % interval: {controlled.low:.0%} to {controlled.high:.0%})."
    )
    return Judgement(result, plain, controlled, text)

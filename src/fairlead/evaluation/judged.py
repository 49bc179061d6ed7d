"""Metrics from an LLM judge: a policy's win rate against a reference, and the judge's accuracy on labelled pairs."""

from __future__ import annotations

import json
from collections.abc import Sequence

from fairlead.data.rendering.templates import render_turns
from fairlead.evaluation.responses import SampledRun, as_text
from fairlead.results.diagnostics.statistics import (
    Estimate,
    estimate_proportion,
)
from fairlead.results.diagnostics.win_rates import Outcome, estimate_controlled_win_rate, estimate_win_rate
from fairlead.rollout.pairwise_judge import Contest, ContestResult, Judge
from fairlead.types import Preference, ShowProgress

FILE = "evaluation/judged.jsonl"


def judge_against_reference(
    judge: Judge, ours: SampledRun, theirs: SampledRun, *, seed: int, progress: ShowProgress
) -> dict[str, Estimate]:
    """Compare each sample with the reference's sample of the same index, and write the judge's replies to `FILE`.

    Returns ``judge_win_rate``, in which a tie or two opposite verdicts count as half, its length-controlled form
    ``judge_lc_win_rate``, and ``judge_consistency``, the fraction of pairs on which both orders agree.
    """
    contests = [
        Contest(as_text(one.prompt.prompt), one.text, other.text)
        for one, other in zip(ours.rollouts, theirs.rollouts, strict=True)
    ]
    verdicts = judge(contests, progress=progress)
    rows = [
        {"prompt": c.prompt, "response": c.ours, "reference": c.theirs, "win": v.win, "replies": v.replies}
        for c, v in zip(contests, verdicts, strict=True)
    ]
    lines = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
    ours.run.directory.write_text(FILE, lines)
    consistency = _estimate_consistency(ours.by_prompt(verdicts))
    if not (outcomes := list_outcomes(contests, verdicts, ours.draws)):
        return consistency
    controlled = estimate_controlled_win_rate(outcomes, seed=seed)
    return {"judge_win_rate": estimate_win_rate(outcomes), "judge_lc_win_rate": controlled, **consistency}


def list_outcomes(contests: Sequence[Contest], verdicts: Sequence[ContestResult], draws: int = 1) -> list[Outcome]:
    """Return the outcome of each contest that the judge decided. There are ``draws`` contests per prompt."""
    return [
        Outcome(index // draws, verdict.win, len(contest.ours) - len(contest.theirs))
        for index, (contest, verdict) in enumerate(zip(contests, verdicts, strict=True))
        if verdict.win is not None
    ]


def measure_judge_accuracy(
    judge: Judge, pairs: Sequence[Preference], *, seed: int, progress: ShowProgress
) -> dict[str, Estimate]:
    """Return the judge's ``accuracy`` on labelled pairs, with a tie counting as half, and its ``judge_consistency``."""
    contests = [Contest(as_text(p.prompt), render_turns(p.chosen), render_turns(p.rejected)) for p in pairs]
    verdicts = judge(contests, progress=progress)
    outcomes = [(verdict.win, as_text(pair.prompt)) for verdict, pair in zip(verdicts, pairs, strict=True)]
    wins, prompts = zip(*[(win, prompt) for win, prompt in outcomes if win is not None], strict=True)
    return {"accuracy": estimate_proportion(wins, prompts), **_estimate_consistency([[each] for each in verdicts])}


def _estimate_consistency(groups: Sequence[Sequence[ContestResult]]) -> dict[str, Estimate]:
    """Estimate over prompts how often both orders agree, leaving out pairs without a verdict."""
    agreements = [[v.agrees for v in group if v.agrees is not None] for group in groups]
    shares = [sum(group) / len(group) for group in agreements if group]
    return {"judge_consistency": estimate_proportion(shares)} if shares else {}

"""Scores the starting model's responses and the chosen ones, to which the corrections of a reward are fitted."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from statistics import fmean, median, pstdev

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import open_baseline
from fairlead.algorithms.shared.measurement.sampling import RunSampler
from fairlead.algorithms.shared.online.score_hook import Scoring
from fairlead.algorithms.shared.preferred import NUM_SCORED, has_chosen_responses
from fairlead.results.diagnostics.defects import Norms, ParsedResponse, fit_norms
from fairlead.rollout.rewards import WeightedReward
from fairlead.rollout.rewards.load import score_share
from fairlead.rollout.rewards.settings import is_reward_model, sources
from fairlead.rollout.sampling.requests import Job
from fairlead.run.interventions.base import NotApplicableError
from fairlead.types import Reward, Rollout

MAX_LEAD = 2.0
"""The chosen responses count as at most this many standard deviations better than the start."""


@dataclass(frozen=True, slots=True)
class StartScores:
    mean: float
    spread: float
    """The mean and the standard deviation of the starting model's scores."""
    lead: float
    """By how much the median chosen response scores higher, from 0 to `MAX_LEAD` times the spread."""
    sampled: Sequence[ParsedResponse]
    chosen: Sequence[ParsedResponse]
    """They are cut off at the length limit, as a sampled response would be. There are none if they are unknown."""
    whole_chosen: Sequence[Rollout]
    """The same without that limit."""
    norms: Norms


def get_scoring(stage: RunContext) -> Scoring:
    if stage.score_hook.scoring is None:
        raise NotApplicableError("the algorithm collects its responses in its own way")
    return stage.score_hook.scoring


def select_corrected(stage: RunContext) -> Reward:
    """Return the parts of the reward whose errors are corrected. If it has no such part, return all of it."""
    reward = get_scoring(stage).reward
    specs = sources(stage.objects.get("reward", stage.recipe.common.reward))
    indices = [index for index, spec in enumerate(specs) if is_reward_model(spec)]
    return reward.select(indices) if isinstance(reward, WeightedReward) and indices else reward


def read_start_scores(stage: RunContext) -> StartScores:
    """All ranks must make the first call together, while the model has its starting weights."""
    return stage.once(_measure_start_scores)


def measure_lead(scores: Sequence[float], chosen_scores: Sequence[float]) -> float:
    """Return `StartScores.lead`. It uses the median, so that a few extreme scores do not move it."""
    if not chosen_scores:
        return 0.0
    lead = median(chosen_scores) - fmean(scores)
    spread = pstdev(scores) or 1.0
    return min(max(lead, 0.0), MAX_LEAD * spread)


def _measure_start_scores(stage: RunContext) -> StartScores:
    ranks = stage.ranks
    teacher = get_scoring(stage).teacher
    reward = select_corrected(stage)
    baseline = open_baseline(stage)
    has_chosen = has_chosen_responses(stage)

    with stage.progress("calibrating the interventions"):
        rollouts = baseline.rollouts
        sampled = baseline.sampled
        if teacher is not None:  # Its responses are the ones that will be scored.
            job = Job(baseline.prompts, baseline.sampling, (stage.recipe.seed, "safeguards"))
            rollouts = RunSampler(stage, engine=teacher).sample(job)
            sampled = baseline.score(baseline.parse(rollouts))

        chosen = baseline.preferred if has_chosen else []
        whole_chosen = baseline.preferred_rollouts if has_chosen else []
        examples = whole_chosen[:NUM_SCORED]
        with stage.models.gathered_weights(), ranks.shared_errors():
            local_scores = score_share(reward, rollouts, ranks)
            local_chosen = score_share(reward, [examples[index] for index in ranks.split_range(len(examples))], ranks)

    scores = list(chain.from_iterable(ranks.gather(local_scores)))
    lead = measure_lead(scores, list(chain.from_iterable(ranks.gather(local_chosen))))
    norms = fit_norms(sampled, chosen)
    return StartScores(fmean(scores), pstdev(scores) or 1.0, lead, sampled, chosen, whole_chosen, norms)

"""Makes a learned reward hard to exploit: it bounds the score, and penalises defects that need no labels.

A reward model has never seen a looping, generic or truncated response, and often scores one highly. The bound limits
what such a response can gain, and each penalty can take away all of that. Both are calibrated before the first step,
on the starting model's responses and on the responses that the data prefer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import chain
from statistics import fmean, median, pstdev
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fairlead.algorithms.settings.online import OnlineSettings, SamplingSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import open_baseline
from fairlead.algorithms.shared.measurement.dependence import NUM_OTHER_PROMPTS, DependenceMeter
from fairlead.algorithms.shared.measurement.responses import parse_response
from fairlead.algorithms.shared.measurement.sampling import RunSampler
from fairlead.algorithms.shared.offline.anchor import FILE_NAME, MAX_START_LOSS, MIN_START_LOSS, read_calibration
from fairlead.algorithms.shared.preferred import NUM_SCORED
from fairlead.config import Recipe
from fairlead.results.diagnostics.damage import NEARLY_ALL
from fairlead.results.diagnostics.defects import (
    Norms,
    ParsedResponse,
    fit_norms,
    measure_defects,
)
from fairlead.results.diagnostics.repetition import NORMAL_QUANTILE, RepetitionLimit
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.buffer import Experience
from fairlead.rollout.engines.native import Job
from fairlead.rollout.rewards import WeightedReward
from fairlead.rollout.rewards.settings import has_learned_reward, is_learned, sources
from fairlead.rollout.rewards.validate import score_share
from fairlead.rollout.rows import select_round_prompts
from fairlead.types import Prompt, Reward, Rollout, Sampler

MAX_CENTER_SHIFT = 2.0
"""The bound is centred on the preferred responses' score, but at most this many standard deviations above the start."""
PENALTIES = {"repetition": 4.0, "off_topic": 2.0, "unfinished": 2.0, "length": 2.0}
"""The complete penalties in standard deviations of the reward, whose bounded range is 2. Repetition counts double,
because a policy that repeats itself in many greedy responses does so in only a few sampled ones.
"""
LENGTH_QUANTILE = 0.08
"""The length penalty begins at this quantile of the normal lengths. Greedy responses are shorter than sampled ones, and
reach the point where they should stop before the median length.
"""
LENGTH_RAMP = 4
"""The length penalty is complete at this many times the distance from a median to a long normal response."""
OPEN_ENDED_LOSS = 2.5
MIN_OPEN_ENDED_LEAD = 1.5
"""Above this loss per token, a preferred response is one of very many, and imitation mostly teaches its accidents. It
must then lead by this many standard deviations, so that the policy rarely samples an equally good response by itself.
"""
LIKELIHOOD_WEIGHT = 0.85
"""The weight of the likelihood term, before it is divided by the starting model's loss on the preferred responses."""


@dataclass(frozen=True, slots=True)
class Calibration:
    """The bounds and thresholds that were fitted to the task. They are stored in safeguards.json."""

    center: float
    spread: float
    """The score of the preferred responses, and the standard deviation of the starting model's scores."""
    ngram_size: int
    repetition: float
    dependence: float | None
    """The nats by which a response should depend on its prompt, or None if that is not required."""
    stock_trigrams: list[list[int]]
    """The trigrams of preferred responses that fit many prompts, such as refusals."""
    must_finish: bool
    lengths: list[float] | None
    """The lengths at which the length penalty begins and is complete. None if the preferred lengths are unknown."""
    likelihood: float = 0.0
    """The weight of the preferred responses' likelihood in the loss of a policy gradient."""
    allows_echoes: bool = True
    copied_share: float | None = None

    @property
    def norms(self) -> Norms:
        stock = frozenset(map(tuple, self.stock_trigrams))
        limit = RepetitionLimit(self.ngram_size, self.repetition)
        return Norms(limit, self.dependence, stock, allows_echoes=self.allows_echoes, copied_share=self.copied_share)

    def describe(self) -> str:
        defects = {"repetition": "repetition"}
        if self.dependence:
            defects["off_topic"] = "ignoring the prompt"
        if self.must_finish:
            defects["unfinished"] = "not finishing"
        if self.lengths:
            defects["length"] = f"exceeding {self.lengths[0]:.0f} tokens"
        penalties = ", ".join(f"{PENALTIES[name] * self.spread:.3g} for {text}" for name, text in defects.items())
        return (
            f"safeguards: the learned reward is bounded to [{self.center - self.spread:.3g}, "
            f"{self.center + self.spread:.3g}], and a response loses up to {penalties} (metrics safeguards/*; "
            "train.safeguards=false optimises the reward itself)"
        )


def has_safeguards(recipe: Recipe, objects: Mapping[str, Any]) -> bool:
    """Return whether a run's reward gets safeguards. ``objects`` were passed through the Python API."""
    if not recipe.train.safeguards or not isinstance(recipe.settings, SamplingSettings):
        return False
    return has_learned_reward(recipe, objects)


class Safeguards:
    """Computes what is added to the scores of a round. Functions and rules in a weighted reward are left unchanged."""

    def __init__(
        self, stage: RunContext[SamplingSettings], reward: Reward, prompts: Sequence[Prompt], teacher: Sampler | None
    ) -> None:
        """Calibrate the safeguards, or load a resumed run's calibration. All ranks must call this together."""
        self._stage = stage
        self._weights = dict[str, float]()
        if isinstance(reward, WeightedReward):
            specs = sources(stage.objects.get("reward", stage.settings.reward))
            reward = reward.select([index for index, spec in enumerate(specs) if is_learned(spec)])
            self._weights = reward.weights

        prompts = select_round_prompts(prompts, NUM_OTHER_PROMPTS, 0, stage.recipe.seed + 2)
        self._meter = DependenceMeter(stage, "reference", stage.renderer.prompt_ids(prompts))

        directory = RunDirectory(stage.folder)
        stored = read_calibration(stage)
        self.calibration = Calibration(**stored) if stored else self._calibrate(reward, teacher)
        if not stored and stage.ranks.is_main_process and stage.folder.is_dir():
            directory.write_json(FILE_NAME, asdict(self.calibration))

    def __call__(
        self, experience: Experience, rollouts: Sequence[Rollout], finished: Sequence[bool]
    ) -> dict[str, Tensor]:
        """Return the terms [S] to add to the scores, by name. ``finished`` describes the responses before cleaning."""
        calibration = self.calibration
        scores = experience.scores
        if self._weights:
            scores = torch.stack(
                [weight * experience.parts.get(name, scores) for name, weight in self._weights.items()]
            ).sum(0)

        responses = [
            replace(parse_response(rollout, self._stage.renderer), finished=is_finished)
            for rollout, is_finished in zip(rollouts, finished, strict=True)
        ]
        if calibration.dependence:
            is_plain = self._stage.settings.temperature == 1 and experience.support is None
            responses = self._meter.measure(responses, experience.tokens.reference_logprobs if is_plain else None)

        bound = bound_scores(scores, calibration.center, calibration.spread) - scores
        return {"bound": bound, **compute_penalties(responses, calibration)}

    def _calibrate(self, reward: Reward, teacher: Sampler | None) -> Calibration:
        stage = self._stage
        ranks = stage.ranks
        baseline = open_baseline(stage)
        with stage.progress("calibrating the safeguards"):
            rollouts = baseline.rollouts
            sampled = baseline.sampled
            preferred = baseline.preferred
            norms = baseline.norms
            if teacher is not None:  # Its responses are the ones that will be scored.
                job = Job(baseline.prompts, baseline.sampling, (stage.recipe.seed, "safeguards"))
                rollouts = RunSampler(stage, engine=teacher).sample(job)
                sampled = baseline.score(baseline.parse(rollouts))
                norms = fit_norms(sampled, preferred)

            examples = baseline.preferred_rollouts[:NUM_SCORED]
            with stage.models.gathered_weights(), ranks.shared_errors():
                local_scores = score_share(reward, rollouts, ranks)
                local_goals = score_share(reward, [examples[i] for i in ranks.split_range(len(examples))], ranks)

        scores = list(chain.from_iterable(ranks.gather(local_scores)))
        goals = list(chain.from_iterable(ranks.gather(local_goals)))
        calibration = _center_on_goal(_fit_calibration(scores, sampled, preferred, norms, LENGTH_QUANTILE), goals)
        if preferred and _is_worth_imitating(preferred, (calibration.center - fmean(scores)) / calibration.spread):
            return self._follow_preferred(calibration, sampled, preferred)
        return calibration

    def _follow_preferred(
        self, calibration: Calibration, sampled: Sequence[ParsedResponse], preferred: Sequence[ParsedResponse]
    ) -> Calibration:
        """Let a policy gradient imitate the preferred responses, and reach their lengths without a penalty.

        The likelihood term needs a loss per token that is comparable with its own, and a reward that suits the prompts.
        """
        stage = self._stage
        settings = self._stage.settings
        if not isinstance(settings, OnlineSettings) or any(doubt.is_decisive for doubt in stage.doubts):
            return calibration
        calibration = replace(calibration, lengths=_fit_lengths([sampled, preferred], NORMAL_QUANTILE))
        if stage.toolbox or settings.loss_agg_mode in ("seq-mean-token-sum", "seq-mean-token-sum-norm"):
            return calibration
        loss = _compute_loss_per_token(preferred)
        weight = round(LIKELIHOOD_WEIGHT / min(max(loss, MIN_START_LOSS), MAX_START_LOSS), 2)
        return replace(calibration, likelihood=weight)


def bound_scores(scores: Tensor, center: float, spread: float) -> Tensor:
    """Squash scores into center +- spread. They keep their order, and the slope at the center is 1."""
    return center + spread * torch.tanh((scores - center) / spread)


def compute_penalties(responses: Sequence[ParsedResponse], calibration: Calibration) -> dict[str, Tensor]:
    """Return each penalty [S]. Apart from `unfinished`, they read only the reply, and never the reasoning."""
    norms = calibration.norms
    defects = [measure_defects(response, norms) for response in responses]
    severities = {"repetition": [each.get("repetitive", 0.0) for each in defects]}
    if calibration.dependence:
        # Copying the prompt is the easiest way to depend on it, so it must not avoid this penalty.
        severities["off_topic"] = [max(each.get("off_topic", 0.0), each.get("parroting", 0.0)) for each in defects]
    if calibration.must_finish:
        severities["unfinished"] = [each["unfinished"] for each in defects]
    if calibration.lengths:
        low, high = calibration.lengths
        severities["length"] = [(len(response.tokens) - low) / (high - low) for response in responses]
    return {
        name: -PENALTIES[name] * calibration.spread * torch.tensor(values).clamp(0, 1)
        for name, values in severities.items()
    }


def _compute_loss_per_token(responses: Sequence[ParsedResponse]) -> float:
    return -fmean([logprob for response in responses for logprob in response.logprobs] or [0.0])


def _is_worth_imitating(preferred: Sequence[ParsedResponse], lead: float) -> bool:
    """``lead`` is how many standard deviations the preferred responses score above the starting model's samples."""
    if _compute_loss_per_token(preferred) > OPEN_ENDED_LOSS:
        return lead >= MIN_OPEN_ENDED_LEAD
    return lead > 0  # Imitating responses that are no better would hold the policy back.


def _fit_calibration(
    scores: Sequence[float],
    sampled: Sequence[ParsedResponse],
    preferred: Sequence[ParsedResponse],
    norms: Norms,
    length_quantile: float,
) -> Calibration:
    groups = [group for group in (sampled, preferred) if group]
    return Calibration(
        center=fmean(scores),
        spread=pstdev(scores) or 1.0,
        ngram_size=norms.repetition.size,
        repetition=norms.repetition.share,
        dependence=norms.dependence,
        stock_trigrams=sorted(map(list, norms.stock_trigrams)),
        allows_echoes=norms.allows_echoes,
        # If the data quote their prompts, an answer that restates the question or corrects a sentence may be right.
        copied_share=None if norms.copied_share else norms.copied_share,
        must_finish=all(fmean(each.finished for each in group) >= NEARLY_ALL for group in groups),
        lengths=_fit_lengths(groups, length_quantile) if preferred else None,
    )


def _center_on_goal(calibration: Calibration, goals: Sequence[float]) -> Calibration:
    """Move the bound up to the preferred responses' scores, which it would otherwise make as good as mediocre ones."""
    shift = median(goals) - calibration.center if goals else 0.0
    return replace(calibration, center=calibration.center + min(max(shift, 0.0), MAX_CENTER_SHIFT * calibration.spread))


def _fit_lengths(groups: Sequence[Sequence[ParsedResponse]], start_quantile: float) -> list[float]:
    """Return `Calibration.lengths`.

    Adding clauses is the easiest way to raise a score, and a policy that learns to go on loops under greedy decoding.
    The bound cannot prevent this in algorithms that only rank responses, because it keeps their order. The penalty
    therefore begins within the normal lengths, at their ``start_quantile``.
    """
    levels = [start_quantile, 0.5, NORMAL_QUANTILE]
    quantiles = [np.quantile([len(each.tokens) for each in group], levels) for group in groups]
    start, typical, long = map(float, np.max(quantiles, axis=0))
    return [start, typical + LENGTH_RAMP * max(long - typical, typical / 2, 0.5)]

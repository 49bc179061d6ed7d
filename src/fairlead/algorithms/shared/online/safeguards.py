"""Makes a learned reward hard to exploit: it bounds the score, and penalises defects that need no labels.

A reward model has never seen a looping, generic or truncated response, and often scores one highly. The bound limits
what such a response can gain, and each penalty can take away all of that. Both are calibrated before the first step,
on the starting model's responses and on the responses that the data prefer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import chain
from statistics import fmean, median, pstdev
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fairlead.algorithms.settings.online import OnlineSettings, SamplingSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.dependence import NUM_OTHER_PROMPTS, DependenceMeter, compute_response_logprobs
from fairlead.algorithms.shared.preferred import list_preferred, render_preferred
from fairlead.config import Recipe
from fairlead.data.render import Tree
from fairlead.diagnostics.defects import MAX_LABEL_TOKENS, MIN_SHARING_PROMPTS
from fairlead.diagnostics.repetition import NORMAL_QUANTILE, RepetitionLimit, measure_repetition
from fairlead.errors import DataError
from fairlead.rollout.buffer import Experience, group_by_prompt
from fairlead.rollout.rewards import WeightedReward
from fairlead.rollout.rewards.settings import has_learned_reward, is_learned, sources
from fairlead.rollout.rewards.validate import score_share
from fairlead.rollout.rows import select_round_prompts
from fairlead.rollout.settings import SelectSettings
from fairlead.tracking import RunDirectory
from fairlead.types import Prompt, Reward, Rollout, Sampler

FILE_NAME = "safeguards.json"
NUM_SAMPLES = 48
REPETITION_RAMP = 0.05
"""The penalty is complete when this share of the tokens is repeated beyond the limit."""
RELATIVE_REPETITION_RAMP = 3.0
"""If normal responses repeat some tokens, the penalty is complete at this many times the limit beyond it. A steeper
one would hit harmless responses at random, and drown the reward."""
MAX_CENTER_SHIFT = 2.0
"""The bound is centred on the preferred responses' score, but at most this many standard deviations above the start."""
PENALTIES = {"repetition": 4.0, "off_topic": 2.0, "unfinished": 2.0, "length": 2.0}
"""The complete penalties in standard deviations of the reward, whose bounded range is 2. Repetition counts double,
because a policy that repeats itself in many greedy responses does so in only a few sampled ones.
"""
MIN_DEPENDENCE_GOAL, MAX_DEPENDENCE_GOAL = 1.0, 6.0
"""Nats. Below the first value, the task's responses do not follow from their prompts. The second is enough for any."""
LENGTH_RAMP = 4
"""The length penalty is complete at this many times the distance from a median to a long normal response."""
SHORT_QUANTILE = 1 - NORMAL_QUANTILE
"""RAFT's length penalty begins at a short normal response. RAFT never trains against a response that repeats itself, so
it has to learn where to stop from the selected ones, and greedy responses reach that point before the median length.
"""
MIN_LEAD = 0.4
"""The preferred responses are imitated only if they score this many standard deviations above the starting model's
samples, which is twice the standard error. Otherwise imitating them would hold the policy back.
"""
OPEN_ENDED_LOSS, MIN_OPEN_ENDED_LEAD = 2.5, 1.5
"""Above this loss per token, a preferred response is one of very many, and imitation mostly teaches its accidents. It
then needs this larger lead, at which the policy rarely samples an equally good response by itself.
"""
LIKELIHOOD_WEIGHT = 0.85
"""The weight of the likelihood term, before it is divided by the starting model's loss on the preferred responses."""
MIN_START_LOSS, MAX_START_LOSS = 0.7, 3.5
"""The bounds on that divisor. At DPO's default beta, they keep its weight between the published values 1 and 0.2."""
MIN_FINISHED_SHARE = 0.75
MIN_STOCK_COVERAGE = 0.6
"""A response counts as one of the data's stock responses if this share of its trigrams occurs in them."""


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

    def describe(self) -> str:
        defects = {
            "repetition": "repetition",
            **({"off_topic": "ignoring the prompt"} if self.dependence else {}),
            **({"unfinished": "not finishing"} if self.must_finish else {}),
            **({"length": f"exceeding {self.lengths[0]:.0f} tokens"} if self.lengths else {}),
        }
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
        self, stage: RunContext[SamplingSettings], reward: Reward, sampler: Sampler, prompts: Sequence[Prompt]
    ) -> None:
        """Calibrate the safeguards, or load a resumed run's calibration. All ranks must call this together."""
        self._stage, self._weights = stage, dict[str, float]()
        if isinstance(reward, WeightedReward):
            specs = sources(stage.objects.get("reward", stage.settings.reward))
            reward = reward.select([index for index, spec in enumerate(specs) if is_learned(spec)])
            self._weights = reward.weights
        prompts = select_round_prompts(prompts, NUM_SAMPLES, 0, stage.recipe.seed + 2)
        self._meter = DependenceMeter(stage, "reference", stage.renderer.prompt_ids(prompts[:NUM_OTHER_PROMPTS]))
        directory = RunDirectory(stage.folder)
        stored = stage.ranks.broadcast(lambda: (stage.folder / FILE_NAME).is_file() and directory.read_json(FILE_NAME))
        self.calibration = Calibration(**stored) if stored else self._calibrate(reward, sampler, prompts)
        if not stored and stage.ranks.is_main_process and stage.folder.is_dir():
            directory.write_json(FILE_NAME, asdict(self.calibration))

    def __call__(self, experience: Experience, finished: Sequence[bool]) -> dict[str, Tensor]:
        """Return the terms [S] to add to the scores, by name. ``finished`` describes the responses before cleaning."""
        calibration, scores = self.calibration, experience.scores
        if self._weights:
            scores = torch.stack(
                [weight * experience.parts.get(name, scores) for name, weight in self._weights.items()]
            ).sum(0)
        responses = [response for tree in experience.trees for response in tree.responses]
        defects = {
            "repetition": [
                self._measure_repetition(tree.prompt, ids) for tree in experience.trees for ids in tree.responses
            ]
        }
        if calibration.dependence:
            defects["off_topic"] = self._measure_off_topic(experience, responses, calibration.dependence)
        if calibration.must_finish:
            defects["unfinished"] = [float(not flag) for flag in finished]
        if calibration.lengths:
            low, high = calibration.lengths
            defects["length"] = [(len(response) - low) / (high - low) for response in responses]
        penalties = {
            name: -PENALTIES[name] * calibration.spread * torch.tensor(each).clamp(0, 1)
            for name, each in defects.items()
        }
        return {"bound": bound_scores(scores, calibration.center, calibration.spread) - scores, **penalties}

    def _measure_repetition(self, prompt: Sequence[int], response: Sequence[int]) -> float:
        """If normal responses repeat some tokens, then numbers, punctuation and quotes of the prompt are not counted.

        Otherwise correct answers such as "10 meters is 1000 centimeters" would lose more than the reward can give.
        """
        size, normal = self.calibration.ngram_size, self.calibration.repetition
        share = (
            measure_repetition(response, size, prompt, self._is_word) if normal else measure_repetition(response, size)
        )
        return (share - normal) / max(REPETITION_RAMP, RELATIVE_REPETITION_RAMP * normal)

    def _is_word(self, token: int) -> bool:
        """A token that is only a part of a character decodes to U+FFFD."""
        return any(each.isalpha() or each == "\ufffd" for each in self._stage.renderer.tokenizer.decode([token]))

    def _measure_off_topic(
        self, experience: Experience, responses: Sequence[Sequence[int]], goal: float
    ) -> list[float]:
        is_plain = self._stage.settings.temperature == 1 and experience.support is None
        nats = self._meter.measure(experience.trees, experience.tokens.reference_logprobs if is_plain else None)
        stock = set(map(tuple, self.calibration.stock_trigrams))
        is_stock = [fmean(each in stock for each in _list_trigrams(ids)) >= MIN_STOCK_COVERAGE for ids in responses]
        return [0.0 if is_exempt else 1 - value / goal for value, is_exempt in zip(nats, is_stock, strict=True)]

    def _calibrate(self, reward: Reward, sampler: Sampler, prompts: Sequence[Prompt]) -> Calibration:
        stage, ranks, sampling = self._stage, self._stage.ranks, self._stage.settings.sampling
        trees = [Tree(tree.prompt, [tree.responses[0][: sampling.max_new_tokens]]) for tree in render_preferred(stage)]
        share, key = ranks.split_range(len(prompts)), (stage.recipe.seed, "safeguards")
        with stage.models.gathered_weights(), ranks.shared_errors(), stage.progress("calibrating the safeguards"):
            local = prompts[share.start : share.stop]
            rollouts = sampler.generate(local, sampling=sampling, key=key, first_item=share.start) if local else []
            local_scores = score_share(reward, rollouts, ranks)
            local_goals = score_share(reward, self._build_preferred_rollouts(), ranks)
            local_sampled = self._measure_examples(group_by_prompt(rollouts, 1), [each.finished for each in rollouts])
            trees = [trees[index] for index in ranks.split_range(len(trees))]
            ends = [tree.responses[0][-1] in stage.renderer.ends for tree in trees]
            local_preferred = self._measure_examples(trees, ends)
        scores, goals = (list(chain.from_iterable(ranks.gather(each))) for each in (local_scores, local_goals))
        sampled, preferred = (
            [_Example(**example) for part in ranks.gather(list(map(asdict, examples))) for example in part]
            for examples in (local_sampled, local_preferred)
        )
        calibration = _center_on_goal(_fit_calibration(scores, sampled, preferred), goals)
        if preferred and isinstance(stage.settings, SelectSettings):
            calibration = replace(calibration, lengths=_fit_lengths([sampled, preferred], SHORT_QUANTILE))
        if preferred and _is_worth_imitating(preferred, (calibration.center - fmean(scores)) / calibration.spread):
            calibration = self._follow_preferred(calibration, sampled, preferred)
        # The turns of an episode follow from the replies between them, and not only from the prompt.
        return calibration if stage.toolbox is None else replace(calibration, dependence=None)

    def _build_preferred_rollouts(self) -> list[Rollout]:
        """Return this rank's share of the preferred responses, in the form that a reward scores."""
        stage, rollouts = self._stage, list[Rollout]()
        examples = list_preferred(stage)[:NUM_SAMPLES]
        for example in (examples[index] for index in stage.ranks.split_range(len(examples))):
            prompt, text = Prompt(example.prompt, tools=example.tools), example.response
            if isinstance(text, str):
                with suppress(DataError):  # The policy's template may reject the conversation.
                    ids = stage.renderer.sampled_ids(prompt, text, finished=example.finished)
                    rollouts.append(Rollout(prompt, (), ids, (), example.finished, text.strip()))
        return rollouts

    def _measure_examples(self, trees: Sequence[Tree], finished: Sequence[bool]) -> list[_Example]:
        logprobs = compute_response_logprobs(self._stage, trees, "reference")
        rows = zip(trees, finished, self._meter.measure(trees, logprobs), logprobs, strict=True)
        return [_Example(list(tree.responses[0]), flag, nats, -float(row.sum())) for tree, flag, nats, row in rows]

    def _follow_preferred(
        self, calibration: Calibration, sampled: Sequence[_Example], preferred: Sequence[_Example]
    ) -> Calibration:
        """Let a policy gradient imitate the preferred responses, and reach their lengths without a penalty.

        The likelihood term needs a loss per token that is comparable with its own, and a reward that suits the prompts.
        """
        stage, settings = self._stage, self._stage.settings
        if not isinstance(settings, OnlineSettings) or any(doubt.is_decisive for doubt in stage.doubts):
            return calibration
        calibration = replace(calibration, lengths=_fit_lengths([sampled, preferred], NORMAL_QUANTILE))
        if stage.toolbox or settings.loss_agg_mode == "seq-mean-token-sum-norm":
            return calibration
        loss = _compute_loss_per_token(preferred)
        weight = round(LIKELIHOOD_WEIGHT / min(max(loss, MIN_START_LOSS), MAX_START_LOSS), 2)
        return replace(calibration, likelihood=weight)


def bound_scores(scores: Tensor, center: float, spread: float) -> Tensor:
    """Squash scores into center +- spread. They keep their order, and the slope at the center is 1."""
    return center + spread * torch.tanh((scores - center) / spread)


@dataclass(frozen=True, slots=True)
class _Example:
    tokens: list[int]
    finished: bool
    dependence: float
    loss: float = 0.0
    """The starting model's negative log-likelihood of all its tokens."""


def _compute_loss_per_token(examples: Sequence[_Example]) -> float:
    return sum(example.loss for example in examples) / sum(len(example.tokens) for example in examples)


def _is_worth_imitating(preferred: Sequence[_Example], lead: float) -> bool:
    """``lead`` is how many standard deviations the preferred responses score above the starting model's samples."""
    return lead >= (MIN_OPEN_ENDED_LEAD if _compute_loss_per_token(preferred) > OPEN_ENDED_LOSS else MIN_LEAD)


def _fit_calibration(
    scores: Sequence[float], sampled: Sequence[_Example], preferred: Sequence[_Example]
) -> Calibration:
    groups = [group for group in (sampled, preferred) if group]
    limit = RepetitionLimit.fit([example.tokens for example in group] for group in groups)
    calibration = Calibration(
        center=fmean(scores),
        spread=pstdev(scores) or 1.0,
        ngram_size=limit.size,
        repetition=limit.share,
        dependence=None,
        stock_trigrams=[],
        must_finish=all(fmean(example.finished for example in group) >= MIN_FINISHED_SHARE for group in groups),
        lengths=_fit_lengths(groups) if preferred else None,
    )
    goal = min(MAX_DEPENDENCE_GOAL, *(median(example.dependence for example in group) for group in groups))
    # The starting model cannot tell whether a label fits its prompt. That is what the run has to teach it.
    are_labels = median(len(example.tokens) for example in groups[-1]) <= MAX_LABEL_TOKENS
    if are_labels or goal < MIN_DEPENDENCE_GOAL:
        return calibration
    generic = [example.tokens for example in preferred if example.dependence < goal]
    counts = Counter(trigram for tokens in generic for trigram in set(_list_trigrams(tokens)))
    stock = sorted(list(trigram) for trigram, count in counts.items() if count >= MIN_SHARING_PROMPTS)
    return replace(calibration, dependence=goal, stock_trigrams=stock)


def _center_on_goal(calibration: Calibration, goals: Sequence[float]) -> Calibration:
    """Move the bound up to the preferred responses' scores, which it would otherwise make as good as mediocre ones."""
    shift = median(goals) - calibration.center if goals else 0.0
    return replace(calibration, center=calibration.center + min(max(shift, 0.0), MAX_CENTER_SHIFT * calibration.spread))


def _fit_lengths(groups: Sequence[Sequence[_Example]], start_quantile: float = 0.5) -> list[float]:
    """Return `Calibration.lengths`.

    Adding clauses is the easiest way to raise a score, and a policy that learns to go on loops under greedy decoding.
    The bound cannot prevent this in algorithms that only rank responses, because it keeps their order. The penalty
    therefore begins within the normal lengths, at their ``start_quantile``.
    """
    levels = [start_quantile, 0.5, NORMAL_QUANTILE]
    quantiles = [np.quantile([len(each.tokens) for each in group], levels) for group in groups]
    start, typical, long = map(float, np.max(quantiles, axis=0))
    return [start, typical + LENGTH_RAMP * max(long - typical, typical / 2)]


def _list_trigrams(tokens: Sequence[int]) -> list[tuple[int, ...]]:
    """Return one trigram per token. The start is padded, so that a one-token response has one too."""
    padded = [-1, -1, *tokens]
    return [tuple(padded[start : start + 3]) for start in range(len(tokens))]

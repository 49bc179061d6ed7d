"""Collects one round of experience: samples responses in chunks, scores their text, and runs the models over them.

The results depend on the weights at the start of the round. They are therefore stored with the rollouts, and are
never recomputed when a run resumes in the middle of a round.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypedDict

import torch
from torch import Tensor

from fairlead.data.batching.pack import micro_batches, token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.models.roles import Models
from fairlead.results.diagnostics.diversity import measure_diversity
from fairlead.rollout.agents.agent import build_failure_error
from fairlead.rollout.buffer import Experience, concatenate, group_by_prompt, support_of
from fairlead.rollout.episodes.metrics import has_failed, measure_episodes
from fairlead.rollout.episodes.sampler import EpisodeSampler, find_servers
from fairlead.rollout.filters import ResponseFilter
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.prefetch import prefetch_scores
from fairlead.rollout.rewards.load import WeightedReward, call_reward, score_share
from fairlead.rollout.rewards.validate import fill_missing
from fairlead.rollout.rows import (
    Row,
    build_prompt_rows,
    build_sample_rows,
    build_scored_rows,
    compute_discard_rates,
    discard_missing,
    score_kept,
)
from fairlead.rollout.store import RolloutStore, get_round_key
from fairlead.rollout.token_data import PerToken, TokenData
from fairlead.rollout.vllm.servers import ServerSampler
from fairlead.types import (
    Prompt,
    Ranks,
    Reward,
    Rollout,
    Sampler,
    Sampling,
    Scores,
    ShowProgress,
    no_progress,
)

SPOT_CHECK_EVERY = 8
"""When the sampler's log-probabilities replace the trainer's, the trainer still checks one prompt in this many."""
Refill = Callable[[Experience, int], Sequence[Prompt]]
"""Returns more prompts for a round, given its experience so far and how often it has sampled."""


class _Texts(TypedDict):
    """The texts of one rank's share of a round. Ranks exchange this as JSON."""

    samples: list[Row]
    scored: list[Row]
    responses: list[str]
    discard_reasons: list[str | None]
    eval_scores: dict[str, list[float]]


@dataclass(frozen=True, slots=True)
class Collector:
    """Collects rounds of experience, or loads them if they are already stored.

    Each rank samples, scores and measures its share of the prompts. Afterwards, every rank has the whole round.
    """

    sampler: Sampler
    reward: Reward
    models: Models
    renderer: Renderer
    store: RolloutStore
    sampling: Sampling
    num_samples: int
    seed: int
    rows: int
    """Prompts per saved chunk. A sampling batch never spans two chunks."""
    budget: Callable[[], int]
    """Returns the current number of tokens per forward pass."""
    whole_kl: bool = False
    """Whether to also compute the KL to the reference over the whole vocabulary, not only at the sampled token."""
    logprobs: bool = True
    """Whether to compute log-probabilities and values. If False, only texts and scores are collected."""
    own_sampler: bool = False
    """Whether the sampler is the policy in full precision, so that its log-probabilities match the trainer's."""
    screen: ResponseFilter | None = None
    """Cleans responses and decides which to discard. Discarded responses are not scored."""
    eval_rewards: Mapping[str, Reward] = field(default_factory=dict[str, Reward])
    """Rewards that are only logged. They score the first remaining response to each prompt."""
    ranks: Ranks = field(default_factory=Ranks)
    seconds: dict[str, float] = field(default_factory=dict[str, float])
    """The duration of each phase of the last round. Empty if that round was loaded from disk."""
    progress: ShowProgress = no_progress
    discard_unscored: bool = False
    """Whether to discard responses that the reward could not score, instead of keeping their placeholder scores.
    Algorithms that select responses need this."""
    adjust_scores: Callable[[Experience, Sequence[Rollout], Sequence[bool]], dict[str, Tensor]] | None = None
    """Returns `Experience.adjustments`, given the rollouts and whether each response finished before it was cleaned."""
    measures_policy: bool = True
    """If False, nothing needs the trainer's log-probabilities, so it only spot-checks those of any sampler."""

    def collect(
        self, round_number: int, prompts: Sequence[Prompt], refill: Refill = lambda *_: ()
    ) -> tuple[Experience, str]:
        """Return the round's experience and its hash."""
        self.seconds.clear()
        is_stored = self.store.has(round_number)
        num_parts = 0
        if not is_stored:
            shares = list[Experience]()
            all_texts = list[_Texts]()
            all_prompts = list[Prompt]()
            if (servers := find_servers(self.sampler)) is not None:
                with self._time("sampling"):
                    servers.publish(prompts)
            while prompts:
                with self.models.gathered_weights(), self.ranks.shared_errors():
                    share, texts = self._collect_share(round_number, prompts, len(all_prompts))
                parts = self.ranks.gather_tensors({} if share is None else share.tensors())
                shares += [Experience.from_tensors(part) for part in parts if part]
                all_texts += self.ranks.gather(texts)
                self._require_working_agent(all_texts)
                all_prompts.extend(prompts)
                num_parts += 1
                prompts = refill(concatenate(shares), num_parts)
            if self.ranks.is_main_process:
                self._save(round_number, all_prompts, concatenate(shares), all_texts)
        tensors, digest = self.store.load(round_number)
        experience = replace(Experience.from_tensors(tensors), number=round_number)
        if is_stored or num_parts > 1:  # The same batches as in the interrupted run give the same bits.
            self._cache_frozen_layers(experience.trees)
        return experience, digest

    def _require_working_agent(self, shares: Sequence[_Texts]) -> None:
        """Raise TrainingError if most episodes have failed. The round is not stored, so a resumed run repeats it."""
        if isinstance(self.sampler, EpisodeSampler) and self.sampler.toolbox.agent is not None:
            episodes = [row["episode"] for share in shares for row in share["samples"]]
            if 2 * sum(map(has_failed, episodes)) > len(episodes):
                raise build_failure_error(episodes)

    def sample_ahead(self, round_number: int, prompts: Sequence[Prompt]) -> None:
        """Let the servers begin a later round with the present weights, unless that round is stored."""
        servers = find_servers(self.sampler)
        if servers is None or self.store.has(round_number):
            return
        assert isinstance(self.sampler, ServerSampler | EpisodeSampler)
        share = self.store.find_share(len(prompts), self.rows)
        key = get_round_key(self.seed, round_number)
        with self._time("sampling"), self.models.gathered_weights(), self.ranks.shared_errors():
            servers.publish(prompts)
            self.sampler.sample_ahead(
                prompts[share.start : share.stop],
                sampling=self.sampling,
                key=key,
                first_item=share.start,
                num_samples=self.num_samples,
            )

    def _cache_frozen_layers(self, trees: Sequence[Tree]) -> None:
        if (cache := self.models.frozen_layers) is not None:
            sizes = [tree.num_tokens for tree in trees]
            groups = micro_batches(sizes, self.budget(), packed=True)
            batches = (token_batch([trees[i] for i in group], packed=True, pad_id=0) for group in groups)
            cache.fill(self.models, batches, sum(sizes))

    def _collect_share(
        self, round_number: int, prompts: Sequence[Prompt], offset: int = 0
    ) -> tuple[Experience | None, _Texts]:
        """Sample, score and measure this rank's share of the prompts that follow the first ``offset`` of a round.

        The experience is None if the share is empty.
        """
        # A filter may change or discard a response, so its text is final only without one.
        prefetch = nullcontext()
        if self.screen is None:
            prefetch = prefetch_scores(self.sampler, self.reward, self.num_samples)
        with self._time("sampling"), prefetch:
            rollouts = self.store.sample(
                self.sampler,
                round_number,
                prompts,
                sampling=self.sampling,
                num_samples=self.num_samples,
                seed=self.seed,
                rows=self.rows,
                progress=self.progress,
                offset=offset,
            )
        samples = build_sample_rows(rollouts, self.num_samples, self.renderer)
        reasons: list[str | None] = [None] * len(rollouts)
        if self.screen is not None:
            rollouts, reasons = self.screen(rollouts)
        kept_here = any(reason is None for reason in reasons)
        kept_anywhere = any(self.ranks.gather(kept_here))
        score = partial(call_reward, self.reward, ranks=self.ranks)
        with self._time("scoring"), self.progress("scoring responses"):
            if kept_here or not kept_anywhere:  # If every response was discarded, score_kept raises the error.
                scores = score_kept(score, rollouts, reasons)
                if self.discard_unscored:
                    scores = discard_missing(scores)
            else:
                score([])  # This rank may have to score the responses of the others.
                scores = Scores((math.nan,) * len(rollouts))
            scores = fill_missing(scores, rollouts, self.ranks)
        with self._time("measuring"):
            self._cache_frozen_layers(group_by_prompt(rollouts, self.num_samples))
            first = self.store.first_prompt(len(prompts), self.rows)
            experience = self.measure(rollouts, scores, first=first) if rollouts else None
            if experience is not None and self.adjust_scores is not None:
                finished = [row["finished"] for row in samples]
                experience.adjustments.update(self.adjust_scores(experience, rollouts, finished))
        return experience, _Texts(
            samples=samples,
            scored=list(build_scored_rows(samples, rollouts, scores, reasons)),
            responses=[rollout.text for rollout in rollouts],
            discard_reasons=reasons,
            eval_scores=self._score_eval_rewards(rollouts, reasons),
        )

    def _score_eval_rewards(self, rollouts: Sequence[Rollout], reasons: Sequence[str | None]) -> dict[str, list[float]]:
        kept = [i for i, reason in enumerate(reasons) if reason is None]
        first_by_prompt = {i // self.num_samples: rollouts[i] for i in reversed(kept)}
        selected = [first_by_prompt[prompt] for prompt in sorted(first_by_prompt)]
        return {name: score_share(reward, selected, self.ranks) for name, reward in self.eval_rewards.items()}

    def _save(
        self, round_number: int, prompts: Sequence[Prompt], experience: Experience, shares: Sequence[_Texts]
    ) -> None:
        samples = [row for share in shares for row in share["samples"]]
        scored = [row for share in shares for row in share["scored"]]
        eval_scores = {
            name: [score for share in shares for score in share["eval_scores"][name]] for name in self.eval_rewards
        }
        experience.measured.update(
            {
                **measure_diversity([text for share in shares for text in share["responses"]]),
                # Counted before cleaning, because a cleaned response is always finished.
                "finished": sum(row["finished"] for row in samples) / len(samples),
                **compute_discard_rates([reason for share in shares for reason in share["discard_reasons"]]),
                **{f"watched/{name}": sum(scores) / len(scores) for name, scores in eval_scores.items()},
                **self._measure_component_ranges(experience),
                **measure_episodes(samples),
            }
        )
        texts = {"prompts": build_prompt_rows(prompts), "samples": samples, "scored": scored}
        self.store.save(round_number, experience.tensors(), texts)

    def _measure_component_ranges(self, experience: Experience) -> dict[str, float]:
        """Return the difference between the highest and the lowest score of each reward in a sum."""
        names = list(self.reward.weights) if isinstance(self.reward, WeightedReward) else []
        parts = {name: values[~values.isnan()] for name, values in experience.parts.items() if name in names}
        return {f"score_range/{name}": float(values.max() - values.min()) for name, values in parts.items()}

    @contextmanager
    def _time(self, phase: str) -> Iterator[None]:
        started = time.monotonic()
        yield
        self.seconds[phase] = self.seconds.get(phase, 0.0) + time.monotonic() - started

    def measure(self, rollouts: Sequence[Rollout], scores: Scores, *, first: int = 0) -> Experience:
        """Compute log-probabilities, entropy and values, with at most one forward pass per backbone.

        ``first`` is the index in the round of the first prompt in ``rollouts``.
        """
        sampler_logprobs = [torch.tensor(rollout.behaviour_logprobs) for rollout in rollouts]
        experience = Experience(
            group_by_prompt(rollouts, self.num_samples),
            TokenData(sampler_logprobs=sampler_logprobs),
            torch.tensor(scores.values, dtype=torch.float32),
            torch.tensor([rollout.finished for rollout in rollouts]),
            {name: torch.tensor(values, dtype=torch.float32) for name, values in scores.parts.items()},
            support_of(rollouts),
            unscored=scores.missing,
        )
        if not self.logprobs:
            return experience
        # A cleaned response differs from the one that was sampled, so its sampler log-probabilities are NaN.
        is_exact = self.own_sampler and not any(row.isnan().any() for row in sampler_logprobs)
        trust_sampler = is_exact or not self.measures_policy
        has_values = is_exact and all(rollout.values is not None for rollout in rollouts)
        tokens = measure_tokens(
            self.models,
            experience.trees,
            temperature=self.sampling.temperature,
            budget=self.budget(),
            support_of=experience.support_of,
            policy=not trust_sampler,
            others=("reference",) if has_values else ("value", "reference"),
            entropy=not trust_sampler,
            whole_kl=self.whole_kl,
            progress=self.progress,
        )
        tokens.sampler_logprobs = sampler_logprobs
        if has_values:
            tokens.value_estimates = [torch.tensor(rollout.values, dtype=torch.float32) for rollout in rollouts]
        if scores.tokens is not None:
            tokens.dense_rewards = [torch.tensor(rewards, dtype=torch.float32) for rewards in scores.tokens]
        if trust_sampler:
            tokens.behaviour_logprobs = sampler_logprobs
            checked_prompts = range(-first % SPOT_CHECK_EVERY, len(experience.trees), SPOT_CHECK_EVERY)
            tokens.trainer_logprobs, tokens.entropy = self._spot_check(experience, checked_prompts)
        elif self.own_sampler:
            tokens.trainer_logprobs = tokens.behaviour_logprobs
        return replace(experience, tokens=tokens)

    def _spot_check(self, experience: Experience, prompts: range) -> tuple[PerToken, PerToken]:
        """Return the trainer's log-probabilities and entropy for the responses to ``prompts``, and NaN for the rest."""
        num_samples = experience.num_samples
        responses = [prompt * num_samples + k for prompt in prompts for k in range(num_samples)]
        tokens = measure_tokens(
            self.models,
            [experience.trees[prompt] for prompt in prompts],
            temperature=self.sampling.temperature,
            budget=self.budget(),
            support_of=lambda indices: experience.support_of([responses[i] for i in indices]),
            others=(),
            entropy=True,
            progress=self.progress,
        )

        def fill_with_nan(rows: PerToken | None) -> PerToken:
            assert rows is not None
            filled = [torch.full((length,), math.nan) for length in experience.lengths]
            for response, row in zip(responses, rows, strict=True):
                filled[response] = row
            return filled

        return fill_with_nan(tokens.behaviour_logprobs), fill_with_nan(tokens.entropy)

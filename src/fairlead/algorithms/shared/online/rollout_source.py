"""The batch source of the online algorithms.

Each round samples and scores responses, shapes the rewards, estimates advantages, and then yields several epochs of
minibatches. The saved state is the step, the round, the position in the round and the hash of the round's file, so a
run can resume at any optimizer step. A round may reset the optimizer or end the run.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor

from fairlead.algorithms.settings.online import GroupSettings, SamplingSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.pretrain_mix import TextSource
from fairlead.algorithms.shared.online.redundancy import remove_redundant
from fairlead.algorithms.shared.online.reward_shaping import ShapedRewards, Shaper
from fairlead.data.batching.pack import group_responses, group_step_items, rollout_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import CheckpointError, TrainingError
from fairlead.ops.convert import to_list
from fairlead.ops.sampling import permutation, stream_key
from fairlead.results.diagnostics.plateau import Plateau, mean_with_margin
from fairlead.rollout.buffer import list_mask_ids
from fairlead.rollout.collect import Collector, Experience
from fairlead.rollout.rows import select_round_prompts
from fairlead.types import Pace, Prompt, SourceOutline, TokenBatch

MAX_EMPTY_ROUNDS = 10
"""The run ends after this many consecutive rounds without a response to train on, or fails if it has had no step."""


@dataclass(frozen=True, slots=True)
class RoundTargets:
    """The training targets that an algorithm derives from a round."""

    tokens: Mapping[str, Sequence[Tensor]]
    """The advantages and the other inputs of the loss, by batch field. Each has one tensor [length] per response."""
    metrics: Mapping[str, float] = field(default_factory=dict[str, float])
    keep: Tensor | None = None
    """[S] bool mask of the responses to train on, or [epochs, S] for one mask per epoch. None keeps all responses."""
    experience: Experience | None = None
    """The experience that the other fields refer to, if it contains more than the current round."""


Estimator = Callable[[Experience, ShapedRewards], RoundTargets]
Collate = Callable[..., TokenBatch]
"""A function with the signature of `rollout_batch`."""


@dataclass(frozen=True, slots=True)
class _Round:
    number: int
    sampled: Experience
    experience: Experience
    """The responses that are trained on. They may include those of earlier rounds."""
    estimate: RoundTargets
    passes: list[dict[int, list[int]]]
    """For each epoch, maps a prompt's index to the responses to train on. Prompts without any are omitted."""


class RolloutSource:
    """Yields minibatches of sampled responses. A minibatch is ``train.batch_size`` prompts with their responses."""

    def __init__(
        self,
        stage: RunContext[SamplingSettings],
        collector: Collector,
        prompts: Sequence[Prompt],
        shaper: Shaper,
        estimate: Estimator,
        *,
        mixed: TextSource | None = None,
        warm_up: int = 0,
        collate: Collate = rollout_batch,
        skips_redundant: bool = False,
        may_split_groups: bool | None = None,
    ) -> None:
        """During the first ``warm_up`` steps, advantages are set to zero so that only the value model learns.

        ``skips_redundant`` applies `remove_redundant` to each minibatch. ``may_split_groups`` allows the responses to
        one prompt in several passes. By default, a custom ``collate`` gets them together, since it may compare them.
        """
        settings = stage.settings
        train = stage.recipe.train
        self._stage = stage
        self._collector = collector
        self.prompts = prompts
        self._shaper = shaper
        self._estimate = estimate
        self.mixed = mixed
        self._warm_up = warm_up
        self._round_size = len(prompts) if settings.rollout_size == "all" else min(settings.rollout_size, len(prompts))
        self._batch_size = train.batch_size
        self._epochs = settings.epochs
        self._collate = collate
        self._skips_redundant = skips_redundant
        self._may_split_groups = collate is rollout_batch if may_split_groups is None else may_split_groups
        self._ratio_threshold = stage.recipe.common.ratio_threshold
        self._target_kl = stage.recipe.common.target_kl
        self.sampling = collector.sampling

        steps = self._epochs * math.ceil(self._round_size / self._batch_size)
        self.steps_per_round = steps
        rounds_per_pass = len(prompts) / self._round_size
        self._rounds = max(1, round(train.passes(math.ceil(steps * rounds_per_pass)) * rounds_per_pass))
        self.num_steps: int = train.steps if train.steps is not None else self._rounds * steps
        self.responses_per_round = self._round_size * collector.num_samples
        num_responses = math.ceil(self.num_steps / steps) * self.responses_per_round
        self.outline = SourceOutline(steps * rounds_per_pass, num_responses)

        self.ended = ""
        self.distinct_scores = set[float]()
        """The distinct scores in the current round."""
        self.new_round: Experience | None = None
        """The round that the latest step began, or None if that step continued a round."""
        self._step = 0
        self._round_number = 0
        self._position = 0
        self._digest = ""
        self._metrics = dict[str, float]()
        self._ended_early = False
        self._is_last = False
        self._plateau = Plateau(settings.early_stopping_rounds)

    def __iter__(self) -> Iterator[list[TokenBatch]]:
        empty_rounds = 0
        while self._step < self.num_steps:
            current = self._start_round(self._round_number)
            steps = sum(self._count_steps(current))
            self._update_last_step(current, steps)
            empty_rounds = 0 if steps else empty_rounds + 1
            if empty_rounds == MAX_EMPTY_ROUNDS:
                self._end_without_signal(current.experience)
                return

            while self._position < steps and not self._ended_early and self._step < self.num_steps:
                position = self._position
                self._step += 1
                self._position = position + 1
                self.new_round = None if position else current.sampled
                self._remake = partial(self._build_minibatch, current, position)
                yield self._remake()

            if self._position >= steps or self._ended_early:
                self._shaper.finish_round()
                self._round_number += 1
                self._position = 0
                self._ended_early = False

    def _end_without_signal(self, experience: Experience) -> None:
        """End the run at the present step. A policy that has mastered its task gets here too, and must be saved."""
        error = self._build_empty_error(experience)
        if not self._step:
            raise error
        self.ended = error.message
        self.num_steps = self._step
        self._is_last = True
        self._ended_early = True

    def _build_empty_error(self, experience: Experience) -> TrainingError:
        message = f"{MAX_EMPTY_ROUNDS} consecutive rounds of {self._round_size} prompts gave no response to train on"
        if truncation := self._stage.explain_truncation(experience.measured.get("finished", 1.0)):
            return TrainingError(f"{message}: {truncation[0]}", hint=truncation[1])
        return TrainingError(
            message,
            hint="use a reward that gives different scores to a prompt's responses, sample more responses per prompt, "
            "or set drop_responses=[] and max_refills=0",
        )

    def remake(self) -> list[TokenBatch]:
        return self._remake()

    def _start_round(self, number: int) -> _Round:
        order = self._stage.given_splits["train"].order if self._stage.given_splits else None
        select = partial(
            select_round_prompts, self.prompts, self._round_size, seed=self._stage.recipe.seed, order=order
        )
        if self._stage.position.raised_limit is not None:
            self._collector = replace(self._collector, sampling=self._stage.apply_response_limit(self.sampling))
        experience, digest = self._collector.collect(number, select(number), partial(self._choose_refill, number))
        rounds_left = math.ceil((self.num_steps - self._step + self._position) / self.steps_per_round) - 1
        for later in range(number + 1, number + 1 + min(rounds_left, self._stage.recipe.common.sample_ahead)):
            self._collector.sample_ahead(later, select(later))
        self._stage.phases.add(self._collector.seconds)
        if self._position and digest != self._digest:
            raise CheckpointError(
                f"the stored rollouts of round {number} differ from those that the checkpoint was trained on",
                hint="`fairlead resume RUN at=STEP` returns to a checkpoint before this round",
            )
        self._digest = digest
        self.distinct_scores = {score for score in map(float, experience.scores) if not math.isnan(score)}
        shaped = self._shaper(experience)
        estimate = self._estimate(experience, shaped)
        if estimate.keep is not None and estimate.experience is None:
            self._collector.store.select(number, [bool(kept) for kept in estimate.keep])
        if not self._position:
            self._record_round(number, experience, {**shaped.metrics, **estimate.metrics})
        training_data = estimate.experience or experience
        passes = _group_kept_responses(training_data, estimate.keep, self._epochs)
        return _Round(number, experience, training_data, estimate, passes)

    def _record_round(self, number: int, experience: Experience, metrics: Mapping[str, float]) -> None:
        """Keep the metrics of a new round for its first step, and check whether the score has stopped rising."""
        mean, margin = mean_with_margin(experience.by_prompt(experience.scores))
        if not self.ended:
            self.ended = self._plateau.after_round(mean, margin)
        self._metrics |= compute_rollout_metrics(experience)
        self._metrics |= metrics
        for phase, duration in self._collector.seconds.items():
            self._metrics[f"performance/seconds_{phase}"] = duration
        self._metrics["objective/scores_margin"] = margin
        self._metrics["rollout/round"] = float(number)
        if number == 0:
            self._stage.warn_of_truncation(self._metrics["rollout/finished"])

    def _choose_refill(self, number: int, experience: Experience, attempts: int) -> list[Prompt]:
        """Return as many other prompts as should replace those that teach nothing, at the share found so far."""
        settings = self._stage.settings
        if not isinstance(settings, GroupSettings) or attempts > settings.max_refills:
            return []
        num_sampled = len(experience.trees)
        num_useful = int(experience.scores_differ.sum())
        needed = math.ceil((self._round_size - num_useful) * num_sampled / max(1, num_useful))
        seed = stream_key(self._stage.recipe.seed, "refill", attempts)
        return select_round_prompts(self.prompts, self._round_size, number, seed)[: max(0, needed)]

    def _count_steps(self, current: _Round) -> list[int]:
        """Return the number of optimizer steps in each epoch of the round."""
        return [math.ceil(len(prompts) / self._batch_size) for prompts in current.passes]

    def _update_last_step(self, current: _Round, steps: int) -> None:
        """If this is the last round, end the run with it. Dropped responses can make it shorter than planned."""
        is_planned = self._stage.recipe.train.steps is None and current.number >= self._rounds - 1
        self._is_last = bool(steps) and (bool(self.ended) or (is_planned and current.estimate.keep is not None))
        if self._is_last:
            self.num_steps = min(self.num_steps, self._step - self._position + steps)

    @property
    def is_warming_up(self) -> bool:
        return self._step <= self._warm_up

    @property
    def pace(self) -> Pace:
        settings = self._stage.settings
        return Pace(settings.lr_decay_per_round**self._round_number, settings.reset_optimizer and self._position == 1)

    def _select_groups(self, current: _Round, position: int) -> dict[int, list[int]]:
        """Return the prompts of a round's step at ``position``, each with the responses to train on."""
        epoch_starts = [0, *accumulate(self._count_steps(current))]
        epoch = bisect_right(epoch_starts, position) - 1
        responses_by_prompt = current.passes[epoch]
        prompts = list(responses_by_prompt)
        key = stream_key(self._stage.recipe.seed, "minibatch", current.number, epoch)
        shuffled = [prompts[index] for index in permutation(key, len(prompts))]
        first = (position - epoch_starts[epoch]) * self._batch_size
        return {prompt: responses_by_prompt[prompt] for prompt in shuffled[first : first + self._batch_size]}

    def _build_minibatch(self, current: _Round, position: int) -> list[TokenBatch]:
        experience = current.experience
        responses_by_prompt = self._select_groups(current, position)
        all_responses = [response for tree in experience.trees for response in tree.responses]
        all_inserts = [inserts for tree in experience.trees for inserts in tree.inserts]
        owners = {response: prompt for prompt, responses in responses_by_prompt.items() for response in responses}
        selected = list(responses_by_prompt.values())
        tokens = dict(current.estimate.tokens)
        if self.is_warming_up:
            tokens["advantages"] = [torch.zeros_like(row) for row in tokens["advantages"]]
        removed_counts: Mapping[str, float] = {}
        if self._skips_redundant:
            contexts = list(zip(all_inserts, list_mask_ids(experience.support, experience.lengths), strict=True))
            reduction = remove_redundant(selected, all_responses, tokens["advantages"], contexts)
            selected = reduction.groups
            removed_counts = reduction.removed_counts
            tokens["advantages"] = reduction.advantages

        def build_tree(indices: Sequence[int]) -> Tree:
            prompt = experience.trees[owners[indices[0]]].prompt
            return Tree(prompt, [all_responses[i] for i in indices], inserts=[all_inserts[i] for i in indices])

        packed = self._stage.packed
        budget = self._stage.budget.tokens
        if self._may_split_groups:
            selected = [
                [responses[index] for index in group]
                for responses in selected
                for group in group_responses(build_tree(responses), budget, packed=packed)
            ]
        trees = [build_tree(responses) for responses in selected]
        sizes = [tree.num_tokens for tree in trees]
        groups = group_step_items(sizes, budget, packed=packed, share=self._stage.ranks.split_by_size)
        batches: list[TokenBatch] = []
        for group in groups:
            responses = [response for index in group for response in selected[index]]
            batch = self._collate(
                [trees[index] for index in group],
                {name: [rows[response] for response in responses] for name, rows in tokens.items()},
                packed=packed,
                pad_id=self._stage.pad_id,
                support=experience.support_of(responses),
            )
            if 0 in group:  # Exactly one micro-batch of one rank accounts for the removed responses.
                for unit, count in removed_counts.items():
                    batch.counts[unit] += count
            batches.append(batch)
        if self.mixed is not None:
            batches += self.mixed.batches(self._step - 1)
        return batches

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        exceeds_kl = self._target_kl is not None and metrics["policy/approx_kl"] > self._target_kl
        exceeds_ratio = self._ratio_threshold is not None and not metrics["policy/ratio"] <= self._ratio_threshold
        self._ended_early = exceeds_kl or exceeds_ratio
        if self._ended_early and self._is_last:
            self.num_steps = self._step
        round_metrics = self._metrics
        self._metrics = {}
        if self._ended_early:
            round_metrics["policy/round_ended_early"] = 1.0
        return round_metrics

    def state_dict(self) -> dict[str, Any]:
        return {
            "step": self._step,
            "round": self._round_number,
            "position": self._position,
            "is_over": self._ended_early,
            "rollout": self._digest,
            "shaping": self._shaper.state_dict(),
            "plateau": self._plateau.state_dict(),
            "num_steps": self.num_steps if self._is_last and self._ended_early else None,
            "ended": self.ended,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._step = int(state["step"])
        self._round_number = int(state["round"])
        self._position = int(state["position"])
        self._ended_early = bool(state["is_over"])
        self._digest = str(state["rollout"])
        self._shaper.load_state_dict(state["shaping"])
        self._plateau.load_state_dict(state["plateau"])
        self.num_steps = state["num_steps"] or self.num_steps
        self.ended = str(state["ended"])


def _group_kept_responses(experience: Experience, keep: Tensor | None, epochs: int) -> list[dict[int, list[int]]]:
    """Return, for each epoch, a mapping from prompt indices to the responses to train on."""
    offsets = [0, *accumulate(len(tree.responses) for tree in experience.trees)]
    flags = torch.ones(offsets[-1], dtype=torch.bool) if keep is None else keep

    def group(mask: list[bool]) -> dict[int, list[int]]:
        kept = {p: [i for i in range(start, end) if mask[i]] for p, (start, end) in enumerate(pairwise(offsets))}
        return {prompt: responses for prompt, responses in kept.items() if responses}

    return [group(mask) for mask in to_list(flags)] if flags.ndim == 2 else [group(to_list(flags))] * epochs


def compute_rollout_metrics(experience: Experience) -> dict[str, float]:
    """Return the metrics that describe a round's responses."""
    lengths = experience.lengths
    tokens = experience.tokens
    metrics = {
        "rollout/length": sum(lengths) / len(lengths),
        "rollout/shortest": float(min(lengths)),
        "rollout/longest": float(max(lengths)),
        "rollout/finished": float(experience.finished.float().mean()),
        **{
            name if name.startswith(("episodes/", "tools/", "agent/")) else f"rollout/{name}": value
            for name, value in experience.measured.items()
        },
    }
    if tokens.behaviour_logprobs is None:
        return metrics
    assert tokens.sampler_logprobs is not None and tokens.entropy is not None
    pairs = zip(tokens.sampler_logprobs, tokens.trainer_logprobs or tokens.behaviour_logprobs, strict=True)
    differences = torch.cat([(sampler - trainer).abs() for sampler, trainer in pairs])
    differences = differences[~differences.isnan()]  # NaN marks responses that were cleaned or not spot-checked.
    return metrics | {
        "rollout/sampler_difference": float(differences.max()) if len(differences) else 0.0,
        "rollout/sampler_difference_mean": float(differences.mean()) if len(differences) else 0.0,
        "policy/entropy": float(torch.cat(tokens.entropy).nanmean()),
    }

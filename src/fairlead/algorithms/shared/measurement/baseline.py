"""The starting model's responses to a few training prompts, and the responses that the data prefer.

They are sampled and measured once. The KL probe, the interventions, the length limit and the verdict all read them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from itertools import cycle, islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.dependence import MAX_TOKENS, DependenceMeter
from fairlead.algorithms.shared.measurement.responses import gather_responses, parse_response
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE, RunSampler, get_probe_key, has_exact_sampler
from fairlead.algorithms.shared.preferred import MAX_RECORDS, NUM_SCORED, render_examples, score_preferred
from fairlead.errors import DataError
from fairlead.results.diagnostics.defects import Norms, ParsedResponse, fit_norms
from fairlead.results.diagnostics.repetition import NORMAL_QUANTILE
from fairlead.rollout.rows import select_round_prompts
from fairlead.rollout.sampling.requests import Job
from fairlead.rollout.settings import GenerationSettings
from fairlead.types import Labelled, Preference, Prompt, Rollout, Sampling


def as_prompt(record: Any) -> Prompt:
    """Return the prompt of any record except plain text."""
    return record if isinstance(record, Prompt) else Prompt(record.prompt, tools=record.tools)


def is_cut_while_reasoning(responses: Sequence[ParsedResponse], limit: int) -> bool:
    """Return whether more than a few responses reason, and reach the length limit."""
    num_cut = sum(
        not each.finished and each.reasoning_length + len(each.tokens) >= limit
        for each in responses
        if each.reasoning_length
    )
    return num_cut > (1 - NORMAL_QUANTILE) * len(responses)


def open_baseline(stage: RunContext) -> Baseline:
    if stage.once(Baseline).raised_limit != stage.position.raised_limit:
        stage.forget(Baseline)  # Its responses were cut off at a limit that no longer applies.
    return stage.once(Baseline)


class Baseline:
    """Computes each result when it is first read. All ranks must read it together, with the starting weights in place.

    Nothing is stored in checkpoints, because a resumed run computes the same results again if it needs them.
    """

    def __init__(self, stage: RunContext) -> None:
        self._stage = stage
        self.raised_limit = stage.position.raised_limit

    @cached_property
    def training_prompts(self) -> list[Prompt]:
        """Distinct training prompts in a fixed random order."""
        records = self._stage.records
        shuffled = select_round_prompts(records, min(len(records), MAX_RECORDS), 0, self._stage.recipe.seed + 1)
        prompts = self.select_prompts(shuffled) or self.select_prompts(records)[:MAX_RECORDS]
        if not prompts:
            raise DataError("no prompt leaves room for a response", hint="raise data.max_length")
        return prompts

    def select_prompts(self, records: Sequence[Any]) -> list[Prompt]:
        """Return the distinct prompts that leave room for a response. If none does, return the shortest ones."""
        stage = self._stage
        # Unconditional texts, such as labelled reviews, have an empty prompt, from which nothing can be sampled.
        prompts = stage.add_tools([replace(as_prompt(record), prompt=record.prompt or "\n") for record in records])
        wanted_room = stage.renderer.max_length - self._wanted_sampling.max_new_tokens
        prompts = stage.renderer.shorten_prompts(prompts, min(wanted_room, stage.renderer.max_prompt_length))
        prompts = list(dict(zip(stage.number_prompts(prompts), prompts, strict=True)).values())
        lengths = [len(ids) for ids in stage.renderer.prompt_ids(prompts)]
        room = max([wanted_room, *sorted(lengths)[:1]])
        room = min(room, stage.renderer.max_prompt_length)
        return [prompt for prompt, length in zip(prompts, lengths, strict=True) if 0 < length <= room]

    @cached_property
    def prompts(self) -> list[Prompt]:
        """The prompts of the sampled responses. A task with only a few gets several responses to each."""
        return list(islice(cycle(self.training_prompts), BATCH_SIZE))

    @cached_property
    def _wanted_sampling(self) -> Sampling:
        """An offline run allows twice the length of a long preferred response, as far as typical prompts leave room."""
        stage = self._stage
        if isinstance(stage.settings, GenerationSettings):
            return replace(stage.apply_response_limit(stage.settings.sampling), shortest_limit=None)
        lengths = [(len(each.prompt_ids), len(each.response_ids)) for each in self.preferred_rollouts] or [(0, 0)]
        prompt_length, response_length = np.quantile(lengths, NORMAL_QUANTILE, axis=0)
        wanted = max(2 * response_length, MAX_TOKENS // 2)
        return Sampling(max(1, int(min(wanted, stage.renderer.max_length - prompt_length))))

    @cached_property
    def _sample(self) -> tuple[Sampling, list[Rollout]]:
        job = Job(self.prompts, self._wanted_sampling, get_probe_key(self._stage))
        if isinstance(self._stage.settings, GenerationSettings):
            rollouts = RunSampler(self._stage).sample(job)
        else:
            ((job, rollouts),) = self.sample_past_reasoning([job])
        return job.sampling, rollouts

    def sample_past_reasoning(self, jobs: Sequence[Job]) -> list[tuple[Job, list[Rollout]]]:
        """Sample without tools, and again with all the room there is if the model spends the tokens on reasoning.

        Returns each job with its final length limit, and its rollouts.
        """
        stage = self._stage
        sampler = RunSampler(stage)
        jobs = [self.limit_length(job, job.sampling.max_new_tokens) for job in jobs]
        results = list(zip(jobs, sampler.sample_together(jobs), strict=True))

        repeated: dict[int, Job] = {}
        for index, (job, rollouts) in enumerate(results):
            longer = self.limit_length(job, stage.renderer.max_length)
            if is_cut_while_reasoning(self.parse(rollouts), job.sampling.max_new_tokens) and longer != job:
                repeated[index] = longer

        longer_rollouts = sampler.sample_together(list(repeated.values()))
        for (index, job), rollouts in zip(repeated.items(), longer_rollouts, strict=True):
            results[index] = (job, rollouts)
        return results

    def limit_length(self, job: Job, max_new_tokens: int) -> Job:
        """Return the job with this length limit, as far as its prompts leave room."""
        renderer = self._stage.renderer
        room = renderer.max_length - max(map(len, renderer.prompt_ids(job.prompts)))
        return replace(job, sampling=replace(job.sampling, max_new_tokens=min(max_new_tokens, room)))

    @property
    def sampling(self) -> Sampling:
        return self._sample[0]

    @property
    def rollouts(self) -> list[Rollout]:
        """This rank's share of the sampled responses."""
        return self._sample[1]

    @cached_property
    def sampled(self) -> list[ParsedResponse]:
        is_unrestricted = self.sampling == Sampling(self.sampling.max_new_tokens)
        is_sampler_exact = is_unrestricted and has_exact_sampler(self._stage)
        logprobs = [torch.tensor(each.behaviour_logprobs) for each in self.rollouts] if is_sampler_exact else None
        return self.score(self.parse(self.rollouts), logprobs)

    @cached_property
    def preferred_rollouts(self) -> list[Rollout]:
        """The preferred responses, as if the policy had sampled them."""
        renderer = self._stage.renderer
        rollouts: list[Rollout] = []
        for example, tree in render_examples(self._stage):
            prompt = Prompt(example.prompt or "\n", tools=example.tools)
            ids = tree.responses[0]
            rollouts.append(Rollout(prompt, tree.prompt, ids, (), ids[-1] in renderer.ends, renderer.decode(ids)))
        return rollouts

    @cached_property
    def preferred(self) -> list[ParsedResponse]:
        """The preferred responses, cut off at the length limit as a sampled response would be."""
        limit = self.sampling.max_new_tokens
        block = self._meter.empty_reasoning
        responses: list[ParsedResponse] = []
        for rollout in self.preferred_rollouts:
            response = parse_response(rollout, self._stage.renderer)
            if len(rollout.response_ids) > limit:
                response = replace(response, tokens=response.tokens[:limit], finished=False)
            if block and rollout.prompt_ids[-len(block) :] == block:  # The data do not say whether to reason.
                response = replace(response, prompt_tokens=rollout.prompt_ids[: -len(block)], reasoning_length=None)
            responses.append(response)
        logprobs = None
        has_reasoning = bool(block) or any(each.reasoning_length for each in responses)
        if isinstance(self._stage.records[0], Preference | Labelled) and not has_reasoning:
            # `preferred_likelihood` needs the same pass.
            logprobs = [row[:limit] for row in score_preferred(self._stage)]
        return self.score(responses[:NUM_SCORED], logprobs) + responses[NUM_SCORED:]

    @cached_property
    def norms(self) -> Norms:
        norms = fit_norms(self.sampled, self.preferred)
        # The turns of an episode follow from the replies between them, and not only from the prompt.
        return norms if self._stage.toolbox is None else replace(norms, dependence=None)

    def parse(self, rollouts: Sequence[Rollout]) -> list[ParsedResponse]:
        """Parse this rank's rollouts, and return the responses of all ranks."""
        return gather_responses(self._stage, [parse_response(each, self._stage.renderer) for each in rollouts])

    def score(
        self, responses: Sequence[ParsedResponse], logprobs: Sequence[Tensor] | None = None
    ) -> list[ParsedResponse]:
        """Add the starting model's measurements to any model's responses. It may know this rank's ``logprobs``."""
        stage = self._stage
        share = stage.ranks.split_range(len(responses))
        with stage.models.gathered_weights(), stage.ranks.shared_errors():
            local = self._meter.measure(responses[share.start : share.stop], logprobs)
        return gather_responses(stage, local)

    @property
    def empty_reasoning(self) -> tuple[int, ...]:
        """The tokens that the template writes before a reply without reasoning."""
        return self._meter.empty_reasoning

    @cached_property
    def _meter(self) -> DependenceMeter:
        return DependenceMeter(self._stage, "policy", self._stage.renderer.prompt_ids(self.prompts))

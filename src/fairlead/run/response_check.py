"""Generates and measures the responses of a trained model and of its starting model, for the verdict.

The check runs once, after training, and changes nothing in the run. It begins with a few prompts and adds more only
while the result is in doubt. `fairlead.diagnostics.defects` interprets the measurements.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain, cycle, islice

import numpy as np

from fairlead.algorithms.settings.online import SamplingSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.dependence import DependenceMeter, compute_response_logprobs
from fairlead.algorithms.shared.episodes import add_episodes
from fairlead.algorithms.shared.preferred import render_preferred
from fairlead.data.filters import get_turn_texts
from fairlead.data.render import Tree
from fairlead.diagnostics import questions
from fairlead.diagnostics.defects import (
    MAX_VERIFIABLE_SCORES,
    QUESTIONS,
    CheckRecord,
    Measurement,
    assess_responses,
    measure_surprise,
)
from fairlead.diagnostics.repetition import RepetitionLimit
from fairlead.diagnostics.statistics import MIN_PROMPTS
from fairlead.models.roles import Models
from fairlead.ops.convert import to_list
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.rewards.settings import has_learned_reward
from fairlead.rollout.settings import GenerationSettings
from fairlead.run.build import as_prompt
from fairlead.tracking import RunDirectory
from fairlead.types import Prompt, Rollout, Sampling, Text, interleave

FIRST_PROMPTS, MAX_PREFERRED = 32, 64
MIN_LENGTH, MAX_LENGTH = 32, 256
"""The bounds of the length limit in an offline run, which is twice the length of a long preferred response."""
BATCH_SIZE = 32

UseWeights = Callable[[int, float], AbstractContextManager[None]]
"""Gives the model the weights of a step, with the update scaled by a factor. The factor 0 gives the starting model."""


@dataclass(frozen=True, slots=True)
class _Response:
    prompt: str
    prompt_ids: Sequence[int]
    ids: Sequence[int]
    text: str
    finished: bool
    dependence: float = 0.0
    surprise: float = 0.0


_Sets = dict[str, list[_Response]]


def can_check_responses(stage: RunContext) -> bool:
    """Return whether a run trains a policy to respond to prompts, and has held-out data for a verdict."""
    is_policy = "policy" in stage.models.roles and not isinstance(stage.records[0], Text)
    return is_policy and stage.is_evaluated and stage.recipe.train.check_prompts > 0


def _split_last_turn(rollout: Rollout) -> tuple[list[int], list[int]]:
    """Return the tokens before a response's last turn, and those of that turn. It is what the user reads."""
    ids = [*rollout.prompt_ids, *interleave(rollout.response_ids, rollout.inserts)[0]]
    size = len(rollout.response_ids) - (rollout.inserts[-1][0] if rollout.inserts else 0)
    return ids[:-size], ids[-size:]


class ResponseCheck:
    """Compares any number of models of one run with its starting model. All ranks must use it together."""

    def __init__(self, stage: RunContext, use_weights: UseWeights) -> None:
        self._stage, self._use_weights = stage, use_weights
        self._start: _Sets = {}
        self._taught: _Sets = {}
        """The responses of a distillation's teacher."""
        self._measured_preferred: list[_Response] | None = None

    def compare(self, step: int, scale: float = 1.0) -> CheckRecord:
        """Measure the model of ``step``, with its update scaled by ``scale``."""
        model: _Sets = {}
        sizes = {name: min(FIRST_PROMPTS, len(prompts)) for name, (prompts, _) in self._tasks.items()}
        while True:
            with self._use_weights(step, scale), self._stage.models.gathered_weights():
                responses = self._generate(model, sizes)
            with self._use_weights(step, 0.0), self._stage.models.gathered_weights():
                self._extend(self._start, self._generate(self._start, sizes))
                self._extend(model, responses)
                assessment = assess_responses(record := self._build_record(step, scale, model))
                # The preferred responses can only excuse a defect, so they are not needed until there is one.
                if assessment.damage or assessment.doubtful_sets:
                    self._measure_what_is_wanted(sizes)
                    assessment = assess_responses(record := self._build_record(step, scale, model))
            growing = [name for name in model if name in assessment.doubtful_sets and sizes[name] < len(self._prompts)]
            if not growing:
                return record
            sizes |= {name: min(2 * sizes[name], len(self._prompts)) for name in growing}

    def _measure_what_is_wanted(self, sizes: Mapping[str, int]) -> None:
        """Measure the responses that training aims at: those of the teacher, or else the preferred ones."""
        if (teacher := self._stage.opened.get("teacher")) is not None:
            with teacher.use_as_policy() as models:
                responses = self._generate(self._taught, {**sizes, QUESTIONS: 0}, models)
            self._extend(self._taught, responses)
        elif self._measured_preferred is None:
            self._measured_preferred = self._measure(self._preferred[:MAX_PREFERRED])

    @cached_property
    def _preferred(self) -> list[_Response]:
        """The preferred responses, cut off at the length limit as a generated response would be."""
        renderer, responses = self._stage.renderer, list[_Response]()
        for tree in self._preferred_trees:
            ids = tree.responses[0][: self._sampling.max_new_tokens]
            prompt, text = renderer.decode(tree.prompt), renderer.decode(ids)
            responses.append(_Response(prompt, tree.prompt, ids, text, finished=ids[-1] in renderer.ends))
        return responses

    @cached_property
    def _preferred_trees(self) -> list[Tree]:
        return render_preferred(self._stage)

    @cached_property
    def _sampling(self) -> Sampling:
        settings = self._stage.settings
        if isinstance(settings, GenerationSettings):
            return replace(settings.sampling, shortest_limit=None)
        lengths = [len(tree.responses[0]) for tree in self._preferred_trees] or [MIN_LENGTH]
        length = int(np.clip(2 * np.quantile(lengths, 0.9), MIN_LENGTH, MAX_LENGTH))
        return Sampling(max(1, min(length, self._stage.renderer.max_length // 2)))

    @cached_property
    def _distinct_prompts(self) -> dict[tuple[int, ...], Prompt]:
        """Held-out prompts that leave room for a response, followed by training prompts if there are too few."""
        stage, number = self._stage, self._stage.recipe.train.check_prompts
        records = chain(islice(stage.eval_records, 8 * number), islice(stage.records, 8 * number))
        # Unconditional texts, such as labelled reviews, have an empty prompt, from which nothing can be sampled.
        prompts = [replace(as_prompt(record), prompt=record.prompt or "\n") for record in records]
        room = min(stage.renderer.max_prompt_length, stage.renderer.max_length - self._sampling.max_new_tokens)
        by_ids = dict(zip(stage.renderer.prompt_ids(prompts), prompts, strict=True))
        fitting = [(ids, prompt) for ids, prompt in by_ids.items() if 0 < len(ids) <= room]
        if not fitting:
            raise ValueError(f"no prompt leaves room for a response of {self._sampling.max_new_tokens} tokens")
        return dict(fitting[:number])

    @cached_property
    def _prompts(self) -> list[Prompt]:
        """The prompts of the check. A task with only a few gets several sampled responses to each."""
        prompts = list(self._distinct_prompts.values())
        return prompts if len(prompts) >= MIN_PROMPTS else list(islice(cycle(prompts), FIRST_PROMPTS))

    @cached_property
    def _tasks(self) -> dict[str, tuple[list[Prompt], Sampling]]:
        """The prompts and the decoding of each set of responses."""
        tasks = {
            "greedy": (self._prompts * (len(self._distinct_prompts) >= MIN_PROMPTS), replace(self._sampling, top_k=1)),
            "sampled": (self._prompts, self._sampling),
            QUESTIONS: (self._list_questions(), Sampling(questions.MAX_ANSWER_TOKENS, top_k=1)),
        }
        return {name: task for name, task in tasks.items() if task[0]}

    def _generate(self, existing: _Sets, sizes: Mapping[str, int], models: Models | None = None) -> _Sets:
        """Return the responses that the ``existing`` sets lack to reach their ``sizes``."""
        return {
            name: self._sample(
                prompts[first : sizes[name]], sampling, first, models or self._stage.models, is_task=name != QUESTIONS
            )
            for name, (prompts, sampling) in self._tasks.items()
            if (first := len(existing.get(name, ()))) < sizes[name]
        }

    def _list_questions(self) -> list[Prompt]:
        """Return the general questions if the model is a chat model with room for them."""
        renderer, prompts = self._stage.renderer, [Prompt(question) for question in questions.QUESTIONS]
        if renderer.template != "chat":
            return []
        longest = max(map(len, renderer.prompt_ids(prompts)))
        return prompts if longest + questions.MAX_ANSWER_TOKENS <= renderer.max_length else []

    def _sample(
        self, prompts: Sequence[Prompt], sampling: Sampling, first: int, models: Models, *, is_task: bool
    ) -> list[_Response]:
        """Sample with the same random numbers for every model, so that the comparison is paired."""
        stage, share = self._stage, self._stage.ranks.split_range(len(prompts))
        rows = stage.recipe.common.generation_batch_size or BATCH_SIZE
        sampler = NativeSampler(models, stage.renderer, rows=rows)
        with stage.ranks.shared_errors():
            rollouts = (add_episodes(stage, sampler) if is_task else sampler).generate(
                prompts[share.start : share.stop],
                sampling=sampling,
                key=(stage.recipe.seed, "response check"),
                first_item=first + share.start,
            )
        local = [
            (get_turn_texts(each.prompt.prompt)[-1], *_split_last_turn(each), each.text, each.finished)
            for each in rollouts
        ]
        return [_Response(*fields) for part in stage.ranks.gather(local) for fields in part]

    def _extend(self, sets: _Sets, more: _Sets) -> None:
        for name, responses in more.items():
            sets.setdefault(name, []).extend(responses if name == QUESTIONS else self._measure(responses))

    def _measure(self, responses: Sequence[_Response]) -> list[_Response]:
        """Add the measurements of the starting model, whose weights must be in place."""
        stage = self._stage
        trees = [Tree(responses[i].prompt_ids, [responses[i].ids]) for i in stage.ranks.split_range(len(responses))]
        with stage.ranks.shared_errors():
            logprobs = compute_response_logprobs(stage, trees, "policy")
            dependence = DependenceMeter(stage, "policy", self._distinct_prompts).measure(trees, logprobs)
        surprise = [measure_surprise(to_list(row)) for row in logprobs]
        values = [pair for part in stage.ranks.gather(list(zip(dependence, surprise, strict=True))) for pair in part]
        return [
            replace(response, dependence=nats, surprise=loss)
            for response, (nats, loss) in zip(responses, values, strict=True)
        ]

    def _build_record(self, step: int, scale: float, model: _Sets) -> CheckRecord:
        normal = (self._start["sampled"], self._taught.get("sampled") or self._preferred)
        limit = RepetitionLimit.fit([response.ids for response in group] for group in normal)

        def serialize(responses: Sequence[_Response]) -> list[Measurement]:
            return [
                {
                    "prompt": response.prompt,
                    "text": response.text,
                    "finished": response.finished,
                    "length": len(response.ids),
                    "repetition": round(limit.measure_excess(response.ids), 3),
                    "dependence": round(response.dependence, 2),
                    "surprise": round(response.surprise, 2),
                }
                for response in responses
            ]

        return {
            "step": step,
            "scale": scale,
            "is_verifiable": self._is_verifiable,
            "start": {name: serialize(self._start[name][: len(responses)]) for name, responses in model.items()},
            "model": {name: serialize(responses) for name, responses in model.items()},
            "preferred": serialize(self._measured_preferred or []),
            "teacher": {name: serialize(responses[: len(model[name])]) for name, responses in self._taught.items()},
        }

    @cached_property
    def _is_verifiable(self) -> bool:
        stage = self._stage
        if not isinstance(stage.settings, SamplingSettings) or has_learned_reward(stage.recipe, stage.objects):
            return False

        def count_scores() -> int:
            rows = RunDirectory(stage.folder).read_jsonl("heldout.jsonl")
            return len({score for row in rows for score in row["values"]})

        return stage.ranks.broadcast(count_scores) <= MAX_VERIFIABLE_SCORES

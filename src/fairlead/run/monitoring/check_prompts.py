"""Chooses the prompts of the response check, how they are answered, and how many of them it reads at first."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import NamedTuple

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import Baseline
from fairlead.algorithms.shared.measurement.dependence import MAX_TOKENS
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE, BUILTIN_KEY, get_probe_key
from fairlead.algorithms.shared.preferred import MAX_RECORDS
from fairlead.data.filtering.filters import get_turn_texts
from fairlead.data.rendering.render import Renderer
from fairlead.results.diagnostics import questions
from fairlead.results.diagnostics.damage import EARLIER, EVERYDAY, FIRST_LOOK, GREEDY, QUESTIONS, SAMPLED, SET_NAMES
from fairlead.results.diagnostics.repetition import ends_in_cycle
from fairlead.results.diagnostics.selection import Purpose
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.rollout.sampling.requests import Job
from fairlead.run.monitoring.feedback import list_heldout_prompts
from fairlead.run.monitoring.other_prompts import add_answer, add_system_prompts, read_earlier_task, read_everyday
from fairlead.types import Prompt, Sampling

BUILTIN_LIMITS = {EVERYDAY: MAX_TOKENS, QUESTIONS: questions.MAX_ANSWER_TOKENS}
"""The sets of built-in prompts, and the length limits of their responses."""
OTHER_SETS = (*BUILTIN_LIMITS, EARLIER)
COMPARED_GREEDY = "held-out greedy"
COMPARED_SETS = {COMPARED_GREEDY: GREEDY, "held-out sampled": SAMPLED}
"""The sets with all held-out prompts of a file of feedback, and how each is decoded. They are read for the likeness."""
BUDGET_SHARE = 0.05
"""The first look grows for as long as it has at most this share of the tokens that the run has trained on."""
ENDLESS_CYCLE_TOKENS = 128
"""A greedy response is stopped after an exact cycle of this length. A shorter one may be a row of zeros."""


class Batch(NamedTuple):
    """The prompts of a set from ``first`` up to ``stop``."""

    purpose: Purpose
    name: str
    first: int
    stop: int


class CheckPrompts:
    """Divides the prompts into sets and batches. All ranks must use it together, with the starting weights in place.

    Args:
        limit: the greatest number of prompts in a set.
    """

    def __init__(self, stage: RunContext, baseline: Baseline, limit: int) -> None:
        self._stage = stage
        self._baseline = baseline
        self._earlier = read_earlier_task(stage)
        self.heldout = baseline.select_prompts(list(map(add_answer, islice(stage.eval_records, MAX_RECORDS))))
        """The verdict's greedy set begins with these."""

        compared = baseline.select_prompts(list_heldout_prompts(stage.feedback))[:limit] if stage.feedback else []
        self._compared = compared if len(compared) >= MIN_PROMPTS else []

        candidates = self._list_candidates(limit)
        self.sets: dict[Purpose, dict[str, list[Prompt]]] = {
            purpose: {name: prompts for name, prompts in sets.items() if len(prompts) >= MIN_PROMPTS}
            for purpose, sets in candidates.items()
        }
        self.omitted = {
            name: f"there are no {SET_NAMES[name]}, because too few such prompts fit the run's limits."
            for name in OTHER_SETS
            if name in candidates["verdict"] and name not in self.sets["verdict"]
        }
        """For each set that applies to the run but has no prompts, a sentence with the reason."""
        if self._earlier.is_missing:
            self.omitted[EARLIER] = "the run that this one started from has stored no held-out prompts."

    def _list_candidates(self, limit: int) -> dict[Purpose, dict[str, list[Prompt]]]:
        """The verdict reads held-out prompts first. Selection gets training prompts that the verdict does not read."""
        stage = self._stage
        training = self._baseline.training_prompts
        # The baseline's sampled responses, which the verdict reads too, are to the first training prompts.
        boundary = max(BATCH_SIZE, len(training) // 2)
        greedy = self._baseline.select_prompts([*self.heldout[:limit], *training[:boundary][:limit]])
        verdict = {GREEDY: greedy[:limit], SAMPLED: self._baseline.prompts}
        selection = {GREEDY: training[boundary:][:limit]}

        if stage.renderer.template == "chat":
            verdict[EVERYDAY] = self._keep_fitting(add_system_prompts(stage, read_everyday("verdict")))[:limit]
            verdict[QUESTIONS] = self._keep_fitting(add_system_prompts(stage, list(map(Prompt, questions.QUESTIONS))))
            selection[EVERYDAY] = self._keep_fitting(add_system_prompts(stage, read_everyday("selection")))[:limit]
        if self._earlier.prompts:
            verdict[EARLIER] = self._keep_fitting(self._earlier.prompts)[:limit]
        return {"verdict": verdict, "selection": selection}

    def _keep_fitting(self, prompts: Sequence[Prompt]) -> list[Prompt]:
        renderer = self._stage.renderer
        room = renderer.max_length - questions.MAX_ANSWER_TOKENS
        return [each for each, ids in zip(prompts, renderer.prompt_ids(prompts), strict=True) if len(ids) <= room]

    def list_batches(self, purpose: Purpose, name: str, size: int) -> list[Batch]:
        """Return the batches that contain the first ``size`` prompts of a set."""
        total = len(self.sets[purpose][name])
        step = total if name == QUESTIONS else FIRST_LOOK  # The answers are short, and are graded together.
        return [Batch(purpose, name, first, min(first + step, total)) for first in range(0, min(size, total), step)]

    def list_compared(self, size: int = MAX_RECORDS) -> list[Batch]:
        """Return the batches that contain the first ``size`` prompts of each of the `COMPARED_SETS`."""
        total = len(self._compared)
        starts = range(0, min(size, total), FIRST_LOOK)
        return [
            Batch("verdict", name, first, min(first + FIRST_LOOK, total)) for name in COMPARED_SETS for first in starts
        ]

    def get(self, batch: Batch) -> list[Prompt]:
        if batch.name in COMPARED_SETS:
            return self._compared[batch.first : batch.stop]
        return self.sets[batch.purpose][batch.name][batch.first : batch.stop]

    def build_job(self, batch: Batch) -> Job:
        prompts = self.get(batch)
        if batch.name == SAMPLED:
            return Job(prompts, self._baseline.sampling, get_probe_key(self._stage), batch.first)

        if batch.name in COMPARED_SETS:  # PPO's own temperature would make it incomparable with the other stages.
            top_k = 1 if COMPARED_SETS[batch.name] == GREEDY else 0
            sampling = Sampling(self._baseline.sampling.max_new_tokens, top_k=top_k)
            return Job(prompts, sampling, get_probe_key(self._stage), batch.first, is_settled=_is_endless)

        if batch.name == GREEDY:
            sampling = replace(self._baseline.sampling, top_k=1)
            job = Job(prompts, sampling, get_probe_key(self._stage), batch.first, is_settled=_is_endless)
            return self._baseline.limit_length(job, sampling.max_new_tokens)

        limit = BUILTIN_LIMITS.get(batch.name) or max(self._earlier.max_new_tokens, questions.MAX_ANSWER_TOKENS)
        is_settled = partial(_is_answered, self._stage.renderer) if batch.name == QUESTIONS else _is_endless
        return Job(prompts, Sampling(limit, top_k=1), BUILTIN_KEY, batch.first, is_settled=is_settled)

    def choose_first_look(self, trained_tokens: int) -> int:
        """Return how many prompts of each set the check reads before it looks at any result.

        It depends on tokens and not on time, so a run gets the same verdict on every machine.
        """
        largest = max(map(len, self.sets["verdict"].values()), default=0)
        size = FIRST_LOOK
        while size < largest and self._count_tokens(2 * size) <= BUDGET_SHARE * trained_tokens:
            size *= 2
        return size

    def _count_tokens(self, size: int) -> int:
        """Return the tokens that both models read and write in a look of this size, if no response ends early."""
        num_tokens = 0
        for name in self.sets["verdict"]:
            for job in map(self.build_job, self.list_batches("verdict", name, size)):
                prompt_ids = self._stage.renderer.prompt_ids(job.prompts)
                num_tokens += sum(len(ids) + job.sampling.max_new_tokens for ids in prompt_ids)
        return 2 * num_tokens


def _is_endless(_: Prompt, ids: Sequence[int]) -> bool:
    return ends_in_cycle(ids, ENDLESS_CYCLE_TOKENS)


def _is_answered(renderer: Renderer, prompt: Prompt, ids: Sequence[int]) -> bool:
    """Return whether nothing that follows could change the grade of a response to a general question."""
    question = get_turn_texts(prompt.prompt)[-1]

    # Decoding a long chain of thought again and again would slow down sampling.
    if questions.contains_answer(question, renderer.decode(ids[-questions.MAX_ANSWER_TOKENS :])):
        # The last token shows that the word is complete, and that "4" is not the beginning of "42".
        texts = map(renderer.decode, (ids[:-1], ids))
        replies = [renderer.split_reasoning(prompt, text, finished=False)[1] for text in texts]
        if all(questions.contains_answer(question, reply) for reply in replies):
            return True
    return _is_endless(prompt, ids)

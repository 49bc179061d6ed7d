"""Generates and measures the responses of a run's candidates and of its starting model.

The check runs after training, and changes nothing in the run. `results.diagnostics.damage` interprets the results.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import NamedTuple, cast

from fairlead.algorithms.settings.distill import Settings as DistillationSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import Baseline, open_baseline
from fairlead.algorithms.shared.measurement.dependence import MAX_TOKENS
from fairlead.algorithms.shared.measurement.responses import grade_row
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE, BUILTIN_KEY, RunSampler, get_probe_key
from fairlead.algorithms.shared.preferred import MAX_RECORDS
from fairlead.algorithms.shared.teacher import Teacher
from fairlead.images.markers import swap_images
from fairlead.models.roles import Models
from fairlead.results.diagnostics import questions
from fairlead.results.diagnostics.damage import (
    EARLIER,
    EVERYDAY,
    GREEDY,
    QUESTIONS,
    SAMPLED,
    SCORED,
    SET_NAMES,
    CheckRecord,
    Sets,
)
from fairlead.results.diagnostics.defects import Norms, ParsedResponse, build_measurement, fit_norms
from fairlead.results.diagnostics.sameness import resembles
from fairlead.results.diagnostics.selection import START, Candidate, Purpose
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.rollout.engines.native import Job
from fairlead.run.monitoring.content_judge import ContentJudge
from fairlead.run.monitoring.other_prompts import (
    EarlierTask,
    add_answer,
    add_system_prompts,
    read_earlier_task,
    read_everyday,
)
from fairlead.types import Prompt, Sampling

BUILTIN_LIMITS = {EVERYDAY: MAX_TOKENS, QUESTIONS: questions.MAX_ANSWER_TOKENS}
"""The sets of built-in prompts, and the length limits of their responses."""
OTHER_SETS = (*BUILTIN_LIMITS, EARLIER)


class _Batch(NamedTuple):
    purpose: Purpose
    name: str
    first: int


_Responses = dict[_Batch, list[ParsedResponse]]


def can_check_responses(stage: RunContext) -> bool:
    """Return whether a run trains a policy to respond to prompts, and has held-out data for a verdict."""
    return stage.trains_responses and stage.is_evaluated and stage.recipe.train.check_prompts > 0


class ResponseCheck:
    """Compares any number of candidates with the starting model. All ranks must use it together."""

    def __init__(self, stage: RunContext, use_weights: Callable[[Candidate], AbstractContextManager[None]]) -> None:
        self._stage = stage
        self._use_weights = use_weights
        self._jobs: dict[_Batch, Job] = {}
        self._same_with_other_image: dict[Candidate, list[bool]] = {}
        self._omitted: dict[str, str] = {}
        self.judge = None if stage.recipe.train.judge is None else ContentJudge(stage)
        self._wins: dict[tuple[Candidate, _Batch], list[float | None]] = {}
        self._taught: _Responses = {}
        """The responses of a distillation's teacher."""
        self.responses: dict[Candidate, _Responses] = {START: {}}

    @property
    def _baseline(self) -> Baseline:
        return open_baseline(self._stage)  # It is replaced if the length limit rises during training.

    def compare(self, candidate: Candidate, purpose: Purpose, num_batches: Mapping[str, int]) -> CheckRecord:
        """Measure a candidate on the first batches of each set. A set that ``num_batches`` omits gets one batch."""
        batches = [
            _Batch(purpose, name, first)
            for name, prompts in self._prompts[purpose].items()
            for first in range(0, len(prompts), BATCH_SIZE)[: num_batches.get(name, 1)]
        ]
        responses = self.responses.setdefault(candidate, {})
        missing = [batch for batch in batches if batch not in responses]

        with self._use_weights(START):
            self._sample_start([batch for batch in missing if batch not in self._jobs])
        with self._use_weights(candidate):
            responses |= self._sample(missing)

        # The starting model scores the responses of every model, so that the scores are comparable.
        with self._use_weights(START):
            num_scored = BATCH_SIZE * num_batches.get(SCORED, 1)
            for batch in batches:
                if batch.name in (GREEDY, SAMPLED) and batch.first < num_scored:
                    self._score_batch(batch, responses)
            record: CheckRecord = {
                "step": candidate.step,
                "scale": candidate.scale,
                "start": self._serialize(self.responses[START], batches),
                "model": self._serialize(responses, batches),
                "preferred": [build_measurement(each, self._norms) for each in self._baseline.preferred],
                "teacher": self._serialize(self._taught, batches),
            }

        if self._omitted:
            record["omitted"] = self._omitted
        if self.judge is not None:
            self._add_wins(self.judge, candidate, batches, record)

        first = _Batch("verdict", GREEDY, 0)
        if self._stage.models.images is not None and first in batches:
            if first in missing:
                self._same_with_other_image[candidate] = self._try_other_images(candidate, first)
            record["same_with_other_image"] = self._same_with_other_image[candidate]
        return record

    def _add_wins(
        self, judge: ContentJudge, candidate: Candidate, batches: Sequence[_Batch], record: CheckRecord
    ) -> None:
        """Have the responses to the run's own prompts judged, each only once."""
        own = [batch for batch in batches if batch.name in (GREEDY, SAMPLED)]
        for batch in own:
            if (candidate, batch) not in self._wins:
                both = (self.responses[candidate][batch], self.responses[START][batch])
                self._wins[candidate, batch] = judge.compare(self._get_prompts(batch), *both)
            for index, win in enumerate(self._wins[candidate, batch], batch.first):
                if win is not None:
                    record["model"][batch.name][index]["win"] = win
        record["judge"] = judge.name

    def _try_other_images(self, candidate: Candidate, batch: _Batch) -> list[bool]:
        prompts = self._get_prompts(batch)
        swapped = swap_images(prompts)
        with self._use_weights(candidate):
            after = self._baseline.parse(RunSampler(self._stage).sample(replace(self._jobs[batch], prompts=swapped)))
        before = self.responses[candidate][batch]
        return [before[i].text == after[i].text for i in range(len(prompts)) if swapped[i] != prompts[i]]

    @cached_property
    def _prompts(self) -> dict[Purpose, dict[str, list[Prompt]]]:
        """The verdict reads held-out prompts first. Selection gets training prompts that the verdict does not read."""
        stage = self._stage
        limit = stage.recipe.train.check_prompts
        heldout = self._baseline.select_prompts(list(map(add_answer, islice(stage.eval_records, MAX_RECORDS))))
        self._num_heldout = len(heldout)

        training = self._baseline.training_prompts
        # The baseline's sampled responses, which the verdict reads too, are to the first training prompts.
        boundary = max(BATCH_SIZE, len(training) // 2)
        greedy = self._baseline.select_prompts([*heldout[:limit], *training[:boundary][:limit]])
        verdict = {GREEDY: greedy[:limit], SAMPLED: self._baseline.prompts}
        selection = {GREEDY: training[boundary:][:limit]}

        if stage.renderer.template == "chat":
            verdict[EVERYDAY] = self._keep_fitting(add_system_prompts(stage, read_everyday("verdict")))[:limit]
            verdict[QUESTIONS] = self._keep_fitting(add_system_prompts(stage, list(map(Prompt, questions.QUESTIONS))))
            selection[EVERYDAY] = self._keep_fitting(add_system_prompts(stage, read_everyday("selection")))[:limit]
        if self._earlier.prompts:
            verdict[EARLIER] = self._keep_fitting(self._earlier.prompts)[:limit]
        elif self._earlier.is_missing:
            self._omitted[EARLIER] = "the run that this one started from has stored no held-out prompts."

        for name in OTHER_SETS:
            if name in verdict and len(verdict[name]) < MIN_PROMPTS:
                self._omitted[name] = (
                    f"there are no {SET_NAMES[name]}, because too few such prompts fit the run's limits."
                )
        return {
            "verdict": {name: prompts for name, prompts in verdict.items() if len(prompts) >= MIN_PROMPTS},
            "selection": {name: prompts for name, prompts in selection.items() if len(prompts) >= MIN_PROMPTS},
        }

    @cached_property
    def _earlier(self) -> EarlierTask:
        return read_earlier_task(self._stage)

    def _keep_fitting(self, prompts: Sequence[Prompt]) -> list[Prompt]:
        renderer = self._stage.renderer
        room = renderer.max_length - questions.MAX_ANSWER_TOKENS
        return [each for each, ids in zip(prompts, renderer.prompt_ids(prompts), strict=True) if len(ids) <= room]

    def _get_prompts(self, batch: _Batch) -> list[Prompt]:
        return self._prompts[batch.purpose][batch.name][batch.first : batch.first + BATCH_SIZE]

    def _sample_start(self, batches: Sequence[_Batch]) -> None:
        """Choose how the batches are sampled, and store the responses of the starting model and of a teacher."""
        baseline = self._baseline
        start = self.responses[START]
        self._jobs |= {batch: self._build_job(batch) for batch in batches}
        start |= {batch: baseline.sampled for batch in batches if batch.name == SAMPLED}
        start |= self._sample([batch for batch in batches if batch.name == GREEDY])

        # The built-in prompts get their own batches here, so that the cached responses do not depend on the data.
        for names, is_cached in ((BUILTIN_LIMITS, True), ([EARLIER], False)):
            group = [batch for batch in batches if batch.name in names]
            results = baseline.sample_past_reasoning([self._jobs[batch] for batch in group], is_cached=is_cached)
            for batch, (job, rollouts) in zip(group, results, strict=True):
                self._jobs[batch] = job
                start[batch] = self._grade(batch, baseline.parse(rollouts))

        if batches and isinstance(self._stage.settings, DistillationSettings):
            teacher = cast(RunContext[DistillationSettings], self._stage).once(Teacher)
            with teacher.use_as_policy() as models:
                self._taught |= self._sample(batches, models)

    def _build_job(self, batch: _Batch) -> Job:
        prompts = self._get_prompts(batch)
        if batch.name in BUILTIN_LIMITS:
            return Job(prompts, Sampling(BUILTIN_LIMITS[batch.name], top_k=1), BUILTIN_KEY, batch.first)
        if batch.name == EARLIER:
            limit = max(self._earlier.max_new_tokens, questions.MAX_ANSWER_TOKENS)
            return Job(prompts, Sampling(limit, top_k=1), BUILTIN_KEY, batch.first)

        sampling = self._baseline.sampling
        job = Job(prompts, sampling, get_probe_key(self._stage), batch.first)
        if batch.name == SAMPLED:
            return job
        return self._baseline.limit_length(replace(job, sampling=replace(sampling, top_k=1)), sampling.max_new_tokens)

    def _sample(self, batches: Sequence[_Batch], models: Models | None = None) -> _Responses:
        """Sample and grade the batches. All are sampled together, except for episodes with tools."""
        stage = self._stage
        sampler = RunSampler(stage, models=models)
        plain = [batch for batch in batches if stage.toolbox is None or batch.name in OTHER_SETS]
        results = sampler.sample_together([self._jobs[batch] for batch in plain])
        rollouts = dict(zip(plain, results, strict=True))

        for batch in batches:
            if batch not in rollouts:
                rollouts[batch] = sampler.sample(self._jobs[batch])
        return {batch: self._grade(batch, self._baseline.parse(rollouts[batch])) for batch in batches}

    def _grade(self, batch: _Batch, responses: Sequence[ParsedResponse]) -> list[ParsedResponse]:
        """Mark the answers to general questions and to held-out rows as correct or wrong."""
        if batch.name == QUESTIONS:
            grades = questions.grade_responses(responses)
            return [replace(each, is_correct=grade) for each, grade in zip(responses, grades, strict=True)]
        if batch.name == EARLIER:
            prompts = self._get_prompts(batch)
            return [_grade_earlier(each, prompt, prompts) for each, prompt in zip(responses, prompts, strict=True)]

        graded = list(responses)
        if (batch.purpose, batch.name) == ("verdict", GREEDY):
            heldout = self._get_prompts(batch)[: max(0, self._num_heldout - batch.first)]
            for index, prompt in enumerate(heldout):
                graded[index] = replace(graded[index], is_correct=grade_row(graded[index], prompt, heldout))
        return graded

    def _score_batch(self, batch: _Batch, responses: _Responses) -> None:
        """Add the starting model's scores to all models' responses that lack them. Its weights must be in place."""
        start = self.responses[START]
        for side in (start, self._taught, responses):
            if batch not in side:
                continue
            scored = list(map(_reuse_scores, side[batch], start[batch]))
            missing = [index for index, each in enumerate(scored) if each.tokens and not each.logprobs]
            if missing:
                new_scores = self._baseline.score([scored[index] for index in missing])
                for index, response in zip(missing, new_scores, strict=True):
                    scored[index] = response
            side[batch] = scored

    @cached_property
    def _norms(self) -> Norms:
        taught = self._taught.get(_Batch("verdict", SAMPLED, 0))
        return fit_norms(self._baseline.sampled, taught) if taught else self._baseline.norms

    def _serialize(self, responses: _Responses, batches: Sequence[_Batch]) -> Sets:
        sets: Sets = {}
        for batch in filter(responses.__contains__, batches):
            norms = self._norms
            if batch.name in (EVERYDAY, EARLIER):
                norms = fit_norms(self.responses[START][batch._replace(first=0)])
            sets.setdefault(batch.name, []).extend(build_measurement(each, norms) for each in responses[batch])
        return sets


def _reuse_scores(response: ParsedResponse, start: ParsedResponse) -> ParsedResponse:
    """Return a response with the scores of the starting model's response, if the two are the same."""
    with_scores = replace(response, logprobs=start.logprobs, dependence=start.dependence)
    return with_scores if with_scores == start else response


def _grade_earlier(response: ParsedResponse, prompt: Prompt, others: Sequence[Prompt]) -> ParsedResponse:
    is_correct = grade_row(response, prompt, others)
    if is_correct is None and prompt.answer and response.tokens:
        return replace(response, is_as_taught=resembles(response.answer, str(prompt.answer)))
    return replace(response, is_correct=is_correct)

"""Generates and measures the responses of a run's candidates and of its starting model.

The check changes nothing in the run. `results.diagnostics.damage` interprets the results.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, cast

from fairlead.algorithms.settings.distill import Settings as DistillationSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import Baseline, is_cut_while_reasoning, open_baseline
from fairlead.algorithms.shared.measurement.responses import grade_row
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE, RunSampler
from fairlead.algorithms.shared.teacher import Teacher
from fairlead.config.schema import MAX_CHECK_PROMPTS
from fairlead.images.markers import swap_images
from fairlead.models.roles import Models
from fairlead.results.diagnostics import questions
from fairlead.results.diagnostics.damage import EARLIER, EVERYDAY, GREEDY, QUESTIONS, SAMPLED, SCORED, CheckRecord, Sets
from fairlead.results.diagnostics.defects import Norms, ParsedResponse, build_measurement, fit_norms
from fairlead.results.diagnostics.likeness import Likeness, is_settled
from fairlead.results.diagnostics.sameness import resembles
from fairlead.results.diagnostics.selection import START, Candidate, Purpose
from fairlead.rollout.sampling.requests import Job
from fairlead.run.monitoring.check_prompts import (
    BUILTIN_LIMITS,
    COMPARED_GREEDY,
    COMPARED_SETS,
    OTHER_SETS,
    Batch,
    CheckPrompts,
)
from fairlead.run.monitoring.content_judge import ContentJudge
from fairlead.run.monitoring.feedback import compare_with_feedback
from fairlead.run.monitoring.known_responses import KnownBatch, Side, read_known, store_known
from fairlead.types import Prompt

MIN_JUDGED_PROMPTS = 32
"""With fewer prompts per set, the interval of a judge's win rate would nearly always include 50 %."""
REUSED_SETS = (*BUILTIN_LIMITS, *COMPARED_SETS)
"""The sets whose prompts are the same in all stages of a pipeline."""

_Responses = dict[Batch, list[ParsedResponse]]


def can_check_responses(stage: RunContext) -> bool:
    """Return whether a run trains a policy to respond to prompts, and has held-out data for a verdict."""
    return stage.trains_responses and stage.is_evaluated and stage.recipe.train.check_prompts > 0


class ResponseCheck:
    """Compares any number of candidates with the starting model. All ranks must use it together.

    Args:
        is_full: whether to read all prompts, and not only as many as the run's size and the results call for.
        is_interim: whether the run is still training. `train.judge` is then not asked, and no doubt is left open.
        saved: for a candidate, the run that has saved it. The responses of that run's check are not sampled again.
        same_start: another run from the same starting model, whose responses are not sampled again either.
    """

    def __init__(
        self,
        stage: RunContext,
        use_weights: Callable[[Candidate], AbstractContextManager[None]],
        *,
        is_full: bool = False,
        is_interim: bool = False,
        saved: Mapping[Candidate, Path] | None = None,
        same_start: Path | None = None,
    ) -> None:
        self._stage = stage
        self._use_weights = use_weights
        self._is_full = is_full
        self._is_provisional = stage.is_provisional and not is_interim
        self._saved = {START: stage.recipe.model.path, **(saved or {})}
        self._same_start = same_start
        self._likeness: dict[Candidate, Likeness] = {}
        self._jobs: dict[Batch, Job] = {}
        self._same_with_other_image: dict[Candidate, list[bool]] = {}
        self.judge = None if stage.recipe.train.judge is None or is_interim else ContentJudge(stage)
        self._wins: dict[tuple[Candidate, Batch], list[float | None]] = {}
        self._taught: _Responses = {}
        """The responses of a distillation's teacher."""
        self.responses: dict[Candidate, _Responses] = {START: {}}

    @property
    def _baseline(self) -> Baseline:
        return open_baseline(self._stage)  # It is replaced if the length limit rises during training.

    @cached_property
    def prompts(self) -> CheckPrompts:
        return CheckPrompts(self._stage, self._baseline, self._stage.recipe.train.check_prompts or MAX_CHECK_PROMPTS)

    @cached_property
    def _first_look(self) -> int:
        if self._is_full:
            return max(map(len, self.prompts.sets["verdict"].values()))
        size = self.prompts.choose_first_look(self._stage.position.clock.tokens)
        return size if self.judge is None else max(size, MIN_JUDGED_PROMPTS)

    def compare(self, candidate: Candidate, purpose: Purpose, num_looks: Mapping[str, int]) -> CheckRecord:
        """Measure a candidate on the first prompts of each set. A set that ``num_looks`` omits gets the first look."""
        if self._is_provisional and any(count > 1 for count in num_looks.values()):
            record = self.compare(candidate, purpose, {name: min(count, 1) for name, count in num_looks.items()})
            record["is_cut_short"] = True
            return record

        responses = self.responses.setdefault(candidate, {})
        with self._use_weights(START):
            batches = [
                batch
                for name in self.prompts.sets[purpose]
                for batch in self.prompts.list_batches(purpose, name, self._first_look * num_looks.get(name, 1))
            ]
            compared = self.prompts.list_compared(self._first_look) if purpose == "verdict" else []
            self._sample_start([batch for batch in (*batches, *compared) if batch not in self._jobs])

        missing = [batch for batch in batches if batch not in responses]
        self._sample_candidate(candidate, [*batches, *compared])

        # The starting model scores the responses of every model, so that the scores are comparable.
        num_scored = self._first_look * num_looks.get(SCORED, 1)
        scored = [each for each in batches if each.name == SAMPLED or (each.name == GREEDY and each.first < num_scored)]
        with self._use_weights(START):
            self._score(scored, responses)
            record = self._build_record(candidate, purpose, batches)
        if compared:
            record["likeness"] = self._find_likeness(candidate, compared)
            compared = [batch for batch in self.prompts.list_compared() if batch in responses]
        record["known"] = self._store_known(candidate, [*batches, *compared])

        if self.judge is not None:
            self._add_wins(self.judge, candidate, batches, record)
        first = next((batch for batch in batches if batch[:2] == ("verdict", GREEDY)), None)
        if self._stage.models.images is not None and first is not None:
            if first in missing:
                self._same_with_other_image[candidate] = self._try_other_images(candidate, first)
            record["same_with_other_image"] = self._same_with_other_image[candidate]
        return record

    def _build_record(self, candidate: Candidate, purpose: Purpose, batches: Sequence[Batch]) -> CheckRecord:
        responses = self.responses[candidate]
        norms = self._norms
        record: CheckRecord = {
            "step": candidate.step,
            "scale": candidate.scale,
            "start": self._serialize(self.responses[START], batches),
            "model": self._serialize(responses, batches),
            "preferred": [build_measurement(each, norms) for each in self._baseline.preferred],
            "teacher": self._serialize(self._taught, batches),
            "available": {name: len(prompts) for name, prompts in self.prompts.sets[purpose].items()},
        }
        if self.prompts.omitted:
            record["omitted"] = self.prompts.omitted
        return record

    def _find_likeness(self, candidate: Candidate, first_look: Sequence[Batch]) -> Likeness:
        """Read the remaining prompts only if the first ones leave a doubt. A GPU samples all of them in one batch."""
        if candidate in self._likeness:
            return self._likeness[candidate]

        likeness = self._measure_likeness(candidate, first_look)
        batches = self.prompts.list_compared()
        if len(batches) > len(first_look) and not is_settled(likeness):
            with self._use_weights(START):
                self._sample_start([batch for batch in batches if batch not in self._jobs])
            self._sample_candidate(candidate, batches)
            likeness = self._measure_likeness(candidate, batches)
        self._likeness[candidate] = likeness
        return likeness

    def _measure_likeness(self, candidate: Candidate, batches: Sequence[Batch]) -> Likeness:
        def collect(model: Candidate) -> dict[str, list[ParsedResponse]]:
            responses = self.responses[model]
            return {
                decoding: [each for batch in batches if batch.name == name for each in responses[batch]]
                for name, decoding in COMPARED_SETS.items()
            }

        prompts = [each for batch in batches if batch.name == COMPARED_GREEDY for each in self.prompts.get(batch)]
        return compare_with_feedback(self._stage, prompts, collect(START), collect(candidate), self._norms)

    def _get_limit(self, batch: Batch) -> int:
        return self._jobs[batch].sampling.max_new_tokens

    def _store_known(self, candidate: Candidate, batches: Sequence[Batch]) -> dict[str, Any]:
        reused = [batch for batch in batches if batch.name in REUSED_SETS]
        sides: dict[Side, _Responses] = {"start": self.responses[START], "model": self.responses[candidate]}
        known: dict[Side, list[KnownBatch]] = {
            side: [KnownBatch(batch.name, self._get_limit(batch), responses[batch]) for batch in reused]
            for side, responses in sides.items()
        }
        return store_known(self._stage, known)

    def _find_known(self, candidate: Candidate, batches: Sequence[Batch]) -> dict[Batch, KnownBatch]:
        reused = [batch for batch in batches if batch.name in REUSED_SETS]
        if not reused:
            return {}

        stored = read_known(self._stage, self._saved.get(candidate))
        if candidate == START:
            stored += read_known(self._stage, self._same_start, "start")
        return {
            batch: each
            for batch in reused
            for each in stored
            if each.name == batch.name and each.answers(self._jobs[batch], self._stage)
        }

    def _add_wins(
        self, judge: ContentJudge, candidate: Candidate, batches: Sequence[Batch], record: CheckRecord
    ) -> None:
        """Have the responses to the run's own prompts judged, each only once."""
        own = [batch for batch in batches if batch.name in (GREEDY, SAMPLED)]
        for batch in own:
            if (candidate, batch) not in self._wins:
                both = (self.responses[candidate][batch], self.responses[START][batch])
                self._wins[candidate, batch] = judge.compare(self.prompts.get(batch), *both)
            for index, win in enumerate(self._wins[candidate, batch], batch.first):
                if win is not None:
                    record["model"][batch.name][index]["win"] = win
        record["judge"] = judge.name

    def _try_other_images(self, candidate: Candidate, batch: Batch) -> list[bool]:
        prompts = self.prompts.get(batch)
        swapped = swap_images(prompts)
        with self._use_weights(candidate):
            after = self._baseline.parse(RunSampler(self._stage).sample(replace(self._jobs[batch], prompts=swapped)))
        before = self.responses[candidate][batch]
        return [before[i].text == after[i].text for i in range(len(prompts)) if swapped[i] != prompts[i]]

    def _sample_start(self, batches: Sequence[Batch]) -> None:
        """Choose how the batches are sampled, and store the responses of the starting model and of a teacher."""
        baseline = self._baseline
        start = self.responses[START]
        self._jobs |= {batch: self.prompts.build_job(batch) for batch in batches}
        start |= {batch: baseline.sampled[batch.first : batch.stop] for batch in batches if batch.name == SAMPLED}

        for batch, known in self._find_known(START, batches).items():
            if not is_cut_while_reasoning(known.responses, known.limit):  # Otherwise this run may have more room.
                self._jobs[batch] = baseline.limit_length(self._jobs[batch], known.limit)
                start[batch] = known.responses

        names = {*BUILTIN_LIMITS, EARLIER, *COMPARED_SETS}
        missing = [batch for batch in batches if batch not in start and batch.name in names]
        results = baseline.sample_past_reasoning([self._jobs[batch] for batch in missing])
        for batch, (job, rollouts) in zip(missing, results, strict=True):
            self._jobs[batch] = job
            start[batch] = self._grade(batch, baseline.parse(rollouts))

        self._complete(start, [batch for batch in batches if batch.name == GREEDY])

        if batches and isinstance(self._stage.settings, DistillationSettings):
            teacher = cast(RunContext[DistillationSettings], self._stage).once(Teacher)
            with teacher.use_as_policy() as models:
                self._taught |= self._sample(batches, models)

    def _sample_candidate(self, candidate: Candidate, batches: Sequence[Batch]) -> None:
        responses = self.responses[candidate]
        known = self._find_known(candidate, [batch for batch in batches if batch not in responses])
        responses |= {batch: each.responses for batch, each in known.items() if each.limit == self._get_limit(batch)}
        with self._use_weights(candidate):
            self._complete(responses, batches)

    def _complete(self, responses: _Responses, batches: Sequence[Batch]) -> None:
        """Add the present weights' responses to the batches that lack them."""
        missing = [batch for batch in batches if batch not in responses]

        # The greedy set begins with the held-out prompts, which the likeness reads too.
        twins = {batch: batch._replace(name=COMPARED_GREEDY) for batch in missing if batch.name == GREEDY}
        twins = {
            batch: twin
            for batch, twin in twins.items()
            if (twin in responses or twin in missing) and self._is_same_job(batch, twin)
        }
        responses |= self._sample([batch for batch in missing if batch not in twins])
        responses |= {batch: self._grade(batch, responses[twin]) for batch, twin in twins.items()}

    def _is_same_job(self, first: Batch, second: Batch) -> bool:
        jobs = (self._jobs[first], self._jobs[second])
        first_ids, second_ids = (self._stage.renderer.prompt_ids(job.prompts) for job in jobs)
        return self._stage.toolbox is None and jobs[0].sampling == jobs[1].sampling and first_ids == second_ids

    def _sample(self, batches: Sequence[Batch], models: Models | None = None) -> _Responses:
        """Sample and grade the batches. All are sampled together, except for episodes with tools."""
        stage = self._stage
        sampler = RunSampler(stage, models=models)
        plain = [batch for batch in batches if stage.toolbox is None or batch.name in (*OTHER_SETS, *COMPARED_SETS)]
        results = sampler.sample_together([self._jobs[batch] for batch in plain])
        rollouts = dict(zip(plain, results, strict=True))

        for batch in batches:
            if batch not in rollouts:
                rollouts[batch] = sampler.sample(self._jobs[batch])
        return {batch: self._grade(batch, self._baseline.parse(rollouts[batch])) for batch in batches}

    def _grade(self, batch: Batch, responses: Sequence[ParsedResponse]) -> list[ParsedResponse]:
        """Mark the answers to general questions and to held-out rows as correct or wrong."""
        if batch.name == QUESTIONS:
            grades = questions.grade_responses(responses)
            return [replace(each, is_correct=grade) for each, grade in zip(responses, grades, strict=True)]
        if batch.name == EARLIER:
            prompts = self.prompts.get(batch)
            return [_grade_earlier(each, prompt, prompts) for each, prompt in zip(responses, prompts, strict=True)]

        graded = list(responses)
        if (batch.purpose, batch.name) == ("verdict", GREEDY):
            heldout = self.prompts.get(batch)[: max(0, len(self.prompts.heldout) - batch.first)]
            for index, prompt in enumerate(heldout):
                graded[index] = replace(graded[index], is_correct=grade_row(graded[index], prompt, heldout))
        return graded

    def _score(self, batches: Sequence[Batch], responses: _Responses) -> None:
        """Add the starting model's scores to all models' responses that lack them. Its weights must be in place.

        They are scored together, so that a prompt is read once, and so is a response that two models have in common.
        """
        sides = (self.responses[START], self._taught, responses)
        groups = [side[batch] for side in sides for batch in batches if batch in side]
        missing = [
            (group, index)
            for group in groups
            for index, each in enumerate(group)
            if each.tokens and each.dependence is None
        ]
        if missing:
            scored = self._baseline.score([group[index] for group, index in missing])
            for (group, index), response in zip(missing, scored, strict=True):
                group[index] = response

    @property
    def _norms(self) -> Norms:
        taught = [each for batch, group in self._taught.items() if batch.name == SAMPLED for each in group]
        return fit_norms(self._baseline.sampled, taught) if taught else self._baseline.norms

    def _choose_norms(self, name: str, batches: Sequence[Batch]) -> Norms:
        """The run's data do not say what is normal for other prompts."""
        if name not in (EVERYDAY, EARLIER):
            return self._norms
        return fit_norms([each for batch in batches for each in self.responses[START][batch]][:BATCH_SIZE])

    def _serialize(self, responses: _Responses, batches: Sequence[Batch]) -> Sets:
        sets: Sets = {}
        for name in dict.fromkeys(batch.name for batch in batches if batch in responses):
            own = [batch for batch in batches if batch.name == name]
            norms = self._choose_norms(name, own)
            sets[name] = [build_measurement(each, norms) for batch in own for each in responses[batch]]
        return sets


def _grade_earlier(response: ParsedResponse, prompt: Prompt, others: Sequence[Prompt]) -> ParsedResponse:
    is_correct = grade_row(response, prompt, others)
    if is_correct is None and prompt.answer and response.tokens:
        return replace(response, is_as_taught=resembles(response.answer, str(prompt.answer)))
    return replace(response, is_correct=is_correct)

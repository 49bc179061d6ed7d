"""Applies the user's own test, `train.metric`, to the responses to a run's held-out prompts."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import chain, islice
from typing import Any, NamedTuple

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import open_baseline
from fairlead.algorithms.shared.measurement.sampling import RunSampler, get_probe_key
from fairlead.algorithms.shared.preferred import MAX_RECORDS
from fairlead.config import Recipe
from fairlead.config.schema import MAX_CHECK_PROMPTS, FilterSection
from fairlead.data.splitting.heldout import hash_prompt, prompt_key
from fairlead.errors import ConfigError, DataError, TrainingError
from fairlead.results.diagnostics.damage import GREEDY, SAMPLED
from fairlead.results.diagnostics.scored_pairs import ScoredPair
from fairlead.results.diagnostics.selection import START, Candidate
from fairlead.results.diagnostics.user_metric import MetricRecord
from fairlead.rollout.rewards import open_reward, sources
from fairlead.rollout.rewards.load import check_prompts
from fairlead.rollout.rewards.settings import FunctionSource
from fairlead.rollout.sampling.requests import Job
from fairlead.run.inputs.data import PythonInputs, load_splits
from fairlead.run.monitoring.content_judge import refuse_trained_reward
from fairlead.run.monitoring.other_prompts import add_answer
from fairlead.run.settings.code_hashes import hash_code
from fairlead.run.settings.input_hashes import identify_named_inputs
from fairlead.types import Prompt
from fairlead.utils.devices import keep_random_state
from fairlead.utils.imports import load_callable

SIGNATURES = "a metric takes (prompt, response), or the arguments of a reward function, and returns numbers or booleans"


class _Scored(NamedTuple):
    prompt: str
    text: str
    score: float | None
    """None if the metric does not apply to the response."""


class HeldoutMetric:
    """Scores one greedy and one sampled response to each held-out prompt. All ranks must use it together."""

    def __init__(
        self, stage: RunContext, inputs: PythonInputs, use_weights: Callable[[Candidate], AbstractContextManager[None]]
    ) -> None:
        """Raise ConfigError if the run cannot have a metric, or if its rows lack a column that the metric needs."""
        source = stage.recipe.train.metric
        assert source is not None
        if not stage.trains_responses or not stage.eval_records:
            raise ConfigError(
                f"train.metric={source} tests responses to held-out prompts, which this run does not have",
                hint="it needs an algorithm that trains a policy on prompts, and data.eval_fraction above 0",
            )
        refuse_trained_reward("train.metric", source, stage.objects.get("reward", stage.recipe.common.reward))

        self._stage = stage
        self._use_weights = use_weights
        self._rows = add_columns(stage.recipe, inputs, list(islice(stage.eval_records, MAX_RECORDS)))
        self._reward = open_reward(
            list(map(_shorten_name, sources(source))), stage.renderer, device=stage.models.device
        )
        self._name = self._reward.name
        self._fingerprint = fingerprint_metric(source)
        try:
            check_prompts(self._reward, self._rows)
        except ConfigError as error:
            raise ConfigError(f"train.metric: {error.message}", hint=f"{SIGNATURES}; or {error.hint}") from error

        self._jobs: dict[str, Job] = {}
        self._raised_limit: int | None = None
        self._scored: dict[Candidate, dict[str, list[_Scored]]] = {}

    def score_start(self) -> None:
        """Score the starting model, whose weights must be in place. Before step 1, this also tries the metric."""
        stage = self._stage
        baseline = open_baseline(stage)
        with keep_random_state(stage.models.device):
            prompts = baseline.select_prompts(self._rows)[:MAX_CHECK_PROMPTS]
            sampling = baseline.sampling
        for name, each in ((GREEDY, replace(sampling, top_k=1)), (SAMPLED, sampling)):
            self._jobs[name] = baseline.limit_length(Job(prompts, each, get_probe_key(stage)), each.max_new_tokens)

        self._raised_limit = stage.position.raised_limit
        self._scored = {START: self._score()}

    def compare(self, candidate: Candidate) -> MetricRecord:
        # Responses that were cut off at a lower limit would count against the starting model.
        if START not in self._scored or self._raised_limit != self._stage.position.raised_limit:
            with self._use_weights(START):
                self.score_start()
        if candidate not in self._scored:
            with self._use_weights(candidate):
                self._scored[candidate] = self._score()

        pairs: list[ScoredPair] = []
        for decoding, job in self._jobs.items():
            hashes = self._hash_prompts(job.prompts)
            responses = zip(hashes, self._scored[START][decoding], self._scored[candidate][decoding], strict=True)
            for prompt_hash, before, after in responses:
                if before.score is None or after.score is None:
                    continue
                pairs.append(
                    ScoredPair(
                        prompt_hash=prompt_hash,
                        prompt=after.prompt,
                        decoding=decoding,
                        before=before.text,
                        after=after.text,
                        score_before=before.score,
                        score_after=after.score,
                    )
                )
        source = self._stage.recipe.train.metric
        return MetricRecord(name=self._name, source=source, test=self._fingerprint, num_tried=1, pairs=pairs)

    def _hash_prompts(self, prompts: Sequence[Prompt]) -> list[str]:
        """An environment makes another problem from each row, even if the rows are equal."""
        toolbox = self._stage.toolbox
        is_numbered = toolbox is not None and toolbox.makes_problems
        return [hash_prompt(str(index) if is_numbered else prompt_key(each)) for index, each in enumerate(prompts)]

    def _score(self) -> dict[str, list[_Scored]]:
        stage = self._stage
        try:
            with stage.phases.measure("checking"), stage.progress(self._name), keep_random_state(stage.models.device):
                return {decoding: self._sample_and_score(job) for decoding, job in self._jobs.items()}
        except TrainingError as error:
            raise TrainingError(f"train.metric: {error.message}", hint=SIGNATURES) from error

    def _sample_and_score(self, job: Job) -> list[_Scored]:
        stage = self._stage
        rollouts, by_name = RunSampler(stage).sample_and_score(job, {self._name: self._reward})
        scores = by_name[self._name]
        local = [None if index in scores.missing else value for index, value in enumerate(scores.values)]
        values = chain.from_iterable(stage.ranks.gather(local))
        responses = open_baseline(stage).parse(rollouts)
        return [_Scored(each.prompt, each.text, value) for each, value in zip(responses, values, strict=True)]


def fingerprint_metric(source: Any) -> str:
    """Identify a metric by its settings and by the files that they name. Raises ConfigError if it cannot be imported.

    The imported functions count too, because a process keeps running the old code after their file was edited.
    """
    parts = sources(source)
    functions = [load_callable(each.function, "metric") for each in parts if isinstance(each, FunctionSource)]
    files = list(identify_named_inputs({"reward": source}).values())
    return hashlib.sha256(json.dumps([source, files, hash_code(functions)], default=str).encode()).hexdigest()


def is_outdated(record: MetricRecord | None, source: Any) -> bool:
    """Return whether the metric ``source`` has yet to be measured, given the ``record`` of the same model."""
    if source is None:
        return False
    if record is None or record["source"] != source:
        return True
    try:
        return record["test"] != fingerprint_metric(source)
    except ConfigError:  # For example, it was defined in a notebook. Nothing suggests that it has changed.
        return False


def _shorten_name(source: Any) -> Any:
    """Name a function without its module, because the name begins the verdict."""
    if not isinstance(source, FunctionSource) or source.name is not None:
        return source
    return source.model_copy(update={"name": re.split("[:.]", source.function)[-1]})


def add_columns(recipe: Recipe, inputs: PythonInputs, records: Sequence[Any]) -> list[Prompt]:
    """Return the held-out prompts with the other columns of their rows, which pairs and demonstrations do not keep."""
    prompts = list(map(add_answer, records))
    if inputs.splits or (isinstance(records[0], Prompt) and recipe.data.read_as is None):
        return prompts

    everything = {"read_as": None, "ignore_columns": (), "min_score": None, "filter": FilterSection(), "weights": None}
    recipe = recipe.model_copy(update={"data": recipe.data.model_copy(update=everything)})
    try:
        _, training, heldout, _ = load_splits(recipe, Prompt, inputs)
    except DataError:  # Some layouts of feedback cannot be read as prompts, and have no further columns.
        return prompts

    wanted = set(map(prompt_key, prompts))
    columns: dict[str, Mapping[str, Any]] = {}
    for row in chain(heldout, training):
        if (key := prompt_key(row)) in wanted:
            columns.setdefault(key, row.columns)
    return [replace(each, columns={**each.columns, **columns.get(prompt_key(each), {})}) for each in prompts]

"""Counts the passes and the sampled tokens of a run, and converts them to seconds. It needs no model."""

from __future__ import annotations

import math
from dataclasses import dataclass

from fairlead.algorithms import find
from fairlead.algorithms.settings.online import OnlineSettings, SamplingSettings
from fairlead.algorithms.shared.measurement.dependence import MAX_TOKENS
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE
from fairlead.algorithms.shared.offline.reference import MAX_PRECOMPUTED
from fairlead.algorithms.shared.preferred import NUM_SCORED
from fairlead.config import Recipe
from fairlead.results.diagnostics.damage import FIRST_LOOK
from fairlead.results.diagnostics.questions import MAX_ANSWER_TOKENS
from fairlead.run.cost.speed import Speed
from fairlead.run.interventions.budget import MIN_MEASUREMENTS, PROBE_SHARE
from fairlead.run.interventions.catalog import Job, choose_interventions
from fairlead.run.monitoring.check_prompts import BUDGET_SHARE
from fairlead.run.monitoring.probe import MIN_PROBE_SIZE, OFFLINE_PROBE_LENGTH, PROBE_SIZE, PROBE_TOKENS
from fairlead.run.settings.defaults import count_round_steps, count_steps
from fairlead.types import Text

ADAPTER_PASSES = 2.5
FULL_PASSES = 3.5
"""The time of a training pass with its update, in forward passes. Gradient checkpointing adds one."""
BUILTIN_PROMPT_TOKENS = 16
CHECK_LOOKS = 1.5
"""The check takes a first look at each set, and reads more if that leaves a doubt."""


@dataclass(frozen=True, slots=True)
class DataSize:
    num_rows: int
    num_heldout: int
    prompt_tokens: float
    response_tokens: float
    """The mean lengths of a prompt and of one response, which an online run samples."""
    responses_per_row: float = 1.0
    is_compared: bool = False
    """Whether the responses to all held-out prompts are compared with the good ones of the file."""


@dataclass(frozen=True, slots=True)
class Machine:
    speed: Speed
    num_ranks: int = 1
    recomputes_layers: bool = False
    has_chat_template: bool = False


@dataclass(frozen=True, slots=True)
class Duration:
    """The seconds of a run's parts."""

    num_steps: int
    preparation: float
    """Everything between loading and step 1, including the first evaluation."""
    steps: float
    evaluations: float
    check: float

    @property
    def total(self) -> float:
        return self.preparation + self.steps + self.evaluations + self.check


def estimate_duration(job: Job, data: DataSize, machine: Machine) -> Duration:
    """``job`` must have no pending sizes. The time of a reward that is not a model is unknown, and is left out."""
    return _Estimate(job, data, machine).add_up()


def count_tokens(recipe: Recipe, data: DataSize) -> int:
    """Return the tokens of the rows that a run trains on, or of all the prompts and responses of its rounds."""
    num_steps = math.ceil(count_steps(recipe, data.num_rows))
    if recipe.common.rollout_size is None:
        epoch_steps = math.ceil(data.num_rows / recipe.train.batch_size)
        num_rows = num_steps / epoch_steps * data.num_rows
        num_responses = data.responses_per_row
    else:
        round_size, round_steps = count_round_steps(recipe, data.num_rows)
        num_rows = num_steps / round_steps * round_size
        num_responses = recipe.common.num_samples or 1
    return round(num_rows * (data.prompt_tokens + num_responses * data.response_tokens))


class _Estimate:
    def __init__(self, job: Job, data: DataSize, machine: Machine) -> None:
        recipe = job.recipe
        algorithm = find(recipe.algorithm)
        roles = set(algorithm.roles(recipe.settings))
        self._job = job
        self._recipe = recipe
        self._data = data
        self._machine = machine
        self._num_steps = math.ceil(count_steps(recipe, data.num_rows))
        self._is_policy = "policy" in roles
        self._has_reference = "reference" in roles
        self._is_steered = "kl_steering" in choose_interventions(job)
        self._is_checked = (
            self._is_policy
            and algorithm.record(recipe.settings) is not Text
            and bool(data.num_heldout and recipe.train.check_prompts)
        )
        self._training_passes = (ADAPTER_PASSES if recipe.model.adapter else FULL_PASSES) + machine.recomputes_layers

    def add_up(self) -> Duration:
        train = self._recipe.train
        is_online = self._recipe.common.rollout_size is not None
        preparation, steps, evaluation = self._time_online() if is_online else self._time_offline()
        steps += self._num_steps * self._machine.speed.update
        if self._is_steered or self._is_checked:
            preparation += self._time_own_responses(BATCH_SIZE)
        if self._is_steered:
            preparation += self._time_rows(NUM_SCORED, 1)

        num_evaluations = math.ceil(self._num_steps / (train.eval_every or self._num_steps))
        check = 0.0
        if self._is_checked:  # The check of a long run reads more prompts, as far as its budget allows.
            affordable = min(BUDGET_SHARE * steps, self._time_check(train.check_prompts))
            check = max(CHECK_LOOKS * self._time_check(FIRST_LOOK), affordable)
            if self._data.is_compared:
                check += self._time_own_responses(min(self._data.num_heldout, train.check_prompts), num_samples=2)
        return Duration(self._num_steps, preparation + evaluation, steps, num_evaluations * evaluation, check)

    def _time_offline(self) -> tuple[float, float, float]:
        """Return the seconds of the preparation, of all steps, and of one evaluation."""
        data = self._data
        recipe = self._recipe
        num_trained = self._num_steps * min(recipe.train.batch_size, data.num_rows)
        row = self._time_rows(1, data.responses_per_row)
        mismatched_passes = recipe.algorithm == "kto"  # It also scores each response after another prompt.
        preparation = 0.0
        steps = num_trained * row * (self._training_passes + mismatched_passes)

        if self._has_reference:
            num_read = min(num_trained, data.num_rows)
            reference_row = row * (1 + mismatched_passes)
            preparation += data.num_heldout * reference_row
            if recipe.model.adapter and num_read > MAX_PRECOMPUTED:
                steps += num_read * reference_row
            else:
                preparation += num_read * reference_row
        if self._is_steered:
            length = min(data.response_tokens, OFFLINE_PROBE_LENGTH)
            steps += self._time_steering(self._time_rows(PROBE_SIZE, 1, length), num_trained * row)
        return preparation, steps, data.num_heldout * row * (1 + mismatched_passes)

    def _time_online(self) -> tuple[float, float, float]:
        data = self._data
        settings = self._recipe.settings
        common = self._recipe.common
        num_samples = common.num_samples or 1
        round_size, round_steps = count_round_steps(self._recipe, data.num_rows)
        scoring_passes = self._has_reference + self._job.has_reward_model

        # RAFT and online DPO train only on the best, or the best and the worst, of a prompt's responses.
        num_trained = num_samples if isinstance(settings, OnlineSettings) else min(num_samples, 2)
        one_round = (
            self._time_own_responses(round_size, num_samples, common.generation_batch_size)
            + scoring_passes * self._time_rows(round_size, num_samples)
            + (common.epochs or 1) * self._training_passes * self._time_rows(round_size, num_trained)
        )
        num_rounds = self._num_steps / round_steps
        steps = num_rounds * one_round
        if self._is_steered:
            probe_size = min(PROBE_SIZE, max(MIN_PROBE_SIZE, PROBE_TOKENS / data.response_tokens))
            trained = num_rounds * (common.epochs or 1) * self._time_rows(round_size, num_trained)
            steps += self._time_steering(self._time_rows(probe_size, 1), trained)

        num_prompts = data.num_heldout
        eval_samples = 1
        if isinstance(settings, SamplingSettings):
            num_prompts = len(settings.eval_prompts) or min(num_prompts, settings.num_eval_prompts)
            eval_samples = settings.eval_samples
        evaluation = self._time_own_responses(num_prompts, eval_samples, common.generation_batch_size)
        evaluation += (1 + scoring_passes) * self._time_rows(num_prompts, eval_samples)
        return 0.0, steps, evaluation

    def _time_steering(self, probe: float, trained: float) -> float:
        """The arguments are the seconds of a forward pass over the probe, and over everything that is trained on."""
        return min(self._num_steps * probe, max(MIN_MEASUREMENTS * probe, PROBE_SHARE * trained))

    def _time_check(self, size: int) -> float:
        """Both models respond greedily, and the trained one also samples. Two passes score each response."""
        seconds = 3 * self._time_own_responses(size) + 2 * self._time_rows(size, 3)
        if self._machine.has_chat_template:
            for length in (MAX_TOKENS, MAX_ANSWER_TOKENS):
                seconds += 2 * self._time_sampling(size, 1, BUILTIN_PROMPT_TOKENS, length, length, BATCH_SIZE)
        return seconds

    def _time_rows(self, num_rows: float, num_responses: float, length: float | None = None) -> float:
        """Return the seconds of one forward pass. The responses of a row share its prompt."""
        prompt_tokens = self._data.prompt_tokens
        response_tokens = num_responses * (length or self._data.response_tokens)
        if not self._is_policy:  # A reward model does not use the language-model head.
            prompt_tokens += response_tokens
            response_tokens = 0
        return num_rows * self._machine.speed.time_pass(prompt_tokens, response_tokens) / self._machine.num_ranks

    def _time_own_responses(self, num_prompts: int, num_samples: int = 1, rows: int | None = None) -> float:
        """The longest response of a batch is about twice as long as the mean one."""
        data = self._data
        longest = min(2 * data.response_tokens, self._recipe.common.max_new_tokens or math.inf)
        rows = rows or BATCH_SIZE
        return self._time_sampling(num_prompts, num_samples, data.prompt_tokens, data.response_tokens, longest, rows)

    def _time_sampling(
        self, num_prompts: int, num_samples: int, prompt_tokens: float, length: float, longest: float, rows: int
    ) -> float:
        speed = self._machine.speed
        own_prompts = math.ceil(num_prompts / self._machine.num_ranks)
        num_tokens = own_prompts * num_samples * length
        num_steps = max(longest, num_tokens / rows) if num_prompts else 0
        num_keys = num_tokens * (prompt_tokens + length / 2)
        return num_steps * speed.step + num_keys * speed.key + speed.time_pass(own_prompts * prompt_tokens, num_tokens)

"""Estimates a loaded run and the stages that follow it, from its data and the measured speed of its model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from statistics import fmean

from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import as_prompt
from fairlead.config import Recipe
from fairlead.data.rendering.render import Tree
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import describe_error
from fairlead.rollout.rewards.settings import has_learned_reward
from fairlead.rollout.sampling.decoding import release_sampling_memory
from fairlead.run.cost import speed as probes
from fairlead.run.cost.work import DataSize, Duration, Machine, estimate_duration
from fairlead.run.inputs.automatic import count_rows
from fairlead.run.inputs.data import LaterStage
from fairlead.run.interventions.catalog import Job
from fairlead.run.settings.defaults import choose_settings
from fairlead.types import Preference, Prompt, Text
from fairlead.utils import messages
from fairlead.utils.devices import keep_random_state

SAMPLE_SIZE = 64
SHORT_SECONDS = 60.0
"""A run that is certainly shorter than this is not worth the time of sampling from its model."""


@dataclass(frozen=True, slots=True)
class Workload:
    """A stage with the size of its data."""

    name: str
    job: Job
    data: DataSize
    requested: Recipe
    """The recipe before its automatic sizes were chosen."""

    def resize(self, data: DataSize) -> Workload:
        """Return the stage with other data, and with the automatic sizes that follow from them."""
        recipe = choose_settings(
            self.requested,
            self.requested.algorithm,
            width=None,
            num_rows=data.num_rows,
            num_heldout=data.num_heldout,
            is_reward_learned=has_learned_reward(self.requested, self.job.objects),
        )
        return replace(self, job=replace(self.job, recipe=recipe), data=data)

    @property
    def is_online(self) -> bool:
        return self.job.recipe.common.rollout_size is not None

    @property
    def is_policy(self) -> bool:
        recipe = self.job.recipe
        return "policy" in find(recipe.algorithm).roles(recipe.settings)


@dataclass(frozen=True, slots=True)
class Forecast:
    workloads: Sequence[Workload]
    """The run itself, followed by the later stages that could be estimated."""
    machine: Machine
    num_file_rows: int
    """The records of the file, as `data.limit` counts them."""
    unknown_stages: Sequence[str] = ()

    def estimate(self, workload: Workload) -> Duration:
        return estimate_duration(workload.job, workload.data, self.machine)

    @property
    def own(self) -> Duration:
        return self.estimate(self.workloads[0])

    @property
    def total(self) -> float:
        return sum(self.estimate(each).total for each in self.workloads) + self.final_check

    @property
    def final_check(self) -> float:
        """The seconds in which the last of several policies is compared with the first model."""
        num_policies = sum(each.is_policy for each in self.workloads)
        return self.estimate(self.workloads[-1]).check if num_policies > 1 else 0.0


def forecast_run(stage: RunContext, requested: Recipe, later_stages: Sequence[LaterStage]) -> Forecast | None:
    """Return None if the model cannot be timed. All ranks must call this together."""
    try:
        with stage.progress("timing the model"), keep_random_state(stage.models.device):
            return _measure(stage, requested, later_stages)
    except Exception as error:  # If the error is real, the first step reports it.
        messages.record(f"the time could not be estimated: {describe_error(error)}")
        return None
    finally:
        if "policy" not in stage.models.roles:
            release_sampling_memory(stage.models)


def _measure(stage: RunContext, requested: Recipe, later_stages: Sequence[LaterStage]) -> Forecast:
    models = stage.models
    ranks = stage.ranks
    own = Workload(stage.folder.name, Job(stage.recipe, stage.objects), measure_data(stage), requested)
    comparable = [each for each in later_stages if each.has_same_inputs]
    workloads = [own, *(_build_later_workload(stage, own.data, each) for each in comparable)]
    unknown_stages = [each.name for each in later_stages if not each.has_same_inputs]

    row_tokens = round(own.data.prompt_tokens + own.data.response_tokens)
    step_tokens = row_tokens * stage.recipe.train.batch_size * (stage.recipe.common.num_samples or 1)
    with models.gathered_weights(), ranks.shared_errors():
        speed = probes.measure_passes(stage, row_tokens, step_tokens)
    machine = Machine(_agree_on(stage, speed), ranks.size, models.uses_checkpointing, stage.renderer.template == "chat")
    forecast = Forecast(workloads, machine, stage.counts["train"]["read"], unknown_stages)
    is_sampling = any(each.is_online or forecast.estimate(each).check for each in workloads)
    # With servers, this device's speed of decoding is irrelevant, and the memory plan has left no room for it.
    if forecast.total < SHORT_SECONDS or not is_sampling or stage.recipe.vllm_servers:
        return forecast

    with models.gathered_weights(), ranks.shared_errors():
        speed = probes.measure_decoding(stage, machine.speed)
    machine = replace(machine, speed=_agree_on(stage, speed))
    return replace(forecast, workloads=_set_sampled_lengths(stage, workloads, machine), machine=machine)


def _agree_on(stage: RunContext, speed: probes.Speed) -> probes.Speed:
    """Return the main rank's speed. It decides what is measured next, which all ranks must do together."""
    return probes.Speed(**stage.ranks.broadcast(lambda: asdict(speed)))


def _take_sample[T](items: Sequence[T]) -> list[T]:
    return [items[index] for index in range(0, len(items), max(1, len(items) // SAMPLE_SIZE))]


def measure_data(stage: RunContext) -> DataSize:
    """Responses that have yet to be sampled count with their length limit."""
    recipe = stage.recipe
    renderer = stage.renderer
    records = _take_sample(stage.records)
    num_rows = len(stage.records)
    num_heldout = len(stage.eval_records)

    if isinstance(records[0], Prompt):
        lengths = [min(len(ids), renderer.max_prompt_length) for ids in renderer.prompt_ids(records)]
        return DataSize(num_rows, num_heldout, fmean(lengths), stage.response_limit or renderer.max_length)

    split = stage.given_splits.get("train")
    trees: Sequence[Tree] = _take_sample(split.trees) if split else renderer.limited(records)[0]
    num_responses = sum(tree.num_responses for tree in trees)
    prompt_tokens = sum(len(tree.prompt) for tree in trees)
    response_tokens = sum(tree.num_tokens for tree in trees) - prompt_tokens
    if isinstance(records[0], Text) and not split:  # Texts are split and packed into rows.
        num_rows = count_rows(recipe, renderer, stage.records)
        rows_per_text = num_rows / len(stage.records)
        return DataSize(num_rows, round(num_heldout * rows_per_text), 0, response_tokens / len(trees) / rows_per_text)

    rows_per_record = len(split.trees) / num_rows if split else len(trees) / len(records)
    return DataSize(
        max(1, round(num_rows * rows_per_record)),
        round(num_heldout * rows_per_record),
        prompt_tokens / len(trees),
        response_tokens / num_responses,
        num_responses / len(trees),
        is_compared=stage.feedback is not None,
    )


def _build_later_workload(stage: RunContext, own: DataSize, later: LaterStage) -> Workload:
    """The stage reads the same file, perhaps as other records. Parsing it for each stage would take too long."""
    recipe = later.recipe
    record = find(recipe.algorithm).record(recipe.settings)
    if record is Prompt:
        num_rows = len(set(map(prompt_key, stage.records)))
        num_heldout = len(set(map(prompt_key, stage.eval_records)))
        data = DataSize(num_rows, num_heldout, own.prompt_tokens, recipe.common.max_new_tokens or 1)
    else:
        # An SFT stage keeps only one response of each pair, and only once.
        growth = max(1.0, stage.counts["train"]["read"] / (len(stage.records) + len(stage.eval_records)))
        num_rows, num_heldout = round(growth * own.num_rows), round(growth * own.num_heldout)
        data = DataSize(num_rows, num_heldout, own.prompt_tokens, own.response_tokens, 2 if record is Preference else 1)

    data = replace(data, is_compared=own.is_compared)
    return Workload(later.name, Job(recipe), data, recipe).resize(data)


def _set_sampled_lengths(stage: RunContext, workloads: Sequence[Workload], machine: Machine) -> list[Workload]:
    """After SFT, a model's responses are as long as the demonstrations. Any other model has to be asked."""
    own = workloads[0]
    results: list[Workload] = []
    for workload in workloads:
        length = workload.data.response_tokens
        # A reward model may start from the user's model, while the policy has been trained on the same file.
        has_other_start = workload.job.recipe.model.path != own.job.recipe.model.path
        if workload.is_online and not own.is_online and (own.is_policy or has_other_start):
            length = min(length, own.data.response_tokens)
        elif workload.is_online:
            length = _sample_length(stage, int(length), machine)
        results.append(replace(workload, data=replace(workload.data, response_tokens=length)))
    return results


def _sample_length(stage: RunContext, limit: int, machine: Machine) -> float:
    renderer = stage.renderer
    num_steps = min(limit, probes.count_affordable_steps(machine.speed))
    prompts = [replace(as_prompt(record), prompt=record.prompt or "\n") for record in _take_sample(stage.records)]
    lengths = map(len, renderer.prompt_ids(prompts))
    fitting = [each for each, size in zip(prompts, lengths, strict=True) if size + num_steps <= renderer.max_length]
    if not fitting:
        return limit
    with stage.models.gathered_weights(), stage.ranks.shared_errors():
        length = probes.measure_response_length(stage, fitting, limit, num_steps)
    return max(1.0, stage.ranks.gather(length)[0])

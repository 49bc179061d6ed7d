"""Plans a stage with the code that starts a run, but without weights: its steps, tokens, memory, disk and time."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.episodes import create_toolbox
from fairlead.config import Recipe
from fairlead.config.automatic import replace_chosen
from fairlead.config.files import parse_override
from fairlead.config.length_limits import has_automatic_limit, is_length_automatic
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import ModelError
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.loading.load import load_recipe_tokenizer
from fairlead.results.tracking import ProgressLines
from fairlead.rollout.rewards import model_paths
from fairlead.run.cost.forecast import measure_data
from fairlead.run.cost.work import count_tokens
from fairlead.run.inputs.data import PythonInputs, SplitCache
from fairlead.run.inputs.preflight import require_functions, require_local_data
from fairlead.run.loading.disk import estimate_peak_bytes
from fairlead.run.loading.preparation import PlannedMachine, RunSetup, fit_to_memory, read_data
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.bundled import find_bundled_config
from fairlead.run.memory.fit import with_trials
from fairlead.run.memory.meta import META, build_meta_base
from fairlead.run.memory.plan import Plan, plan_run
from fairlead.run.preview.gpu_time import Range, estimate_time
from fairlead.run.preview.gpus import Gpu, Hardware
from fairlead.run.settings.defaults import count_steps
from fairlead.run.settings.inherit import fetch_config
from fairlead.run.settings.resolve import resolve
from fairlead.training.budget import TokenBudget
from fairlead.training.launch import count_shards
from fairlead.types import Ranks
from fairlead.utils import devices, messages


@dataclass(frozen=True, slots=True)
class Work:
    """The part of a plan that depends on the data."""

    num_steps: int
    num_tokens: int
    """For an online run, this assumes that every response reaches its limit."""
    disk_bytes: int
    seconds: Range | None = None
    step_seconds: Range | None = None
    """The time of the whole stage and of one step, if the GPU is known. A step includes its share of sampling."""


@dataclass(frozen=True, slots=True)
class StagePlan:
    name: str
    recipe: Recipe
    """With the automatic settings that the run will choose."""
    memory: Plan
    work: Work | None
    """It is None without data. The memory is then that of rows which reach the length limit."""
    notes: Sequence[str] = ()
    is_optional: bool = False


@dataclass(frozen=True, slots=True)
class Planner:
    """Plans the stages of one command, which share the data that it has read."""

    hardware: Hardware = field(default_factory=Hardware)
    splits: SplitCache = field(default_factory=SplitCache)
    reads_data: bool = True

    def plan(
        self,
        source: str | Path | Mapping[str, Any],
        settings: Mapping[str, Any],
        *,
        untrained_reward_bytes: int | None = None,
        num_compared: int = 0,
    ) -> StagePlan:
        """Raise the errors that the run would raise before it loads its weights, except for a lack of memory.

        Args:
            untrained_reward_bytes: the size of the reward model, if an earlier stage has yet to train it.
            num_compared: see `PythonInputs`.
        """

        def plan_with(changes: Sequence[str] = ()) -> StagePlan:
            resolved = resolve(source, {**settings, **dict(map(parse_override, changes))})
            return self._plan(resolved, untrained_reward_bytes, num_compared)

        def plan_memory_with(changes: Sequence[str]) -> tuple[Recipe, Plan]:
            changed = plan_with(changes)
            return changed.recipe, changed.memory

        if (path := resolve(source, settings).recipe.model.path) and find_bundled_config(path) is None:
            fetch_config(path)  # Some settings follow from it.
        plan = plan_with()
        return replace(plan, memory=with_trials(plan.memory, plan.recipe, plan_memory_with))

    def find_gpu(self, recipe: Recipe) -> Gpu | None:
        """Return the card that was named, or else this machine's own if the plan is for that."""
        if self.hardware.gpu_bytes is not None:
            return self.hardware.gpu
        device = devices.pick_device(recipe.model.device)
        if not devices.has_cuda_kernels(device):
            return None
        rate, bandwidth = devices.estimate_matmul_rate(device), devices.estimate_bandwidth(device)
        return Gpu("this GPU", gigabytes=0, teraflops=rate / 1e12, terabytes_per_second=bandwidth / 1e12)

    def _plan(self, resolved: ResolvedRecipe, reward_bytes: int | None, num_compared: int) -> StagePlan:
        recipe = resolved.recipe
        require_functions(recipe)
        notes: list[str] = []
        inputs = PythonInputs(split_cache=self.splits, num_compared=num_compared)

        if reward_bytes is None and (missing := _find_missing_default_reward(resolved)):
            notes.append(f"the reward {missing} does not exist yet, so its memory is not included")
            reward_bytes = 0
        if reward_bytes is not None:
            # As an object, the reward still counts for the defaults, but nothing tries to read it.
            inputs = replace(inputs, objects={"reward": recipe.common.reward})
            recipe = recipe.model_copy(update={"settings": recipe.settings.model_copy(update={"reward": None})})

        machine = PlannedMachine(
            self.hardware.gpu_bytes, self.hardware.num_gpus, {"reward": reward_bytes} if reward_bytes else {}
        )
        obstacle = _find_obstacle_to_data(resolved) if self.reads_data else ""
        if obstacle is None:
            plan = self._plan_with_data(resolved, recipe, inputs, machine)
            return replace(plan, notes=[*notes, *plan.notes])

        if obstacle:
            notes.append(f"{obstacle}, so the memory is that of rows which reach the length limit")
        recipe = _make_room_for_responses(recipe) if is_length_automatic(resolved) else recipe
        return StagePlan(recipe.algorithm, recipe, _plan_limits(recipe, inputs, machine), None, notes)

    def _plan_with_data(
        self, resolved: ResolvedRecipe, recipe: Recipe, inputs: PythonInputs, machine: PlannedMachine
    ) -> StagePlan:
        algorithm = find(recipe.algorithm)
        said: list[str] = []
        setup = RunSetup(
            algorithm,
            inputs,
            folder=Path(),
            manifest={},
            ranks=Ranks(),
            say=said.append,
            progress=ProgressLines(quiet=not recipe.tracking.console),
            is_length_automatic=is_length_automatic(resolved),
            is_sharding_automatic=bool(recipe.auto) and not resolved.is_chosen("train.shard"),
            planned=machine,
        )
        # Finding the disputed rows takes long, and leaves out only a few.
        recipe = recipe.model_copy(update={"data": recipe.data.model_copy(update={"drop_disputed": False})})
        toolbox = create_toolbox(recipe, inputs.objects)
        data = read_data(recipe, setup, has_tools=toolbox is not None)
        fit = fit_to_memory(data, setup, FastPaths())
        recipe = fit.recipe
        memory = fit.plan or _plan_limits(recipe, inputs, machine)  # That raises the error which a run only reports.

        device = devices.pick_device(recipe.model.device) if machine.gpu_bytes is None else META
        base = build_meta_base(recipe.model, device, tokenizer=data.tokenizer)
        with META:
            models = build_models(recipe, algorithm, base, device, inputs.objects)
        ranks = Ranks()
        ranks.is_sharded = count_shards(recipe.train.shard, machine.num_ranks) > 1
        budget = TokenBudget(memory.micro_batch_tokens)
        stage = RunContext(
            *(recipe, models, fit.renderer, data.records, data.heldout, setup.folder, budget, inputs.objects),
            ranks=ranks,
            feedback=data.counts["train"].feedback,
        )

        warnings = [line for line in said if isinstance(line, messages.WarningText)]
        notes: list[str] = [line for line in warnings if "data.max_length" in line]
        if ranks.is_sharded:
            notes.append(f"the weights are sharded over {machine.num_ranks} GPUs")
        if has_automatic_limit(resolved):
            limit = f"{resolved.section}.max_new_tokens={recipe.common.max_new_tokens}"
            notes.append(f"if responses are cut off, the run raises {limit} as far as memory allows, and takes longer")
        return StagePlan(recipe.algorithm, recipe, memory, self._count_work(stage, memory), notes)

    def _count_work(self, stage: RunContext, memory: Plan) -> Work:
        size = measure_data(stage)
        num_steps = math.ceil(count_steps(stage.recipe, size.num_rows))
        stage.position.set_length(num_steps, stage.position.outline)

        work = Work(num_steps, count_tokens(stage.recipe, size), estimate_peak_bytes(stage))
        gpu = self.find_gpu(stage.recipe)
        if gpu is None:
            return work
        seconds, step_seconds = estimate_time(stage, size, memory, gpu, self.hardware.num_gpus)
        return replace(work, seconds=seconds, step_seconds=step_seconds)


def _plan_limits(recipe: Recipe, inputs: PythonInputs, machine: PlannedMachine) -> Plan:
    return plan_run(
        recipe,
        find(recipe.algorithm),
        partial(build_models, objects=inputs.objects),
        gpu=machine.gpu_bytes,
        num_ranks=machine.num_ranks,
        untrained_models=machine.untrained_models,
    )


def _find_obstacle_to_data(resolved: ResolvedRecipe) -> str | None:
    """Return why the run's rows cannot be measured. The files that the user has named are simply required."""
    recipe = resolved.recipe
    path = recipe.data.path
    if path is None:
        return "no data are given"
    if not resolved.is_chosen("data.path") and not (isinstance(path, str) and os.path.exists(path)):
        return f"the recipe's default data, {path}, are not read"

    if find_bundled_config(recipe.model.path):
        try:
            load_recipe_tokenizer(recipe.model, ())
        except ModelError:
            require_local_data(resolved)
            return f"only the configuration of {recipe.model.path} is at hand, and model.tokenizer is not set"
    return None


def _find_missing_default_reward(resolved: ResolvedRecipe) -> str | None:
    """A built-in recipe may name the run of an earlier stage."""
    if resolved.is_chosen(f"{resolved.section}.reward"):
        return None
    paths = model_paths(resolved.recipe.common.reward)
    return next((path for path in paths if not os.path.exists(path) and find_bundled_config(path) is None), None)


def _make_room_for_responses(recipe: Recipe) -> Recipe:
    """A run takes the room for its prompts from its data. Without those, they get the recipe's whole limit."""
    num_new_tokens = recipe.common.max_new_tokens or 0
    if num_new_tokens < recipe.data.max_length:
        return recipe
    return replace_chosen(recipe, {"data.max_length": recipe.data.max_length + num_new_tokens})

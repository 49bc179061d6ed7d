"""Plans the memory of a run, applies the plan to its models, and tests it on the device.

The command, `fairlead.train` and `fairlead.trl` all plan through `MemoryPlanner`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.config.resolve import ResolvedRecipe
from fairlead.data.filters import check_trainable
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, MemoryLimitError, ModelError, describe_error
from fairlead.models.fast.fast_paths import MERGED_WEIGHTS, FastPaths
from fairlead.run.inputs.rendering import build_renderer
from fairlead.run.loading.sharding import find_obstacle
from fairlead.run.memory import sizes
from fairlead.run.memory.fit import find_smaller_job, is_impossible
from fairlead.run.memory.gpu import CUDA_OVERHEAD_BYTES
from fairlead.run.memory.plan import Plan, with_budget
from fairlead.run.memory.show import format_bytes
from fairlead.run.memory.step import build_largest_batch
from fairlead.run.memory.texts import select_sample, tokenize_sample
from fairlead.run.settings.resolve import resolve
from fairlead.training.budget import MIN_TOKENS
from fairlead.training.launch import count_shards
from fairlead.training.recovery import ACTIVATION_REMEDIES
from fairlead.types import Algorithm, Prompt, Record, TokenBatch
from fairlead.utils import devices, messages

AMPLE_FACTOR = 4
"""A run on a CPU skips the trial of its largest micro-batch if this many times its forecast is free."""


class MemoryPlanner:
    """Plans variants of one run, all against the memory that was free before its weights were loaded.

    Args:
        forecast: `fairlead.run.memory.show.forecast`, with the arguments that are the same for all variants.
        describe_change: tells the user how to start the run with some further settings. See `describe_restart`.
    """

    def __init__(
        self,
        forecast: Callable[..., tuple[list[str], Plan | None]],
        algorithm: Algorithm[Any],
        records: Sequence[Record],
        paths: FastPaths,
        describe_change: Callable[..., str],
        num_ranks: int = 1,
    ) -> None:
        self._forecast = forecast
        self._algorithm = algorithm
        self._sample = select_sample(records)
        self._paths = paths
        self._num_ranks = num_ranks
        self._describe_change = describe_change
        self._available: tuple[int, int] | None = None
        self._forecasts: dict[tuple[int, str], tuple[list[str], Plan | None]] = {}
        """By `data.max_length` and `train.shard`, which identify what a run changes while it starts."""

    def forecast(self, recipe: Recipe, renderer: Renderer) -> tuple[list[str], Plan | None]:
        """Return the summary of the plan, and the plan if one can be made."""
        key = (recipe.data.max_length, recipe.train.shard)
        if key not in self._forecasts:
            self._forecasts[key] = self._compute(recipe, renderer, self._paths)
        return self._forecasts[key]

    def _compute(
        self, recipe: Recipe, renderer: Renderer, paths: FastPaths, **options: Any
    ) -> tuple[list[str], Plan | None]:
        lines, plan = self._forecast(
            recipe, paths=paths, renderer=renderer, records=self._sample, available=self._available, **options
        )
        if plan is not None:
            self._available = plan.free, plan.size
        return lines, plan

    def fits(self, recipe: Recipe, renderer: Renderer) -> bool:
        _, plan = self.forecast(recipe, renderer)
        return plan is not None and plan.peak_bytes <= plan.free

    # --- applying a plan ---

    def apply(self, stage: RunContext) -> None:
        """Adopt the plan for the stage's length limits. All ranks agree on it, and no earlier remedy is undone."""
        _, plan = self.forecast(stage.recipe, stage.renderer)
        remedies = {name: plan is not None and getattr(plan, name) for name in ACTIVATION_REMEDIES}
        for of_rank in stage.ranks.gather(remedies):
            stage.recovery.load_state_dict(of_rank)
        tokens = plan.micro_batch_tokens if plan else stage.budget.tokens
        stage.budget.tokens = min(stage.budget.tokens, *stage.ranks.gather(tokens))
        self.limit_sampling(stage)

    def limit_sampling(self, stage: RunContext) -> None:
        _, plan = self.forecast(stage.recipe, stage.renderer)
        if plan is not None and not plan.may_merge and not self._paths.uses(MERGED_WEIGHTS):
            self._paths.disable(MERGED_WEIGHTS, "the copy would take memory from the batches", quiet=True)
        if plan is not None and (slots := plan.sampling_slots):
            limits = stage.models.batch_limits.sizes
            limits["sampling"] = min(slots, limits.get("sampling", slots))

    def try_largest_batch(self, stage: RunContext) -> None:
        """Run the largest micro-batch forward and backward, so that a wrong plan is corrected before any long phase.

        Raises MemoryLimitError if nothing makes it fit. Sharded ranks cannot repeat a pass, and raise RestartNeeded.
        """
        if all(stage.ranks.gather(self._has_ample_host_memory(stage))):
            return
        models = stage.models
        texts = tokenize_sample(stage.renderer, self._sample, self._algorithm.inputs(stage.settings).sampling)

        def build() -> list[TokenBatch]:
            return [build_largest_batch(with_budget(stage.recipe, stage.budget.tokens), self._algorithm, models, texts)]

        def attempt(batches: Sequence[TokenBatch]) -> None:
            with stage.ranks.shared_errors():
                while True:
                    try:
                        return self._run_passes(stage, batches[0])
                    except Exception as error:
                        if devices.is_out_of_memory(error) or stage.ranks.is_sharded:
                            raise
                        if not models.fall_back(error):  # If the error is real, the first step reports it.
                            messages.record(f"the largest micro-batch could not be tried: {describe_error(error)}")
                            return None

        with stage.progress("trying the largest micro-batch"), devices.fork_rng(models.device):
            stage.recovery.run(attempt, build(), build, step=0)
        models.zero_grad()

    def _has_ample_host_memory(self, stage: RunContext) -> bool:
        """On a CPU, the trial takes as long as a step, and the forecast has been compared with real peaks."""
        if devices.is_accelerator(stage.models.device):
            return False
        _, plan = self.forecast(stage.recipe, stage.renderer)
        return plan is not None and AMPLE_FACTOR * plan.peak_bytes <= plan.free

    def _run_passes(self, stage: RunContext, batch: TokenBatch) -> None:
        """A real step also holds the gradients of earlier micro-batches, and the optimizer's state."""
        optim = stage.recipe.optim
        models = stage.models
        for parameter in models.trainable.values():
            parameter.grad = torch.zeros_like(parameter)
        # Apple's GPU limits the size of a single buffer, and a CPU would not back this one with memory.
        is_reserved = devices.has_own_memory(models.device) and not optim.name.startswith("paged")
        size = self._count_optimizer_bytes(stage) if is_reserved else 0
        placeholder = torch.empty(size, dtype=torch.uint8, device=models.device)
        for each in self._algorithm.passes(stage.settings):
            with models.use(each.role):
                outputs = models(batch.to(models.device), each.needs, uniform=each.same_weight_per_token)
                outputs.zero_loss.backward()
        del placeholder

    def _count_optimizer_bytes(self, stage: RunContext) -> int:
        train = stage.recipe.train
        num_shards = count_shards(train.shard, stage.ranks.size)
        is_offloaded = train.offload_shards and num_shards > 1
        parts = sizes.measure_roles(stage.models, stage.recipe.optim, num_shards, is_offloaded=is_offloaded)
        return sizes.total(parts)["optimizer"]

    # --- when nothing helps ---

    def require_room(self, recipe: Recipe, renderer: Renderer, hint: str = "") -> None:
        """Raise ConfigError, with a command that fits, if the run cannot fit however wrong its forecast is."""
        _, plan = self.forecast(recipe, renderer)
        if plan is not None and is_impossible(plan, recipe):
            least = format_bytes(plan.min_peak_bytes + CUDA_OVERHEAD_BYTES)
            message = f"this run needs at least {least} on each GPU, which has {format_bytes(plan.size)}"
            raise ConfigError(message, hint or self._suggest_smaller_job(recipe, renderer))

    @contextmanager
    def explain_failure(self, recipe: Recipe, renderer: Renderer) -> Iterator[None]:
        """Turn any lack of memory in the block into a MemoryLimitError with a command that fits."""
        try:
            yield
        except MemoryLimitError as error:
            raise MemoryLimitError(error.message, self._advise(recipe, renderer)) from error
        except RuntimeError as error:
            if not devices.is_out_of_memory(error):
                raise
            raise MemoryLimitError(f"out of memory: {describe_error(error)}", self._advise(recipe, renderer)) from error

    def suggest_sharding(self, jobs: Iterable[tuple[Recipe, Renderer]]) -> str:
        """Return a hint with the command that shards the run, if it then fits on its own or on idle GPUs.

        ``jobs`` are the run at the length limits that it would try, from the longest to the shortest.
        """
        for index, (recipe, renderer) in enumerate(jobs):
            _, plan = self.forecast(recipe, renderer)
            if plan is None or plan.gathered or plan.device == "cpu" or find_obstacle(recipe) is not None:
                break
            num_gpus, launcher = self._find_gpus(plan)
            if num_gpus < 2:
                break

            sharded = recipe.model_copy(update={"train": recipe.train.model_copy(update={"shard": "full"})})
            _, plan = self._compute(sharded, renderer, FastPaths(), num_ranks=num_gpus, stops_early=True)
            if plan is None or plan.min_peak_bytes > plan.free:
                break
            if plan.peak_bytes <= plan.free:
                limit = f", with rows of up to {recipe.data.max_length:,} tokens" if index else ""
                command = self._describe_change(["train.shard=full"], launcher)
                return f"it fits if it is sharded over {num_gpus} GPUs{limit}{command}"
        return ""

    def _find_gpus(self, plan: Plan) -> tuple[int, str]:
        """Return the number of GPUs that the run could use, and the launcher if it needs a new one for them."""
        if self._num_ranks > 1:
            return self._num_ranks, ""
        idle = devices.list_idle_gpus(plan.free)
        launcher = f"torchrun --nproc-per-node {len(idle)}"
        if len(idle) < devices.count_gpus():
            launcher = f"CUDA_VISIBLE_DEVICES={','.join(idle)} {launcher}"
        return len(idle), launcher

    def _advise(self, recipe: Recipe, renderer: Renderer) -> str:
        """More GPUs come first, because they leave the job as it is."""
        return self.suggest_sharding([(recipe, renderer)]) or self._suggest_smaller_job(recipe, renderer)

    def _suggest_smaller_job(self, recipe: Recipe, renderer: Renderer) -> str:
        name = self._algorithm.name
        current = ResolvedRecipe(recipe, name, {}, ()).as_dict()
        smallest = [f"train.micro_batch_tokens={MIN_TOKENS}", "train.num_samples=1"]
        if recipe.common.generation_batch_size is not None:
            smallest.append(f"{name}.generation_batch_size=1")

        def plan_with(settings: Sequence[str]) -> tuple[Recipe, Plan]:
            for checkpointing in ("true", "false"):  # A few families do not support it.
                changed = resolve(
                    current, [*smallest, f"model.gradient_checkpointing={checkpointing}", *settings]
                ).recipe
                limited = build_renderer(changed, renderer.tokenizer, renderer.template)
                if limited.max_length < renderer.max_length and not isinstance(self._sample[0], Prompt):
                    check_trainable(limited, self._sample)
                if plan := self._compute(changed, limited, FastPaths(), stops_early=True)[1]:
                    return changed, plan
            raise ModelError(f"the run cannot be planned with {' '.join(settings)}")

        try:
            settings, is_enough = find_smaller_job(plan_with)
        except (ConfigError, ModelError):
            settings, is_enough = [], False
        if not settings:
            return "use a smaller model or a device with more free memory"
        outlook = "it fits" if is_enough else "it needs the least memory"
        return f"{outlook} with {' '.join(settings)}{self._describe_change(settings)}"

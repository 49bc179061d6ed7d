"""Plans the memory of a run, and applies the plan to its models. `Recovery` corrects a plan that proves too low.

The command, `fairlead.train` and `fairlead.trl` all plan through `MemoryPlanner`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.config.resolve import ResolvedRecipe
from fairlead.data.filtering.filters import check_trainable
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, MemoryLimitError, ModelError, describe_error
from fairlead.models.fast.fast_paths import MERGED_WEIGHTS, FastPaths
from fairlead.run.inputs.rendering import build_renderer
from fairlead.run.loading.sharding import find_obstacle
from fairlead.run.memory.fit import find_smaller_job, is_impossible
from fairlead.run.memory.gpu import CUDA_OVERHEAD_BYTES
from fairlead.run.memory.plan import Plan
from fairlead.run.memory.show import format_bytes
from fairlead.run.memory.texts import select_sample
from fairlead.run.settings.resolve import resolve
from fairlead.training.budget import MIN_TOKENS
from fairlead.training.recovery import ACTIVATION_REMEDIES
from fairlead.types import Algorithm, Prompt, Record
from fairlead.utils import devices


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

"""Reports, before a run does any work, which packages or inputs it lacks and what its judge will cost.

This module imports no torch.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING

from fairlead.algorithms.settings.tuning import get_tuning
from fairlead.config import Recipe
from fairlead.config.resolve import ResolvedRecipe
from fairlead.config.schema import FilterSection
from fairlead.errors import FairleadError
from fairlead.results.tracking.sinks import require_tracker
from fairlead.utils.extras import require_extra
from fairlead.utils.imports import load_callable

if TYPE_CHECKING:
    from fairlead.algorithms.shared.context import RunContext
    from fairlead.types import Source

NUM_FIRST_ROWS = 8


def require_packages(recipe: Recipe) -> None:
    """Raise ConfigError if a setting of the recipe needs a package that is not installed."""
    if recipe.model.quantize is not None or recipe.optim.name.endswith("8bit"):
        require_extra("quant", "model.quantize" if recipe.model.quantize else f"optim.name={recipe.optim.name}")
    if recipe.common.local_engine == "vllm":
        require_extra("vllm", "engine=vllm")
    for name in recipe.tracking.report_to:
        require_tracker(name)


def require_local_models(recipe: Recipe) -> None:
    """Raise ModelError if the model or a reward model is a local path without a model."""
    from fairlead.models.loading.folders import resolve_folder
    from fairlead.rollout.rewards.settings import model_paths

    for path in (recipe.model.path, *model_paths(recipe.common.reward), *model_paths(recipe.train.metric)):
        if path and not (path.endswith(".gguf") and Path(path).is_file()):  # That would be converted.
            resolve_folder(path)


def require_functions(recipe: Recipe) -> None:
    """Raise ConfigError if the function of a reward or of the metric cannot be imported."""
    from fairlead.rollout.rewards.settings import FunctionSource, sources

    for kind, setting in (("reward", recipe.common.reward), ("metric", recipe.train.metric)):
        for source in sources(setting):
            if isinstance(source, FunctionSource):
                load_callable(source.function, kind)


def require_local_inputs(resolved: ResolvedRecipe) -> None:
    require_local_data(resolved)
    require_local_models(resolved.recipe)


def require_local_data(resolved: ResolvedRecipe) -> None:
    """Raise the error that a new run would raise for a wrong local path, or for the columns of its first rows."""
    from fairlead.data.sources import has_revisions
    from fairlead.run.inputs.data import PythonInputs, load_splits

    recipe = resolved.recipe
    data = recipe.data
    find_record = get_tuning(recipe.settings).record
    paths = [*([data.path] if isinstance(data.path, str) else data.path or ()), *filter(None, [data.eval_path])]
    is_local = not any(has_revisions(path) or Path(path).is_fifo() for path in paths)
    if find_record is not None and is_local and data.prepare is None and resolved.is_chosen("data.path"):
        record = find_record(recipe.settings)
        first_rows = {"limit": NUM_FIRST_ROWS, "eval_path": None, "eval_fraction": 0.0, "weights": None}
        try:
            for path in paths:
                section = data.model_copy(update=first_rows | {"path": path, "filter": FilterSection()})
                inputs = PythonInputs(interleaves_labels=False)  # That would read every file.
                load_splits(recipe.model_copy(update={"data": section}), record, inputs)
        except FairleadError:  # Some labels are unambiguous only in the whole file, so that decides.
            load_splits(recipe, record, PythonInputs())


def estimate_judge_cost(stage: RunContext, source: Source) -> list[str]:
    """Return one line for each judge among the rewards, with the requests and tokens that the run will send to it."""
    from fairlead.algorithms.settings.online import SamplingSettings
    from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE
    from fairlead.algorithms.shared.preferred import NUM_SCORED, list_preferred
    from fairlead.rollout.rewards.judge import describe_cost
    from fairlead.rollout.rewards.settings import JudgeSource, sources

    settings = stage.settings
    rewards = sources(stage.objects.get("reward", stage.recipe.common.reward))
    judges = [reward for reward in rewards if isinstance(reward, JudgeSource)]
    if not judges or not isinstance(settings, SamplingSettings):
        return []

    num_evaluations = 1 + math.ceil(source.num_steps / (stage.recipe.train.eval_every or source.num_steps))
    num_prompts = len(settings.eval_prompts) or min(len(stage.eval_records), settings.num_eval_prompts)
    num_responses = stage.position.outline.num_responses + num_evaluations * num_prompts * settings.eval_samples
    if stage.score_hook.adjust is not None:  # The interventions are calibrated on the reward's scores.
        num_responses += BATCH_SIZE + min(NUM_SCORED, len(list_preferred(stage)))

    lengths = [len(ids) for ids in stage.renderer.prompt_ids(stage.records[:64])]
    mean_length = sum(lengths) // len(lengths) + settings.max_new_tokens
    return [describe_cost(judge, num_responses, mean_length) for judge in judges]

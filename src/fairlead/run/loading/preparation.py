"""Prepares a run without its weights: it reads the data, and fits the recipe to the memory. A dry run ends here."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.config import Recipe
from fairlead.config.automatic import fill_pending, is_pending, replace_chosen
from fairlead.data.columns.example import describe_example
from fairlead.data.filtering.filters import check_trainable
from fairlead.data.rendering.render import Renderer
from fairlead.data.sources import Counts, clip
from fairlead.errors import ConfigError
from fairlead.images.processor import choose_image_size
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.results.tracking.phases import PhaseTimer
from fairlead.rollout.rewards.settings import has_learned_reward
from fairlead.run.inputs import images
from fairlead.run.inputs.automatic import count_rows
from fairlead.run.inputs.data import PythonInputs, can_drop_disputed, follow_manifest, has_agent, load_splits
from fairlead.run.inputs.data_length import list_length_limits, read_context_length
from fairlead.run.inputs.rendering import (
    build_renderer,
    choose_template,
    describe_template,
    find_shared_system_prompt,
    restore_rendered_prompts,
    set_system_prompt,
    warn_of_unread_arguments,
)
from fairlead.run.inputs.tokenizer import iter_tokenizer_texts, load_run_tokenizer
from fairlead.run.loading import sharding
from fairlead.run.loading.memory_planner import MemoryPlanner
from fairlead.run.loading.roles import build_models
from fairlead.run.loading.weight_layout import WeightLayout
from fairlead.run.memory.meta import copy_config, model_config
from fairlead.run.memory.plan import Plan
from fairlead.run.memory.show import forecast
from fairlead.run.settings.defaults import BASE_WIDTH, balance_labels, choose_settings
from fairlead.types import Algorithm, Prompt, Ranks, ShowProgress, Text
from fairlead.utils import messages

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True, slots=True)
class PlannedMachine:
    """The hardware that a dry run assumes."""

    gpu_bytes: int | None
    """The memory of each GPU, or None for this machine."""
    num_ranks: int
    untrained_models: Mapping[str, int]
    """The bytes of the models that an earlier stage has yet to train, by the name of their setting."""


@dataclass(frozen=True, slots=True)
class RunSetup:
    """The inputs and options of a run, before anything is loaded."""

    algorithm: Algorithm[Any]
    inputs: PythonInputs
    folder: Path
    manifest: dict[str, Any]
    """It is empty unless the run is resumed."""
    ranks: Ranks
    say: Callable[[str], None]
    """Receives what the user should read before the weights are loaded, such as the memory plan."""
    progress: ShowProgress
    phases: PhaseTimer = field(default_factory=PhaseTimer)
    is_length_automatic: bool = False
    is_sharding_automatic: bool = False
    describe_change: Callable[..., str] = lambda *_: ""
    """See `MemoryPlanner`."""
    planned: PlannedMachine | None = None

    @property
    def num_ranks(self) -> int:
        return self.ranks.size if self.planned is None else self.planned.num_ranks

    @property
    def layout(self) -> WeightLayout:
        return WeightLayout(**self.manifest.get("layout", {}))

    def get_trained_role(self, recipe: Recipe) -> str:
        return "policy" if "policy" in self.algorithm.roles(recipe.settings) else "reward"


@dataclass(frozen=True, slots=True)
class RunData:
    """The records, and what is needed to render them."""

    recipes: Sequence[Recipe]
    """The recipe with each length limit that the records suggest, the longest first."""
    records: Sequence[Any]
    heldout: Sequence[Any]
    counts: Mapping[str, Counts]
    image_digests: Sequence[str]
    tokenizer: PreTrainedTokenizerBase
    template: str


@dataclass(frozen=True, slots=True)
class MemoryFit:
    """The recipe that fits in memory, with its automatic settings filled in."""

    recipe: Recipe
    renderer: Renderer
    planner: MemoryPlanner
    plan: Plan | None


def read_data(recipe: Recipe, setup: RunSetup, *, has_tools: bool) -> RunData:
    inputs = setup.inputs
    manifest = setup.manifest
    record = setup.algorithm.record(recipe.settings)
    if recipe.data.packing == "wrapped" and record is not Text:
        raise ConfigError(
            "data.packing=wrapped splits records at any token, so it is only for plain text, not for "
            f"{setup.algorithm.name}",
            hint="set data.packing=best-fit",
        )
    if recipe.data.drop_disputed and not can_drop_disputed(recipe, record):
        raise ConfigError(
            f"data.drop_disputed is only for SFT on pairs or thumbs, not for {setup.algorithm.name} on these rows",
            hint="remove it, or train SFT with data.read_as=preference for pairs, or data.read_as=labelled for thumbs",
        )

    with setup.progress("preparing data"):
        recipe, records, heldout, counts = load_splits(
            recipe, record, follow_manifest(inputs, manifest), setup.progress
        )
        role = setup.get_trained_role(recipe)
        tokenizer, trained_template = load_run_tokenizer(recipe, inputs, iter_tokenizer_texts(records), role)
        if not (inputs.splits or inputs.is_trl_script or manifest.get("template") == "plain"):
            records, heldout = (restore_rendered_prompts(recipe, tokenizer, each) for each in (records, heldout))
            if (feedback := counts["train"].feedback) is not None:
                restored = restore_rendered_prompts(recipe, tokenizer, feedback.heldout)
                counts["train"].feedback = replace(feedback, heldout=restored)
    chooses_length = setup.is_length_automatic and "data.max_length" not in recipe.auto

    first_image = next((count.first_image for count in counts.values() if count.first_image), "")
    digests = images.list_images(chain(records, heldout)) if first_image or inputs.splits else []
    if digests:
        images.refuse_unsupported(recipe, has_tools=has_tools)
        setup.say(images.fix_resolution(recipe, tokenizer, manifest, digests, first_image))
        config = _read_config(recipe, inputs)
        is_default_size = recipe.data.image_size is None and not manifest
        must_fit = is_default_size and config.model_type in images.PIXEL_MODEL_TYPES
        counts["train"].warnings += images.check_coordinates(records, choose_image_size(tokenizer), must_fit=must_fit)
        if chooses_length:
            recipe = images.make_room(recipe, tokenizer, config, chain(records, heldout))

    # A TRL script saves its tokenizer as it is.
    may_adopt = recipe.data.system_prompt is None and not inputs.is_trl_script
    if may_adopt and (system_prompt := find_shared_system_prompt(records)):
        set_system_prompt(tokenizer, system_prompt)

    # A resumed run keeps its template and its length limit.
    template = manifest.get("template")
    if not template:
        template = choose_template(recipe, tokenizer, trained_template, () if manifest else records)
    for line in describe_template(recipe, tokenizer, trained_template, template):
        setup.say(line)
    recipes = [recipe]
    if chooses_length and not manifest:
        context = read_context_length(recipe, inputs.model)
        recipes = list_length_limits(recipe, tokenizer, template, records, context, has_agent=has_agent(recipe, inputs))

    _check_rendering(recipe, setup, build_renderer(recipes[0], tokenizer, template), records)
    return RunData(recipes, records, heldout, counts, digests, tokenizer, template)


def _check_rendering(recipe: Recipe, setup: RunSetup, renderer: Renderer, records: Sequence[Any]) -> None:
    """Report what the template adds or ignores, and refuse records that cannot be trained on."""
    if renderer.system_prompt and recipe.data.system_prompt is None:
        text = clip(renderer.system_prompt)
        setup.say(f"system prompt: {text} (saved with the model; data.system_prompt replaces it)")
    for line in warn_of_unread_arguments(renderer, records):
        setup.say(messages.WarningText(line))
    if setup.inputs.splits or has_agent(recipe, setup.inputs):
        return
    example = None if setup.manifest else describe_example(renderer, records)
    if example:
        setup.say(messages.RoutineText(f"the model sees a row as {example}"))
    if setup.algorithm.record(recipe.settings) is not Prompt:
        check_trainable(renderer, records)


def fit_to_memory(data: RunData, setup: RunSetup, paths: FastPaths) -> MemoryFit:
    """Complete and plan the first of the data's recipes that fits, or else the last one."""
    forecast_run = partial(
        forecast,
        algorithm=setup.algorithm,
        build_models=partial(build_models, objects=setup.inputs.objects),
        given=setup.inputs.model,
        tokenizer=data.tokenizer,
        num_ranks=setup.num_ranks,
    )
    planned = setup.planned
    if planned is not None:
        forecast_run = partial(forecast_run, gpu=planned.gpu_bytes, untrained_models=planned.untrained_models)
    planner = MemoryPlanner(forecast_run, setup.algorithm, data.records, paths, setup.describe_change, setup.num_ranks)

    def complete(recipe: Recipe) -> tuple[Recipe, Renderer]:
        renderer = build_renderer(recipe, data.tokenizer, data.template)
        return _choose_pending_settings(recipe, setup, renderer, data.records, len(data.heldout)), renderer

    longest, *shorter_recipes = data.recipes
    with setup.progress("planning memory"):
        recipe, renderer = complete(longest)
        if _must_shard(recipe, renderer, planner, setup):  # Unlike a shorter limit, this does not change the result.
            setup.say(f"the run does not fit on one device, so it is sharded over {setup.num_ranks} (train.shard=full)")
            longest, *shorter_recipes = (replace_chosen(each, {"train.shard": "full"}) for each in data.recipes)
            recipe, renderer = complete(longest)

        # A shorter limit loses text, so it is taken only if the length is what keeps the run from fitting.
        for shorter in shorter_recipes:
            _, plan = planner.forecast(recipe, renderer)
            would_shortening_help = plan is not None and plan.min_peak_bytes <= plan.free < plan.peak_bytes
            if not any(setup.ranks.gather(would_shortening_help)):
                break
            recipe, renderer = complete(shorter)
        lines, plan = planner.forecast(recipe, renderer)
    for line in lines:
        setup.say(line)

    needed = longest.data.max_length
    if recipe.data.max_length < needed:
        warning = f"warning: the records need data.max_length={needed}, but memory allows only {recipe.data.max_length}"
        setup.say(messages.WarningText(warning))
        if not isinstance(data.records[0], Prompt):
            check_trainable(renderer, data.records)
    if not setup.manifest and setup.planned is None:  # A dry run shows the settings that would fit instead.
        # Sharding is worth a hint at any limit that is longer than what fits now, or at all if nothing fits.
        fitting_length = recipe.data.max_length if planner.fits(recipe, renderer) else 0
        longer = (complete(each) for each in data.recipes if each.data.max_length > fitting_length)
        hint = planner.suggest_sharding(longer)
        planner.require_room(recipe, renderer, hint)
        if hint:
            setup.say(messages.WarningText(f"hint: {hint}"))
    return MemoryFit(_choose_generation_batch(recipe, setup, plan), renderer, planner, plan)


def _choose_pending_settings(
    recipe: Recipe, setup: RunSetup, renderer: Renderer, records: Sequence[Any], num_heldout: int
) -> Recipe:
    if not any(is_pending(recipe, key) for key in recipe.auto):
        return recipe
    recipe = balance_labels(recipe, records)
    return choose_settings(
        recipe,
        setup.algorithm.name,
        width=_read_width(recipe, setup.inputs),
        num_rows=count_rows(recipe, renderer, records),
        num_heldout=num_heldout,
        is_reward_learned=has_learned_reward(recipe, setup.inputs.objects),
    )


def _must_shard(recipe: Recipe, renderer: Renderer, planner: MemoryPlanner, setup: RunSetup) -> bool:
    is_open = setup.is_sharding_automatic and recipe.train.shard == "none" and not setup.manifest
    if not is_open or setup.num_ranks == 1 or sharding.find_obstacle(recipe) is not None:
        return False
    _, plan = planner.forecast(recipe, renderer)
    return any(setup.ranks.gather(plan is not None and plan.peak_bytes > plan.free))


def _choose_generation_batch(recipe: Recipe, setup: RunSetup, plan: Plan | None) -> Recipe:
    """Fill in `generation_batch_size=auto` with the largest value that fits on every rank."""
    key = f"{setup.algorithm.name}.generation_batch_size"
    if not is_pending(recipe, key):
        return recipe
    rows = recipe.settings.generation_batch_size
    if plan is not None and plan.generation_batch_size:
        rows = plan.generation_batch_size
    return fill_pending(recipe, {key: min(setup.ranks.gather(rows))})


def _read_width(recipe: Recipe, inputs: PythonInputs) -> int:
    if inputs.model is None and recipe.model.scratch is not None:
        return recipe.model.scratch.hidden_size
    return getattr(_read_config(recipe, inputs).get_text_config(), "hidden_size", BASE_WIDTH)


def _read_config(recipe: Recipe, inputs: PythonInputs) -> Any:
    return model_config(recipe.model.path or "") if inputs.model is None else copy_config(inputs.model)

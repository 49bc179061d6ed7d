"""Loads a run in three steps: it reads the data, fits the recipe to the memory, and loads the models."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.episodes import create_toolbox
from fairlead.config import AdapterSection, Recipe
from fairlead.config.automatic import fill_pending, is_pending, replace_chosen
from fairlead.data.columns.example import describe_example
from fairlead.data.columns.wording import describe_columns
from fairlead.data.filters import check_trainable
from fairlead.data.records import summarise_counts
from fairlead.data.rendering.render import Renderer
from fairlead.data.sources import Counts, clip
from fairlead.data.sources.rows import Disputed
from fairlead.errors import ConfigError
from fairlead.images.processor import choose_image_size
from fairlead.models.architecture import count_fused_expert_parameters, get_max_positions
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.loading.load import Base
from fairlead.models.lora.targets import exclude_expert_names, omit_unsaved_mlp_layers
from fairlead.models.precision import describe_precision_risks
from fairlead.models.roles import Models
from fairlead.results.diagnostics.learning import DISPUTED_FILE
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.phases import PhaseTimer
from fairlead.results.tracking.progress import redirect_transformers_bars
from fairlead.rollout.rewards.settings import has_learned_reward
from fairlead.run.inputs import images
from fairlead.run.inputs.automatic import count_rows, describe_choices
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
from fairlead.run.loading.compilation import choose_compilation
from fairlead.run.loading.handover import borrow_model, freeze_as_given
from fairlead.run.loading.memory_planner import MemoryPlanner
from fairlead.run.loading.own_base import keep_base
from fairlead.run.loading.restart import adopt_remedies
from fairlead.run.loading.roles import build_models
from fairlead.run.loading.starting_model import choose_device, handle_untrained_end, load_start
from fairlead.run.loading.weight_layout import WeightLayout, list_saved_layers
from fairlead.run.memory.meta import copy_config, model_config
from fairlead.run.memory.plan import Plan
from fairlead.run.memory.show import forecast
from fairlead.run.settings.defaults import BASE_WIDTH, balance_labels, choose_settings
from fairlead.training.budget import TokenBudget
from fairlead.training.fast_passes import install_pass_paths
from fairlead.training.launch import count_shards
from fairlead.types import Algorithm, Prompt, Ranks, ShowProgress, Text, no_progress
from fairlead.utils import messages

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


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

    @property
    def layout(self) -> WeightLayout:
        return WeightLayout(**self.manifest.get("layout", {}))

    def get_trained_role(self, recipe: Recipe) -> str:
        return "policy" if "policy" in self.algorithm.roles(recipe.settings) else "reward"


@dataclass(frozen=True, slots=True)
class _Data:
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
class _MemoryFit:
    """The recipe that fits in memory, with its automatic settings filled in."""

    recipe: Recipe
    renderer: Renderer
    planner: MemoryPlanner
    plan: Plan | None


@dataclass(frozen=True, slots=True)
class LoadedRun:
    stage: RunContext
    notes: tuple[str, ...]
    """Messages for the user about the data, the models and the automatic settings."""
    memory: MemoryPlanner | None
    """It is None if memory could not be estimated."""
    heldout_hashes: Sequence[str]
    """The prompts that were split off the training data."""


def assemble(
    recipe: Recipe,
    algorithm: Algorithm[Any],
    given: PythonInputs,
    folder: Path,
    say: Callable[[str], None] = lambda _: None,
    ranks: Ranks | None = None,
    progress: ShowProgress = no_progress,
) -> tuple[RunContext, tuple[str, ...]]:
    """Return the context and the notes of `load_run`, for a run that keeps the length limits of its recipe."""
    setup = RunSetup(algorithm, given, folder, RunDirectory(folder).read_manifest(), ranks or Ranks(), say, progress)
    loaded = load_run(recipe, setup)
    return loaded.stage, loaded.notes


def load_run(recipe: Recipe, setup: RunSetup) -> LoadedRun:
    """Load the records and the models. The weights come last, so that any other mistake is reported without them."""
    sharding.check_sharding(recipe, setup.ranks, is_resumed=bool(setup.manifest))
    inputs = setup.inputs
    toolbox = create_toolbox(recipe, inputs.objects)
    with setup.ranks.allow_delays():
        data = _read_data(recipe, setup, has_tools=toolbox is not None)

    device = choose_device(recipe.model, setup.manifest)
    paths = FastPaths(setup.manifest.get("fast_paths"))
    paths.notify = lambda notice: setup.say(messages.WarningText(notice))
    fit = _plan_memory(data, setup, paths)

    with fit.planner.explain_failure(fit.recipe, fit.renderer):
        with setup.ranks.allow_delays():  # One rank may download or convert the weights while the others wait.
            models, renderer, model_notes = _load_models(fit.recipe, setup, paths, device, fit.renderer, data.template)
        sharding.distribute(fit.recipe, models, setup.ranks, joins_layers=not setup.layout.separates_shared_layers)
        _speed_up_passes(fit.recipe, setup, models, renderer, data.records)
        if data.image_digests:
            with models.gathered_weights():
                images.enable_images(models, renderer, data.image_digests[0])

    is_causal_reward_model = setup.get_trained_role(recipe) == "reward" and not models.is_encoder
    stage = RunContext(
        recipe=fit.recipe,
        models=models,
        renderer=renderer,
        records=data.records,
        eval_records=data.heldout,
        folder=setup.folder,
        budget=TokenBudget(fit.plan.micro_batch_tokens if fit.plan else fit.recipe.train.tokens_or_default),
        objects=inputs.objects,
        ranks=setup.ranks,
        toolbox=toolbox,
        is_trl_script=inputs.is_trl_script,
        is_provisional=inputs.is_provisional,
        given_splits=inputs.splits,
        disputed=data.counts["train"].disputed or Disputed(),
        feedback=data.counts["train"].feedback,
        closes_responses=is_causal_reward_model and not inputs.splits,
        counts={split: _serialize_counts(counts) for split, counts in data.counts.items()},
        phases=setup.phases,
        progress=setup.progress,
    )
    fit.planner.apply(stage)
    _restore_batch_sizes(stage, setup.manifest)
    adopt_remedies(stage)
    memory = fit.planner if all(setup.ranks.gather(fit.plan is not None)) else None
    sampling_notes = sharding.choose_sampling(fit.recipe, models, setup.ranks, fit.plan, setup.manifest)

    notes = (*_describe_data(data, fit.recipe, setup), *model_notes, *models.notes, *sampling_notes)
    return LoadedRun(stage, (*notes, *describe_choices(fit.recipe)), memory, data.counts["train"].heldout_hashes)


def _read_data(recipe: Recipe, setup: RunSetup, *, has_tools: bool) -> _Data:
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
    return _Data(recipes, records, heldout, counts, digests, tokenizer, template)


def _describe_data(data: _Data, recipe: Recipe, setup: RunSetup) -> list[str]:
    warnings: list[str] = list(map(messages.WarningText, data.counts["train"].warnings))
    if setup.inputs.splits:
        return warnings
    if setup.inputs.data is None and recipe.data.path is None:
        return ["no data is given, so the environment creates the problems", *warnings]

    record = setup.algorithm.record(recipe.settings)
    prefixes = {"eval": "held out: "}
    lines = [prefixes.get(split, "") + summarise_counts(each, record) for split, each in data.counts.items()]
    if columns := data.counts["train"].columns:
        lines.append(describe_columns(columns))
    notes: list[str] = list(map(messages.RoutineText, lines))
    if (limit := recipe.data.limit) is not None and data.counts["train"].read >= limit:  # A recipe may have set it.
        notes.append(f"reading ends after {limit:,} usable records; to read all of the data, set data.limit=null")
    if (disputed := data.counts["train"].disputed) and (num_disputed := len(disputed.training)):
        file = setup.folder / DISPUTED_FILE
        notes.append(f"SFT leaves out {num_disputed:,} of the good responses, which look like bad ones: {file}")
    return [*notes, *warnings]


def _check_rendering(recipe: Recipe, setup: RunSetup, renderer: Renderer, records: Sequence[Any]) -> None:
    """Report what the template adds or ignores, and refuse records that cannot be trained on."""
    if renderer.system_prompt and recipe.data.system_prompt is None:
        text = clip(renderer.system_prompt)
        setup.say(f"system prompt: {text} (saved with the model; data.system_prompt replaces it)")
    for line in warn_of_unread_arguments(renderer, records):
        setup.say(messages.WarningText(line))
    if setup.inputs.splits or has_agent(recipe, setup.inputs):
        return
    if not setup.manifest and (example := describe_example(renderer, records)):
        setup.say(messages.RoutineText(f"the model sees a row as {example}"))
    if setup.algorithm.record(recipe.settings) is not Prompt:
        check_trainable(renderer, records)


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


def _plan_memory(data: _Data, setup: RunSetup, paths: FastPaths) -> _MemoryFit:
    """Complete and plan the first of the data's recipes that fits, or else the last one."""
    forecast_run = partial(
        forecast,
        algorithm=setup.algorithm,
        build_models=partial(build_models, objects=setup.inputs.objects),
        given=setup.inputs.model,
        tokenizer=data.tokenizer,
        num_ranks=setup.ranks.size,
    )
    planner = MemoryPlanner(forecast_run, setup.algorithm, data.records, paths, setup.describe_change, setup.ranks.size)

    def complete(recipe: Recipe) -> tuple[Recipe, Renderer]:
        renderer = build_renderer(recipe, data.tokenizer, data.template)
        return _choose_pending_settings(recipe, setup, renderer, data.records, len(data.heldout)), renderer

    longest, *shorter_recipes = data.recipes
    with setup.progress("planning memory"):
        recipe, renderer = complete(longest)
        if _must_shard(recipe, renderer, planner, setup):  # Unlike a shorter limit, this does not change the result.
            setup.say(
                f"the run does not fit on one device, so it is sharded over {setup.ranks.size} (train.shard=full)"
            )
            longest, *shorter_recipes = (replace_chosen(each, {"train.shard": "full"}) for each in data.recipes)
            recipe, renderer = complete(longest)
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
    if not setup.manifest:
        # Sharding is worth a hint at any limit that is longer than what fits now, or at all if nothing fits.
        fitting_length = recipe.data.max_length if planner.fits(recipe, renderer) else 0
        longer = (complete(each) for each in data.recipes if each.data.max_length > fitting_length)
        hint = planner.suggest_sharding(longer)
        planner.require_room(recipe, renderer, hint)
        if hint:
            setup.say(messages.WarningText(f"hint: {hint}"))
    return _MemoryFit(_choose_generation_batch(recipe, setup, plan), renderer, planner, plan)


def _must_shard(recipe: Recipe, renderer: Renderer, planner: MemoryPlanner, setup: RunSetup) -> bool:
    is_open = setup.is_sharding_automatic and recipe.train.shard == "none" and not setup.manifest
    if not is_open or setup.ranks.size == 1 or sharding.find_obstacle(recipe) is not None:
        return False
    _, plan = planner.forecast(recipe, renderer)
    return any(setup.ranks.gather(plan is not None and plan.peak_bytes > plan.free))


def _fit_to_saved_weights(adapter: AdapterSection, base: Base, setup: RunSetup) -> AdapterSection:
    """Return the settings that select the layers which an earlier version has selected for this run or its start."""
    if not count_fused_expert_parameters(base.model):
        return adapter
    if setup.layout.adapts_no_experts:
        adapter = exclude_expert_names(base.model, adapter)

    saved: Collection[str] = ()
    if base.start is not None:
        saved = (*base.start.settings.target_modules, *base.start.settings.target_parameters)
    elif setup.layout.may_omit_mlp_layers:
        saved = list_saved_layers(setup.folder)
    return omit_unsaved_mlp_layers(base.model, adapter, saved) if saved else adapter


def _load_models(
    recipe: Recipe, setup: RunSetup, paths: FastPaths, device: torch.device, renderer: Renderer, template: str
) -> tuple[Models, Renderer, tuple[str, ...]]:
    """Return the models, the renderer, whose end token may have been replaced, and notes on the base model."""
    in_shards = count_shards(recipe.train.shard, setup.ranks.size) > 1
    layout = setup.layout
    role = setup.get_trained_role(recipe)

    with setup.progress("loading the model"), redirect_transformers_bars(setup.progress):
        model = setup.inputs.model
        follows_given = model is not None and not layout.trains_whole_given_model
        # Under an adapter, the user's model stays whole in host memory, and its twin is sharded.
        is_borrowed = model is not None and (not in_shards or recipe.model.adapter is not None)
        if is_borrowed:
            trains_base = follows_given and recipe.model.adapter is None
            model = borrow_model(setup.inputs, torch.device("cpu") if in_shards else device, trains_base=trains_base)
        text_only = layout.loads_text_model_only
        base = load_start(recipe, model, renderer, role, paths, device, in_shards=in_shards, text_only=text_only)
    if setup.inputs.start_adapter is not None:
        base = replace(base, start=setup.inputs.start_adapter)

    # An untrained end token, or the layout, changes the adapter's settings. The stored recipe stays as it is.
    trained_recipe = recipe
    end_notes = ()
    if (
        role == "policy"
        and setup.algorithm.record(recipe.settings) is not Text
        and not layout.keeps_untrained_end_token
    ):
        trained_recipe, end_notes = handle_untrained_end(recipe, base, renderer)
        if end_notes:
            renderer = build_renderer(recipe, renderer.tokenizer, template)
    if (adapter := trained_recipe.model.adapter) is not None:
        fitted = _fit_to_saved_weights(adapter, base, setup)
        if fitted != adapter:
            end_notes = (*end_notes, "the adapter keeps the layers of its saved weights, which leave out MLP layers")
        section = trained_recipe.model.model_copy(update={"adapter": fitted})
        trained_recipe = trained_recipe.model_copy(update={"model": section})

    limit = get_max_positions(base.model.config)
    if limit is not None and renderer.max_length > limit:
        raise ConfigError(
            f"data.max_length={recipe.data.max_length}, but the model supports at most {limit} tokens",
            hint=f"set data.max_length={limit} or less",
        )

    with setup.progress("preparing the model"), redirect_transformers_bars(setup.progress):
        origin = base.origin
        if recipe.model.adapter is not None and (origin is None or recipe.model.add_tokens) and setup.folder.is_dir():
            base = keep_base(base, setup.folder, is_main_process=setup.ranks.is_main_process)
        models = build_models(trained_recipe, setup.algorithm, base, device, setup.inputs.objects)
        if base.origin != origin:
            for config in models.network.peft_config.values():
                config.base_model_name_or_path = base.origin
        if follows_given and is_borrowed and (frozen := freeze_as_given(models, setup.inputs)):
            others = f" and {len(frozen) - 1} other weights" if len(frozen) > 1 else ""
            end_notes = (*end_notes, f"frozen, as in the given model: {frozen[-1]}{others}")

    dtype = base.model.dtype if base.place is None else base.place.dtype
    return models, renderer, (*base.notes, *end_notes, *describe_precision_risks(recipe.model, dtype))


def _speed_up_passes(
    recipe: Recipe, setup: RunSetup, models: Models, renderer: Renderer, records: Sequence[Any]
) -> None:
    ranks = setup.ranks
    sampling = setup.algorithm.inputs(recipe.settings).sampling
    compiles = all(ranks.gather(choose_compilation(recipe, models, renderer, records, sampling, ranks.size)))
    models.backend = replace(models.backend, compiles=compiles)
    with setup.progress("compiling the layers" if compiles else "preparing the model"), ranks.allow_delays():
        install_pass_paths(models, owns_weights=setup.inputs.model is None)


def _choose_generation_batch(recipe: Recipe, setup: RunSetup, plan: Plan | None) -> Recipe:
    """Fill in `generation_batch_size=auto` with the largest value that fits on every rank."""
    key = f"{setup.algorithm.name}.generation_batch_size"
    if not is_pending(recipe, key):
        return recipe
    rows = recipe.settings.generation_batch_size
    if plan is not None and plan.generation_batch_size:
        rows = plan.generation_batch_size
    return fill_pending(recipe, {key: min(setup.ranks.gather(rows))})


def _restore_batch_sizes(stage: RunContext, manifest: Mapping[str, Any]) -> None:
    """A resumed run keeps the batch sizes that it began with, because rounding depends on them."""
    stage.budget.tokens = manifest.get("micro_batch_tokens") or stage.budget.tokens
    stage.recovery.load_state_dict(manifest.get("recovery", {}))
    stage.models.batch_limits.sizes |= manifest.get("batch_limits", {})


def _read_width(recipe: Recipe, inputs: PythonInputs) -> int:
    if inputs.model is None and recipe.model.scratch is not None:
        return recipe.model.scratch.hidden_size
    return getattr(_read_config(recipe, inputs).get_text_config(), "hidden_size", BASE_WIDTH)


def _read_config(recipe: Recipe, inputs: PythonInputs) -> Any:
    return model_config(recipe.model.path or "") if inputs.model is None else copy_config(inputs.model)


def _serialize_counts(counts: Counts) -> dict[str, Any]:
    return {"read": counts.read, "kept": counts.kept, "cut": 0, "dropped": dict(counts.dropped)}

"""Loads a run in three steps: it reads the data, fits the recipe to the memory, and loads the models."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.episodes import create_toolbox
from fairlead.config import AdapterSection, Recipe
from fairlead.data.columns.wording import describe_columns
from fairlead.data.reading.records import summarise_counts
from fairlead.data.rendering.render import Renderer
from fairlead.data.sources import Counts
from fairlead.data.sources.rows import Disputed
from fairlead.errors import ConfigError
from fairlead.models.architecture import count_fused_expert_parameters, get_max_positions
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.loading.load import Base
from fairlead.models.lora.targets import exclude_expert_names, omit_unsaved_mlp_layers
from fairlead.models.precision import describe_precision_risks
from fairlead.models.roles import Models
from fairlead.results.diagnostics.learning import DISPUTED_FILE
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.progress import redirect_transformers_bars
from fairlead.run.inputs import images
from fairlead.run.inputs.automatic import describe_choices
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.inputs.rendering import (
    build_renderer,
)
from fairlead.run.loading import sharding
from fairlead.run.loading.compilation import choose_compilation
from fairlead.run.loading.handover import borrow_model, freeze_as_given
from fairlead.run.loading.memory_planner import MemoryPlanner
from fairlead.run.loading.own_base import keep_base
from fairlead.run.loading.preparation import RunData, RunSetup, fit_to_memory, read_data
from fairlead.run.loading.restart import adopt_remedies
from fairlead.run.loading.roles import build_models
from fairlead.run.loading.starting_model import choose_device, handle_untrained_end, load_start
from fairlead.run.loading.weight_layout import list_saved_layers
from fairlead.training.budget import TokenBudget
from fairlead.training.fast_passes import install_pass_paths
from fairlead.training.launch import count_shards
from fairlead.types import Algorithm, Ranks, ShowProgress, Text, no_progress
from fairlead.utils import messages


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
        data = read_data(recipe, setup, has_tools=toolbox is not None)

    device = choose_device(recipe.model, setup.manifest)
    paths = FastPaths(setup.manifest.get("fast_paths"))
    paths.notify = lambda notice: setup.say(messages.WarningText(notice))
    fit = fit_to_memory(data, setup, paths)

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


def _describe_data(data: RunData, recipe: Recipe, setup: RunSetup) -> list[str]:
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


def _restore_batch_sizes(stage: RunContext, manifest: Mapping[str, Any]) -> None:
    """A resumed run keeps the batch sizes that it began with, because rounding depends on them."""
    stage.budget.tokens = manifest.get("micro_batch_tokens") or stage.budget.tokens
    stage.recovery.load_state_dict(manifest.get("recovery", {}))
    stage.models.batch_limits.sizes |= manifest.get("batch_limits", {})


def _serialize_counts(counts: Counts) -> dict[str, Any]:
    return {"read": counts.read, "kept": counts.kept, "cut": 0, "dropped": dict(counts.dropped)}

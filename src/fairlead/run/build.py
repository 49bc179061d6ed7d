"""Builds one stage from its recipe: the records, the renderer, the base model and its roles."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.episodes import create_toolbox
from fairlead.algorithms.shared.online.safeguards import Safeguards, has_safeguards
from fairlead.config import Recipe
from fairlead.config.automatic import fill_pending, is_pending
from fairlead.data.filters import check_trainable
from fairlead.data.records import summarise_counts
from fairlead.data.rendering.render import Renderer
from fairlead.data.sources import Counts, clip
from fairlead.errors import ConfigError
from fairlead.images.processor import choose_image_size
from fairlead.models.architecture import get_max_positions
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.lora.targets import exclude_expert_names
from fairlead.models.precision import describe_precision_risks
from fairlead.models.roles import Models
from fairlead.results.tracking.progress import redirect_transformers_bars
from fairlead.rollout.rewards.settings import has_learned_reward
from fairlead.run import images
from fairlead.run.automatic import count_rows, describe_choices
from fairlead.run.data import PythonInputs, began_before, follow_manifest, load_splits
from fairlead.run.data_length import list_length_limits, read_context_length
from fairlead.run.defaults import BASE_WIDTH, balance_labels, choose_settings
from fairlead.run.handover import borrow_model, freeze_as_given
from fairlead.run.manifest import read_manifest
from fairlead.run.memory.meta import copy_config, model_config
from fairlead.run.memory.plan import Plan
from fairlead.run.memory.show import forecast
from fairlead.run.memory_planner import MemoryPlanner
from fairlead.run.own_base import keep_base
from fairlead.run.rendering import (
    build_renderer,
    choose_template,
    describe_template,
    refuse_rendered_prompts,
    warn_of_unread_arguments,
)
from fairlead.run.roles import build_models
from fairlead.run.starting_model import check_attention, choose_device, handle_untrained_end, load_start
from fairlead.run.tokenizer import iter_tokenizer_texts, load_run_tokenizer
from fairlead.training.budget import TokenBudget
from fairlead.types import Algorithm, Prompt, Ranks, Record, ShowProgress, Text, no_progress
from fairlead.utils import messages


@dataclass(frozen=True, slots=True)
class _Setup:
    """What every step of `assemble` needs. ``manifest`` is empty unless the run is resumed."""

    algorithm: Algorithm[Any]
    inputs: PythonInputs
    manifest: dict[str, Any]
    role: str
    ranks: Ranks
    say: Callable[[str], None]
    progress: ShowProgress
    folder: Path

    @property
    def predates_checks(self) -> bool:
        return began_before(self.manifest, 2)


def assemble(
    recipe: Recipe,
    algorithm: Algorithm[Any],
    given: PythonInputs,
    folder: Path,
    say: Callable[[str], None] = lambda _: None,
    ranks: Ranks | None = None,
    progress: ShowProgress = no_progress,
    *,
    is_length_automatic: bool = False,
    describe_change: Callable[[Sequence[str]], str] = lambda _: "",
) -> tuple[RunContext, tuple[str, ...]]:
    """Load the records and the models of a stage. Return its context and the notes that the user should read.

    The records are loaded first, so that a mistake in them is reported without waiting for the weights. ``say``
    receives the template and the memory plan before the weights are loaded. For ``describe_change``, see
    `MemoryPlanner`.
    """
    record = algorithm.record(recipe.settings)
    role = "policy" if "policy" in algorithm.roles(recipe.settings) else "reward"
    if recipe.data.packing == "wrapped" and record is not Text:
        raise ConfigError(
            f"data.packing=wrapped splits records at any token, so it is only for plain text, not for {algorithm.name}",
            hint="set data.packing=best-fit",
        )
    toolbox = create_toolbox(recipe, given.objects)
    manifest = read_manifest(folder)
    ranks = ranks or Ranks()
    setup = _Setup(algorithm, given, manifest, role, ranks, say, progress, folder)
    with progress("preparing data"):
        recipe, records, heldout, counts = load_splits(recipe, record, follow_manifest(given, manifest), progress)
        tokenizer, trained = load_run_tokenizer(recipe, given, iter_tokenizer_texts(records), role)
    first_image = next((count.first_image for count in counts.values() if count.first_image), "")
    digests = images.list_images(chain(records, heldout)) if first_image or given.splits else []
    chooses_length = is_length_automatic and "data.max_length" not in recipe.auto
    if digests:
        images.refuse_unsupported(recipe, has_tools=toolbox is not None)
        say(images.fix_resolution(recipe, tokenizer, manifest, digests, first_image))
        counts["train"].warnings += images.warn_of_coordinates(records, choose_image_size(tokenizer))
        if chooses_length:
            recipe = images.make_room(recipe, tokenizer, _read_config(recipe, given), chain(records, heldout))
    template = manifest.get("template") or choose_template(recipe, tokenizer, trained, () if manifest else records)
    for line in describe_template(recipe, tokenizer, trained, template):
        say(line)
    device = choose_device(recipe.model, manifest)
    paths = FastPaths(manifest.get("fast_paths"))
    paths.notify = lambda notice: say(messages.WarningText(notice))
    planner = MemoryPlanner(_bind_forecast(setup, tokenizer), algorithm, records, paths, describe_change)
    limits = [recipe]
    if chooses_length and not manifest:
        limits = list_length_limits(recipe, tokenizer, template, records, read_context_length(recipe, given.model))
    _check_rendering(recipe, setup, build_renderer(limits[0], tokenizer, template), records)
    recipe, renderer, plan = _plan_memory(limits, setup, planner, tokenizer, template, records, len(heldout))
    with planner.explain_failure(recipe, renderer):
        models, renderer, model_notes = _load_models(recipe, setup, paths, device, renderer, template)
        if digests:
            images.enable_images(models, renderer, digests[0])
    budget = TokenBudget(plan.micro_batch_tokens if plan else recipe.train.tokens_or_default)
    rows = {split: _serialize_counts(count) for split, count in counts.items()}
    stage = RunContext(
        recipe, models, renderer, records, heldout, folder, budget, given.objects, rows, ranks=ranks, progress=progress
    )
    stage.toolbox = toolbox
    stage.given_splits = given.splits
    if has_safeguards(recipe, given.objects):
        stage.open_safeguards = Safeguards
    _apply_plan(stage, setup, planner, plan)
    _distribute(recipe, models, ranks)
    stage.closes_responses = role == "reward" and not (models.is_encoder or setup.predates_checks or given.splits)
    data_notes = (summarise_counts(count, record) for count in counts.values())
    if given.splits:
        data_notes = ()
    elif given.data is None and recipe.data.path is None:
        data_notes = ("no data is given, so the environment creates the problems",)
    warnings = map(messages.WarningText, counts["train"].warnings)
    return stage, (*data_notes, *warnings, *model_notes, *models.notes, *describe_choices(recipe))


def _check_rendering(recipe: Recipe, setup: _Setup, renderer: Renderer, records: Sequence[Any]) -> None:
    """Report what the template adds or ignores, and refuse records that cannot be trained on."""
    if renderer.system_prompt and recipe.data.system_prompt is None:
        text = clip(renderer.system_prompt)
        setup.say(f"system prompt: {text} (saved with the model; data.system_prompt replaces it)")
    for line in warn_of_unread_arguments(renderer, records):
        setup.say(messages.WarningText(line))
    if setup.inputs.splits:
        return
    if not setup.manifest:
        refuse_rendered_prompts(renderer, records)
    if setup.algorithm.record(recipe.settings) is not Prompt:
        check_trainable(renderer, records)


def _choose_pending_settings(
    recipe: Recipe, setup: _Setup, renderer: Renderer, records: Sequence[Any], num_heldout: int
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


def _bind_forecast(setup: _Setup, tokenizer: Any) -> Callable[..., tuple[list[str], Plan | None]]:
    return partial(
        forecast,
        algorithm=setup.algorithm,
        build_models=partial(build_models, objects=setup.inputs.objects),
        given=setup.inputs.model,
        tokenizer=tokenizer,
        num_ranks=setup.ranks.size,
    )


def _plan_memory(
    limits: Sequence[Recipe],
    setup: _Setup,
    planner: MemoryPlanner,
    tokenizer: Any,
    template: str,
    records: Sequence[Record],
    num_heldout: int,
) -> tuple[Recipe, Renderer, Plan | None]:
    """Complete and plan the first of the recipes ``limits`` that fits, or else the last one."""

    def complete(recipe: Recipe) -> tuple[Recipe, Renderer]:
        renderer = build_renderer(recipe, tokenizer, template)
        return _choose_pending_settings(recipe, setup, renderer, records, num_heldout), renderer

    with setup.progress("planning memory"):
        recipe, renderer = complete(limits[0])
        for shorter in limits[1:]:
            _, plan = planner.forecast(recipe, renderer)
            if not any(setup.ranks.gather(plan is not None and plan.least <= plan.free < plan.worst)):
                break
            recipe, renderer = complete(shorter)
        lines, plan = planner.forecast(recipe, renderer)
    for line in lines:
        setup.say(line)
    if recipe.data.max_length < (needed := limits[0].data.max_length):
        warning = f"warning: the records need data.max_length={needed}, but memory allows only {recipe.data.max_length}"
        setup.say(messages.WarningText(warning))
        if not isinstance(records[0], Prompt):
            check_trainable(renderer, records)
    if not setup.manifest:
        planner.require_room(recipe, renderer)
    return _choose_generation_batch(recipe, setup, plan), renderer, plan


def _load_models(
    recipe: Recipe, setup: _Setup, paths: FastPaths, device: torch.device, renderer: Renderer, template: str
) -> tuple[Models, Renderer, tuple[str, ...]]:
    """Return the models, the renderer, whose end token may have been replaced, and notes on the base model."""
    in_shards = recipe.train.shard == "full" and setup.ranks.size > 1
    is_legacy = setup.predates_checks
    with setup.progress("loading the model"), redirect_transformers_bars(setup.progress):
        model = setup.inputs.model
        follows_given = model is not None and not began_before(setup.manifest, 4)
        if model is not None and not in_shards:
            model = borrow_model(setup.inputs, device, trains_base=follows_given and recipe.model.adapter is None)
        base = load_start(recipe, model, renderer, setup.role, paths, device, in_shards=in_shards, is_legacy=is_legacy)
    if setup.inputs.start_adapter is not None:
        base = replace(base, start=setup.inputs.start_adapter)
    trained_recipe = recipe
    end_notes = ()
    if setup.role == "policy" and setup.algorithm.record(recipe.settings) is not Text and not is_legacy:
        trained_recipe, end_notes = handle_untrained_end(recipe, base, renderer)
        if end_notes:
            renderer = build_renderer(recipe, renderer.tokenizer, template)
    if began_before(setup.manifest, 3) and (adapter := trained_recipe.model.adapter) is not None:
        section = trained_recipe.model.model_copy(update={"adapter": exclude_expert_names(base.model, adapter)})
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
        if follows_given and not in_shards and (frozen := freeze_as_given(models, setup.inputs)):
            others = f" and {len(frozen) - 1} other weights" if len(frozen) > 1 else ""
            end_notes = (*end_notes, f"frozen, as in the given model: {frozen[-1]}{others}")
        check_attention(models)
    if is_legacy:
        models.router_loss_coef = 0.0
    return models, renderer, (*base.notes, *end_notes, *describe_precision_risks(recipe.model, base.model.dtype))


def _choose_generation_batch(recipe: Recipe, setup: _Setup, plan: Plan | None) -> Recipe:
    """Fill in `generation_batch_size=auto` with the largest value that fits on every rank."""
    key = f"{setup.algorithm.name}.generation_batch_size"
    if not is_pending(recipe, key):
        return recipe
    rows = recipe.settings.generation_batch_size
    if plan is not None and plan.generation_batch_size:
        rows = plan.generation_batch_size
    return fill_pending(recipe, {key: min(setup.ranks.gather(rows))})


def _apply_plan(stage: RunContext, setup: _Setup, planner: MemoryPlanner, plan: Plan | None) -> None:
    """A resumed run keeps the batch sizes that it began with, because rounding depends on them."""
    planner.apply(stage)
    if all(setup.ranks.gather(plan is not None)):
        stage.memory = planner
        stage.fits_in_memory = planner.fits
    stage.budget.tokens = setup.manifest.get("micro_batch_tokens") or stage.budget.tokens
    stage.recovery.load_state_dict(setup.manifest.get("recovery", {}))
    stage.models.batch_limits.sizes |= setup.manifest.get("batch_limits", {})


def _read_width(recipe: Recipe, inputs: PythonInputs) -> int:
    if inputs.model is None and recipe.model.scratch is not None:
        return recipe.model.scratch.hidden_size
    return getattr(_read_config(recipe, inputs).get_text_config(), "hidden_size", BASE_WIDTH)


def _read_config(recipe: Recipe, inputs: PythonInputs) -> Any:
    return model_config(recipe.model.path or "") if inputs.model is None else copy_config(inputs.model)


def _distribute(recipe: Recipe, models: Models, ranks: Ranks) -> None:
    """Give all ranks the same trainable weights or, with `train.shard=full`, give each rank its shards."""
    if recipe.train.shard != "full":
        ranks.broadcast_parameters(models.trainable)
        return
    from fairlead.training.fsdp import shard

    optim = recipe.optim
    if optim.name not in ("adamw", "adam", "sgd", "lion") or optim.state_dtype != "float32":
        raise ConfigError(
            f"train.shard=full does not support optim.name={optim.name} with state_dtype={optim.state_dtype}",
            hint="use adamw, adam, sgd or lion with float32 states",
        )
    shard(models, ranks)


def _serialize_counts(counts: Counts) -> dict[str, Any]:
    return {"read": counts.read, "kept": counts.kept, "cut": 0, "dropped": dict(counts.dropped)}

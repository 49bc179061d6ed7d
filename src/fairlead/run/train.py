"""Runs one training stage from recipe to saved model: resolves the recipe, builds the models, trains and resumes."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline import reference
from fairlead.config.automatic import is_pending
from fairlead.config.length_limits import is_length_automatic, mark_automatic_limit
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import FairleadError, describe_error
from fairlead.images.retention import LIST_NAME
from fairlead.models.precision import choose_matmul_precision, use_matmul_precision
from fairlead.models.saving.save import check_saveable
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.results.tracking import ProgressLines, RunDirectory
from fairlead.results.tracking.phases import PhaseTimer
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.rollout.store import RolloutStore
from fairlead.run.arguments import AgentFunction, EnvironmentFactory, Location, read_arguments
from fairlead.run.cost.show import announce_cost
from fairlead.run.ending.result import JudgedResult
from fairlead.run.inputs.command import describe_restart
from fairlead.run.inputs.data import describe_unpinned, require_model_and_data
from fairlead.run.inputs.images import update_image_cache
from fairlead.run.inputs.in_memory import (
    INITIAL_WEIGHTS,
    ModelReset,
    fingerprint_rows,
    fingerprint_tokenizer,
    mark_finished,
    remember_start,
)
from fairlead.run.inputs.preflight import require_packages
from fairlead.run.loading import own_base
from fairlead.run.loading.build import LoadedRun, PythonInputs, assemble, load_run
from fairlead.run.loading.disk import describe_disk
from fairlead.run.loading.handover import UserModel, release, take_adapter_weights
from fairlead.run.loading.length_limit import make_room, raise_length_limit
from fairlead.run.loading.manifest import (
    describe_upgrade,
    fingerprint_inputs,
    get_revisions,
    require_same_inputs,
    restore_threads,
    write_manifest,
)
from fairlead.run.loading.preparation import RunSetup
from fairlead.run.loading.restart import record_remedies
from fairlead.run.loop.callbacks import Callback
from fairlead.run.loop.evaluation import build_evaluation
from fairlead.run.loop.training_plan import TrainingPlan, plan_training
from fairlead.run.settings.inherit import describe_inherited, fetch_config
from fairlead.run.settings.input_hashes import Entry, list_edited_functions
from fairlead.run.settings.resolve import follow_adapter, locate_run, refuse_finished, store_changed_settings
from fairlead.run.trainer import TrainingRun, ignore_message
from fairlead.training.distributed import start
from fairlead.types import Algorithm, Ranks
from fairlead.utils import messages
from fairlead.utils.devices import pick_device
from fairlead.utils.system import gc_disabled

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel, PreTrainedTokenizerBase


Hashes = dict[str, Entry]
"""The path and hash of each input of a run, as in the manifest's `inputs`."""


@dataclass(frozen=True, repr=False)
class RunResult(JudgedResult):
    """A finished run. It prints as its verdict, and can be passed to any function that takes the path of a run."""

    path: Path
    """The run directory."""
    summary: dict[str, Any]
    """The content of summary.json: the status, the last value of each metric and the verdict."""
    model: PreTrainedModel | PeftModel
    """The transformers or peft model that the run saved, on its device and in evaluation mode."""
    tokenizer: PreTrainedTokenizerBase
    """The tokenizer that the model was trained with."""


def train(
    recipe: str | Path | Mapping[str, Any],
    settings: Mapping[str, Any] | Sequence[str] = (),
    *,
    model: Location | torch.nn.Module | None = None,
    tokenizer: Location | PreTrainedTokenizerBase | None = None,
    data: Location | Iterable[Any] | None = None,
    eval_data: Location | Iterable[Any] | None = None,
    reward: Location | RewardLike | None = None,
    reward_tokenizer: PreTrainedTokenizerBase | None = None,
    tools: Sequence[Callable[..., Any] | str] = (),
    environment_factory: EnvironmentFactory | Mapping[str, EnvironmentFactory] | None = None,
    agent: AgentFunction | None = None,
    callbacks: Callback | Sequence[Callback] = (),
) -> RunResult:
    """Train one stage and return the result. An unfinished run with the same name and settings is resumed.

        sft = fairlead.train("sft", model="HuggingFaceTB/SmolLM2-135M-Instruct", data="answers.csv")
        dpo = fairlead.train("dpo", {"dpo.beta": 0.2}, model=sft, data="answers.csv")

    Args:
        recipe: the name of a shipped recipe such as `"dpo"`, a YAML file, or a mapping.
        settings: overrides of the recipe, as a mapping with dotted keys or as `key=value` strings.
        model: a folder, a Hub ID, an earlier run, or a loaded model, which is trained in place.
        tokenizer: a folder, a Hub ID or a loaded tokenizer. The default is the one saved with the model.
        data: a file, a Hub ID, a `datasets.Dataset`, a `pandas.DataFrame` or a list of rows.
        eval_data: held-out data, in the same forms as `data`.
        reward: for online algorithms, a reward run, a function, a loaded sequence classifier, or a list of these.
        reward_tokenizer: the tokenizer of a loaded reward model, if none was saved with it.
        tools: functions that the policy may call while it responds, as in TRL.
        environment_factory: creates an environment for each episode, as in TRL. It can replace `data` and `reward`.
        agent: a function `(row, base_url, api_key)` that plays each episode with an OpenAI client. If it returns a
            score, it can replace `reward`.
        callbacks: functions that receive a `StepEvent` after each step, or `transformers.TrainerCallback`s.

    Raises:
        FairleadError: for any problem that the user can fix. The message says how.
    """
    sources = {"model": model, "tokenizer": tokenizer, "data": data, "eval_data": eval_data}
    episodes = {"tools": tools, "environment_factory": environment_factory, "agent": agent}
    resolved, inputs = read_arguments(recipe, settings, sources, reward, reward_tokenizer, callbacks, episodes)
    result = run_stage(resolved, inputs)
    if resolved.recipe.tracking.console and os.environ.get("RANK", "0") == "0":
        messages.log(format_verdict(result.summary["verdict"]))
    return result


def run_stage(resolved: ResolvedRecipe, given: PythonInputs | None = None, *, folder: Path | None = None) -> RunResult:
    """Train a resolved recipe in its run directory, or in ``folder``. An unfinished run of the recipe is resumed.

    Under torchrun or accelerate, this process takes part as one rank.
    """
    messages.hide_in_logs(resolved.as_dict())
    require_packages(resolved.recipe)
    fetch_config(resolved.recipe.model.path)
    inputs = given or PythonInputs()
    path, resolved = locate_run(follow_adapter(resolved), folder)
    recipe = resolved.recipe
    require_model_and_data(recipe, inputs)
    directory = RunDirectory(path)
    algorithm = find(recipe.algorithm)
    require_packages(recipe)  # The starting model may have added quantisation.
    if recipe.threads is not None:
        torch.set_num_threads(recipe.threads)

    with start(pick_device(recipe.model.device), recipe.train.timeout_seconds) as ranks:
        if not ranks.is_main_process:
            return _build_and_train(directory, resolved, inputs, algorithm, ranks)

        if not directory.recipe.is_file():
            RunDirectory.create(path, resolved.as_yaml())
        with directory.lock(), messages.recording_to(directory.log):
            refuse_finished(directory)  # Another process may have finished it before we got the lock.
            directory.clear_leftovers()
            directory.store_upgrade()
            store_changed_settings(directory, resolved)
            restore_threads(directory, messages.log)
            try:
                # A loaded model that an interrupted call has changed must first get its initial weights back.
                with ModelReset(inputs, path) as reset:
                    return _build_and_train(directory, resolved, inputs, algorithm, ranks, reset.confirm)
            except BaseException as error:
                messages.record(f"error: {error if isinstance(error, FairleadError) else describe_error(error)}")
                if not (isinstance(error, KeyboardInterrupt) and reference.has_stored_values(path)):
                    _remove_empty_run(directory)
                raise


def _build_and_train(
    directory: RunDirectory,
    resolved: ResolvedRecipe,
    inputs: PythonInputs,
    algorithm: Algorithm[Any],
    ranks: Ranks,
    on_begin: Callable[[], None] = lambda: None,
) -> RunResult:
    """Build the run step by step, and train it. Each step returns a value that the later ones only read."""
    torch.set_num_threads(ranks.broadcast(torch.get_num_threads))
    progress = ProgressLines(quiet=not (ranks.is_main_process and resolved.recipe.tracking.console))
    setup, hashes = _set_up(directory, resolved, inputs, algorithm, ranks, progress)
    with gc_disabled():
        loaded = load_run(resolved.recipe, setup)
    setup.phases.add({"loading": setup.phases.seconds})

    precision = ranks.broadcast(lambda: choose_precision(loaded.stage, setup.manifest))
    notes = _list_notes(resolved, setup, loaded, precision)
    for note in notes:
        setup.say(note)

    toolbox = loaded.stage.toolbox or contextlib.nullcontext()
    with (
        record_remedies(directory.path),
        use_matmul_precision(precision),
        toolbox,
        _fit_to_device(loaded, resolved, setup) as stage,
        announce_cost(stage, resolved.recipe, setup.inputs, progress, setup.say) as check_seconds,
    ):
        new_keys = [key for key in resolved.recipe.auto if is_pending(resolved.recipe, key)]
        plan = plan_training(stage, algorithm, setup.inputs, new_keys, partial(make_room, stage, loaded.memory))
        with ranks.allow_delays():
            if ranks.is_main_process:
                _record_plan(plan, resolved, setup, hashes, notes, loaded.heldout_hashes)
                update_image_cache(stage)

        with _sync_user_model(plan.stage, setup.inputs, hashes) as user_model:
            summary = TrainingRun(plan, setup.inputs, user_model, on_begin).train(progress, check_seconds)

    if ranks.is_main_process:
        shutil.rmtree(directory.path / reference.FOLDER_NAME, ignore_errors=True)
    model, tokenizer = user_model.hand_over()
    return RunResult(directory.path, summary, model, tokenizer)


def _set_up(
    directory: RunDirectory,
    resolved: ResolvedRecipe,
    inputs: PythonInputs,
    algorithm: Algorithm[Any],
    ranks: Ranks,
    progress: ProgressLines,
) -> tuple[RunSetup, Hashes]:
    """Identify the run's inputs, which must not have changed if it is resumed. Only the main rank gets their hashes."""
    phases = PhaseTimer()
    report = messages.log if ranks.is_main_process else ignore_message
    _report_default_paths(resolved, inputs, report)

    hashes: Hashes = {}
    manifest = directory.read_manifest()
    if ranks.is_main_process:
        with progress("hashing data and model"), ranks.announce_busy():
            hashes = fingerprint_inputs(resolved.recipe, inputs, manifest.get("inputs", {}))
        require_same_inputs(directory, hashes)
        for name in list_edited_functions(manifest.get("inputs", {}), hashes):
            messages.log(f"{name} was edited after the run began; the run continues with the new code")
        if describe_upgrade(manifest):  # A round must not mix the samples of two versions.
            RolloutStore(directory.rounds).drop_unfinished_chunks()
    inputs = replace(inputs, revisions=ranks.broadcast(lambda: get_revisions(hashes)))

    setup = RunSetup(
        algorithm,
        inputs,
        directory.path,
        manifest,
        ranks,
        report,
        progress,
        phases,
        is_length_automatic=is_length_automatic(resolved),
        is_sharding_automatic=bool(resolved.recipe.auto) and not resolved.is_chosen("train.shard"),
        describe_change=partial(describe_restart, resolved, inputs, directory.path),
    )
    return setup, hashes


def _list_notes(resolved: ResolvedRecipe, setup: RunSetup, loaded: LoadedRun, precision: str) -> list[str]:
    warnings = [*resolved.warnings, *describe_unpinned(resolved.recipe, setup.inputs)]
    notes = [*map(messages.WarningText, warnings), *describe_inherited(resolved), *loaded.notes]
    notes += describe_upgrade(setup.manifest)
    if precision == "medium":
        notes.append("matmuls round their inputs to bfloat16 (model.matmul_precision=medium)")
    return notes


@contextlib.contextmanager
def _fit_to_device(loaded: LoadedRun, resolved: ResolvedRecipe, setup: RunSetup) -> Iterator[RunContext]:
    """Yield the context with the run's final length limits.

    A lack of memory within the block is reported with a command that fits.
    """
    stage = loaded.stage
    is_resumed = setup.ranks.broadcast(lambda: bool(setup.manifest))
    if not is_resumed:
        stage = replace(stage, recipe=mark_automatic_limit(stage.recipe, resolved))

    memory = loaded.memory
    if memory is None:
        yield stage
        return

    if not is_resumed:
        with memory.explain_failure(stage.recipe, stage.renderer):
            stage = raise_length_limit(stage, resolved, memory)

    with memory.explain_failure(stage.recipe, stage.renderer):
        yield stage


def _record_plan(
    plan: TrainingPlan,
    resolved: ResolvedRecipe,
    setup: RunSetup,
    hashes: Hashes,
    earlier_notes: Sequence[str],
    heldout_hashes: Sequence[str],
) -> None:
    """Report the plan, check that its results can be saved, and write the final recipe and the manifest."""
    stage = plan.stage
    directory = RunDirectory(stage.folder)
    for note in (*stage.notes, *map(messages.RoutineText, plan.objective)):
        setup.say(note)

    hashes = hashes | fingerprint_rows(stage, setup.inputs) | fingerprint_tokenizer(setup.inputs.tokenizer)
    check_saveable(stage.models, directory.path)
    for line in describe_disk(stage):
        setup.say(line)

    # The recipe comes first, because a run that has a manifest no longer chooses its limits.
    if stage.recipe.auto != resolved.recipe.auto:
        directory.write_text("recipe.yaml", replace(resolved, recipe=stage.recipe).as_yaml())
    notes = (*earlier_notes, *stage.notes)
    write_manifest(
        directory,
        stage,
        plan.algorithm,
        hashes,
        notes,
        steps=plan.num_steps,
        choices=resolved.choices,
        heldout_hashes=heldout_hashes,
        objective=plan.objective,
    )


@contextlib.contextmanager
def _sync_user_model(stage: RunContext, inputs: PythonInputs, hashes: Hashes) -> Iterator[UserModel]:
    """Yield the user's model. However the block ends, that model has the weights that have been trained so far."""
    user_model = UserModel(stage, inputs)
    if inputs.model is not None and stage.ranks.size == 1:
        if not stage.models.is_peft:
            user_model.update()  # The initial weights include the rows of added tokens.
        remember_start(inputs.model, stage.models, stage.folder, hashes["model"]["sha256"], inputs.adapter)
    try:
        yield user_model
    except BaseException:
        with contextlib.suppress(Exception):  # A failed device must not hide the error that ended the run.
            release(stage.models)
        if user_model.is_linked:
            user_model.update()
        raise
    if inputs.model is not None:
        mark_finished(inputs.model, stage.folder)


def _report_default_paths(resolved: ResolvedRecipe, inputs: PythonInputs, report: Callable[[str], None]) -> None:
    """Say if the run uses the model or data of a recipe that reproduces an experiment, such as `raft/sft`."""
    model_path = resolved.recipe.model.path
    if model_path is not None and inputs.model is None and not resolved.is_chosen("model.path"):
        report(f"using the recipe's default {model_path}; override it with model.path=...")
    data_path = resolved.recipe.data.path
    if data_path is not None and inputs.data is None and not resolved.is_chosen("data.path"):
        report(f"using the recipe's default {data_path}; override it with data.path=...")


def evaluate_stage(resolved: ResolvedRecipe, inputs: PythonInputs, folder: Path) -> dict[str, float]:
    """Return the held-out metrics of the given model. ``folder`` is for temporary files.

    The reference is the model that a run would start from.
    """
    recipe = resolved.recipe
    algorithm = find(recipe.algorithm)
    with start(pick_device(recipe.model.device), recipe.train.timeout_seconds) as ranks:
        stage, _ = assemble(recipe, algorithm, inputs, folder, ranks=ranks)
        try:
            with stage.toolbox or contextlib.nullcontext(), stage.heldout.collect(is_logging=False):
                evaluate = build_evaluation(algorithm, stage, inputs)
                if inputs.resets_model and inputs.peft_model is not None:
                    take_adapter_weights(stage.models, inputs.peft_model)
                return evaluate() | dict(inputs.compute_metrics() if inputs.compute_metrics else {})
        finally:
            release(stage.models)


def choose_precision(stage: RunContext, manifest: Mapping[str, Any]) -> str:
    """Return the precision of matmuls. A resumed run keeps the one that it started with, even on another machine."""
    if hardware := manifest.get("hardware"):
        return hardware.get("matmul_precision", "highest")
    width = getattr(stage.models.causal.config.get_text_config(), "hidden_size", 0)
    recipe = stage.recipe
    uses_vllm = recipe.common.local_engine == "vllm" or bool(recipe.vllm_servers)
    return choose_matmul_precision(recipe.model, width, stage.models.device, uses_vllm=uses_vllm)


def _remove_empty_run(directory: RunDirectory) -> None:
    """Remove a run that failed before its first step, so that the corrected command can use the same name."""
    names = [directory.log.name, directory.manifest.name, directory.recipe.name, directory.calibration.name, LIST_NAME]
    folders = (own_base.FOLDER_NAME, reference.FOLDER_NAME, directory.snapshots.name)
    if all(entry.name in (*names, *folders) or entry.name.startswith(".") for entry in directory.path.iterdir()):
        with contextlib.suppress(OSError):  # A pipeline's marker remains, and so does an open lock file on Windows.
            for name in folders:
                shutil.rmtree(directory.path / name, ignore_errors=True)
            for name in (*names, INITIAL_WEIGHTS, ".lock"):
                (directory.path / name).unlink(missing_ok=True)
            directory.path.rmdir()

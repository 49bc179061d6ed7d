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
from fairlead.algorithms.shared.offline.anchor import describe_anchor, find_anchor
from fairlead.algorithms.shared.online import safeguards
from fairlead.config.automatic import is_pending
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import FairleadError, describe_error
from fairlead.models.precision import choose_matmul_precision, use_matmul_precision
from fairlead.models.saving.save import check_saveable
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.results.tracking import ProgressLines, RunDirectory
from fairlead.results.tracking.phases import PhaseTimer
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.rollout.store import RolloutStore
from fairlead.run import own_base
from fairlead.run.arguments import EnvironmentFactory, Location, read_arguments
from fairlead.run.build import PythonInputs, assemble
from fairlead.run.callbacks import Callback, Callbacks
from fairlead.run.command import describe_restart
from fairlead.run.data import describe_unpinned, require_prepared
from fairlead.run.data_length import is_length_automatic
from fairlead.run.disk import describe_disk
from fairlead.run.evaluation import build_evaluation
from fairlead.run.handover import UserModel, release, take_adapter_weights
from fairlead.run.in_memory import INITIAL_WEIGHTS, ModelReset, fingerprint_rows, mark_finished, remember_start
from fairlead.run.inherit import describe_inherited, fetch_config
from fairlead.run.length_limit import raise_length_limit
from fairlead.run.manifest import (
    describe_upgrade,
    fingerprint_inputs,
    get_revisions,
    require_same_inputs,
    restore_threads,
    write_manifest,
)
from fairlead.run.monitoring.retention import load_retained_prompts
from fairlead.run.preflight import estimate_judge_cost, require_packages
from fairlead.run.resolve import follow_adapter, locate_run, refuse_finished
from fairlead.run.steering import add_steering
from fairlead.run.trainer import Trainer, ignore_message
from fairlead.training.distributed import start
from fairlead.types import Algorithm, Ranks
from fairlead.utils import messages
from fairlead.utils.devices import pick_device
from fairlead.utils.system import gc_disabled

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True, slots=True)
class RunResult:
    """A finished run. It can be passed to any function that takes the path of a run."""

    path: Path
    """The run directory."""
    summary: dict[str, Any]
    """The content of summary.json: the status, the last value of each metric and the verdict."""
    model: Any
    """The transformers or peft model that the run saved, on its device and in evaluation mode."""
    tokenizer: Any
    """The tokenizer that the model was trained with."""

    def __fspath__(self) -> str:
        return str(self.path)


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
        callbacks: functions that receive a `StepEvent` after each step, or `transformers.TrainerCallback`s.

    Raises:
        FairleadError: for any problem that the user can fix. The message says how.
    """
    sources = {"model": model, "tokenizer": tokenizer, "data": data, "eval_data": eval_data}
    episodes = {"tools": tools, "environment_factory": environment_factory}
    resolved, inputs = read_arguments(recipe, settings, sources, reward, reward_tokenizer, callbacks, episodes)
    result = run_stage(resolved, inputs)
    if resolved.recipe.tracking.console and os.environ.get("RANK", "0") == "0":
        messages.log(format_verdict(result.summary["verdict"]))
    return result


def run_stage(resolved: ResolvedRecipe, given: PythonInputs | None = None, *, folder: Path | None = None) -> RunResult:
    """Train a resolved recipe in its run directory, or in ``folder``. An unfinished run of the recipe is resumed.

    Under torchrun or accelerate, this process takes part as one rank.
    """
    require_packages(resolved.recipe)
    fetch_config(resolved.recipe.model.path)
    inputs = given or PythonInputs()
    path, resolved = locate_run(follow_adapter(resolved), folder)
    recipe = resolved.recipe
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
            restore_threads(directory, messages.log)
            try:
                with ModelReset(inputs, path) as reset:
                    return _build_and_train(directory, resolved, inputs, algorithm, ranks, reset.confirm)
            except BaseException as error:
                messages.record(f"error: {error if isinstance(error, FairleadError) else describe_error(error)}")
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
    recipe = resolved.recipe
    phases = PhaseTimer()
    report = messages.log if ranks.is_main_process else ignore_message
    torch.set_num_threads(ranks.broadcast(torch.get_num_threads))
    _report_default_paths(resolved, inputs, report)
    progress = ProgressLines(quiet=not (ranks.is_main_process and recipe.tracking.console))
    manifest = dict[str, Any]()
    hashes = dict[str, dict[str, str]]()
    if ranks.is_main_process:
        manifest = directory.read_json("manifest.json") if directory.manifest.is_file() else {}
        with progress("hashing data and model"):
            hashes = fingerprint_inputs(recipe, inputs, manifest.get("inputs", {}))
        require_same_inputs(directory, hashes)
    inputs = replace(inputs, revisions=ranks.broadcast(lambda: get_revisions(hashes)))
    with gc_disabled():
        stage, assembly_notes = assemble(
            recipe,
            algorithm,
            inputs,
            directory.path,
            report,
            ranks,
            progress,
            is_length_automatic=is_length_automatic(resolved),
            describe_change=partial(describe_restart, resolved, inputs, directory.path),
        )
    phases.add({"loading": phases.seconds})
    stage.phases = phases
    precision = ranks.broadcast(lambda: _choose_precision(stage, manifest))
    warnings = [*resolved.warnings, *describe_unpinned(recipe, inputs)]
    notes = [*map(messages.WarningText, warnings), *describe_inherited(resolved), *assembly_notes]
    if upgrade := describe_upgrade(manifest):
        notes += upgrade
        RolloutStore(directory.rounds).drop_unfinished_chunks()
    if precision == "medium":
        notes.append("matmuls round their inputs to bfloat16 (model.matmul_precision=medium)")
    for note in notes:
        report(note)
    with use_matmul_precision(precision), stage.toolbox or contextlib.nullcontext(), contextlib.ExitStack() as stack:
        if not ranks.broadcast(lambda: bool(manifest)):
            stage = _fit_new_run(stage, resolved)
        if stage.memory is not None:
            stack.enter_context(stage.memory.explain_failure(stage.recipe, stage.renderer))
        retained = load_retained_prompts(stage)
        pending_keys = [key for key in recipe.auto if is_pending(recipe, key)]
        source = add_steering(algorithm.source(stage), stage, pending_keys)
        stage.num_steps = source.num_steps
        evaluate = build_evaluation(algorithm, stage, inputs)
        stage.note_pace(source.num_steps)
        if anchor := find_anchor(algorithm, stage):
            stage.notes.append(describe_anchor(anchor))
        stage.notes += estimate_judge_cost(stage, source)
        for note in stage.notes:
            report(note)
        if ranks.is_main_process:
            hashes |= fingerprint_rows(stage, inputs)
            check_saveable(stage.models, directory.path)
            for line in describe_disk(stage):
                report(line)
            if stage.recipe.auto != recipe.auto:  # This comes first: a run with a manifest chooses no limits.
                directory.write_text("recipe.yaml", replace(resolved, recipe=stage.recipe).as_yaml())
            write_manifest(directory, stage, algorithm, hashes, (*notes, *stage.notes), steps=source.num_steps)

        user_model = stack.enter_context(_follow_run(stage, inputs, hashes))
        callbacks = Callbacks(inputs.callbacks, stage, user_model, on_begin)
        evaluate = callbacks.add_metrics(evaluate, inputs.compute_metrics)
        trainer = Trainer(directory, stage, algorithm, source, evaluate, callbacks, retained, inputs.first_best_step)
        summary = trainer.train(progress)
    if ranks.is_main_process:
        shutil.rmtree(directory.path / reference.FOLDER_NAME, ignore_errors=True)
    model, tokenizer = user_model.hand_over()
    return RunResult(directory.path, summary, model, tokenizer)


@contextlib.contextmanager
def _follow_run(
    stage: RunContext, inputs: PythonInputs, hashes: Mapping[str, Mapping[str, str]]
) -> Iterator[UserModel]:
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


def _fit_new_run(stage: RunContext, resolved: ResolvedRecipe) -> RunContext:
    """Test the memory plan on the device, and return the stage with its final length limits."""
    if stage.memory is None:
        return stage
    with stage.memory.explain_failure(stage.recipe, stage.renderer):
        with stage.phases.measure("loading"):
            stage.memory.try_largest_batch(stage)
        return raise_length_limit(stage, resolved)


def _report_default_paths(resolved: ResolvedRecipe, inputs: PythonInputs, report: Callable[[str], None]) -> None:
    """Say if the run uses the example model or data of its recipe, because the user has named none."""
    model_path = resolved.recipe.model.path
    if model_path is not None and inputs.model is None and not resolved.is_chosen("model.path"):
        report(f"using the recipe's default {model_path}; override it with model.path=...")
    data_path = resolved.recipe.data.path
    if data_path is not None and inputs.data is None and not resolved.is_chosen("data.path"):
        report(f"using the recipe's default {data_path}; override it with data.path=...")
        require_prepared(str(data_path))


def evaluate_stage(resolved: ResolvedRecipe, inputs: PythonInputs, folder: Path) -> dict[str, float]:
    """Return the held-out metrics of the given model. ``folder`` is for temporary files.

    The reference is the model that a run would start from.
    """
    recipe = resolved.recipe
    algorithm = find(recipe.algorithm)
    with start(pick_device(recipe.model.device), recipe.train.timeout_seconds) as ranks:
        stage, _ = assemble(recipe, algorithm, inputs, folder, ranks=ranks)
        stage.is_logging = False
        try:
            with stage.toolbox or contextlib.nullcontext():
                evaluate = build_evaluation(algorithm, stage, inputs)
                if inputs.resets_model:
                    take_adapter_weights(stage.models, inputs.peft_model)
                return evaluate() | dict(inputs.compute_metrics() if inputs.compute_metrics else {})
        finally:
            release(stage.models)


def _choose_precision(stage: RunContext, manifest: Mapping[str, Any]) -> str:
    """Return the precision of matmuls. A resumed run keeps the one that it started with, even on another machine."""
    if hardware := manifest.get("hardware"):
        return hardware.get("matmul_precision", "highest")
    width = getattr(stage.models.causal.config.get_text_config(), "hidden_size", 0)
    return choose_matmul_precision(stage.recipe.model, width, stage.models.device)


def _remove_empty_run(directory: RunDirectory) -> None:
    """Remove a run that failed before its first step, so that the corrected command can use the same name."""
    names = [directory.log.name, directory.manifest.name, directory.recipe.name, safeguards.FILE_NAME]
    folders = (own_base.FOLDER_NAME, reference.FOLDER_NAME)
    if all(entry.name in (*names, *folders) or entry.name.startswith(".") for entry in directory.path.iterdir()):
        with contextlib.suppress(OSError):  # A pipeline's marker remains, and so does an open lock file on Windows.
            for name in folders:
                shutil.rmtree(directory.path / name, ignore_errors=True)
            for name in (*names, INITIAL_WEIGHTS, ".lock"):
                (directory.path / name).unlink(missing_ok=True)
            directory.path.rmdir()

"""Searches the kept checkpoints and weaker updates of a finished run for a model that is better than its start."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline import reference
from fairlead.config.files import read_mapping
from fairlead.errors import RunError
from fairlead.models.precision import use_matmul_precision
from fairlead.results.diagnostics.outcome import SavedModel, Verdict
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.diagnostics.selection import Candidate
from fairlead.results.tracking import ProgressLines, RunDirectory
from fairlead.results.tracking.moved import update_moved_paths
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.run.arguments import EnvironmentFactory, read_arguments
from fairlead.run.build import assemble
from fairlead.run.command import describe_salvage
from fairlead.run.data import PythonInputs
from fairlead.run.evaluation import Evaluate, build_evaluation
from fairlead.run.fork import enter_project, get_location
from fairlead.run.handover import release
from fairlead.run.in_memory import fingerprint_rows
from fairlead.run.judging import VerdictWriter
from fairlead.run.manifest import fingerprint_inputs, get_revisions, read_manifest, require_objects, require_same_inputs
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.evidence import RunEvidence
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.run.monitoring.response_check import ResponseCheck, can_check_responses
from fairlead.run.save import save_as_run
from fairlead.run.selector import Default, compare_weights, get_overoptimisation, list_earlier, list_weaker
from fairlead.run.train import choose_precision
from fairlead.training.checkpoint import RunState, list_kept_steps
from fairlead.training.checkpointer import Checkpointer
from fairlead.training.distributed import start
from fairlead.training.optim import Optimizer
from fairlead.utils import messages
from fairlead.utils.devices import pick_device

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from fairlead.config import Recipe


def salvage(
    run: str | Path,
    *,
    model: torch.nn.Module | None = None,
    tokenizer: PreTrainedTokenizerBase | None = None,
    data: Iterable[Any] | None = None,
    eval_data: Iterable[Any] | None = None,
    reward: RewardLike | None = None,
    reward_tokenizer: PreTrainedTokenizerBase | None = None,
    tools: Sequence[Callable[..., Any] | str] = (),
    environment_factory: EnvironmentFactory | Mapping[str, EnvironmentFactory] | None = None,
) -> Path | None:
    """Search a finished run for weights that are undamaged and better than its start, and save them as `best/`.

        best = fairlead.salvage("runs/dpo")

    It tries the kept checkpoints, and then 75, 50 and 25 % of the whole update. The run's `model/` stays as it is, and
    its verdict says what was found. Returns the folder of the new model, or None if there is no better one.

    The other arguments are the Python objects that `train` was given, if any. `model` must have its starting weights.

    Raises:
        FairleadError: if the run has not finished, has nothing to compare, or its inputs have changed.
    """
    directory = RunDirectory.open(read_run(Path(run)).trained_in)
    update_moved_paths(directory)
    stored, _ = read_mapping(directory.recipe)

    sources = {"model": model, "tokenizer": tokenizer, "data": data, "eval_data": eval_data}
    episodes = {"tools": tools, "environment_factory": environment_factory}
    object_names = [name for name, value in (sources | {"reward": reward}).items() if value is not None]
    object_names += [name for name, value in episodes.items() if value]
    with enter_project(directory.path, get_location(stored, directory)) as folder:
        _require_python_objects(RunDirectory(folder), object_names)
        resolved, inputs = read_arguments(stored, {}, sources, reward, reward_tokenizer, (), episodes)
        is_found = _load_and_search(RunDirectory(folder), resolved.recipe, inputs)
    return directory.best if is_found else None


def _require_python_objects(directory: RunDirectory, object_names: Sequence[str]) -> None:
    try:
        require_objects(directory, object_names)
    except RunError as error:
        raise RunError(error.message, hint=f"in Python, call {describe_salvage(directory)}") from error


def _read_final_summary(directory: RunDirectory) -> dict[str, Any]:
    summary: dict[str, Any] = directory.read_json("summary.json") if directory.summary.is_file() else {}
    if summary.get("status") != "finished":
        raise RunError(
            f"{directory.path} has not finished", hint=f"continue it with `fairlead resume {directory.path}`"
        )
    return summary


def _load_and_search(directory: RunDirectory, recipe: Recipe, inputs: PythonInputs) -> bool:
    algorithm = find(recipe.algorithm)
    manifest = read_manifest(directory.path)
    with (
        start(pick_device(recipe.model.device), recipe.train.timeout_seconds) as ranks,
        directory.lock() if ranks.is_main_process else nullcontext(),
        messages.recording_to(directory.log) if ranks.is_main_process else nullcontext(),
    ):
        # Directly after `train`, the main process may write the summary until the ranks have connected again.
        summary = _read_final_summary(directory)
        hashes = fingerprint_inputs(recipe, inputs, manifest.get("inputs", {}))
        require_same_inputs(directory, hashes)
        inputs = replace(inputs, revisions=get_revisions(hashes))
        progress = ProgressLines(quiet=not (ranks.is_main_process and recipe.tracking.console))
        stage = assemble(recipe, algorithm, inputs, directory.path, ranks=ranks, progress=progress)[0]
        stage = replace(stage, probes_reward=False)
        try:
            require_same_inputs(directory, fingerprint_rows(stage, inputs))
            if not stage.trains_responses or not stage.is_evaluated:
                raise RunError(
                    f"the checkpoints of {directory.path} cannot be compared",
                    hint="that needs a run which trains responses to prompts, and has held-out data",
                )
            with use_matmul_precision(choose_precision(stage, manifest)), stage.toolbox or nullcontext():
                return _search(stage, build_evaluation(algorithm, stage, inputs), summary)
        finally:
            release(stage.models)
            if ranks.is_main_process:
                shutil.rmtree(directory.path / reference.FOLDER_NAME, ignore_errors=True)


def _search(stage: RunContext, evaluate: Evaluate, summary: Mapping[str, Any]) -> bool:
    """``stage`` has the run's starting weights. Returns whether `best/` was written."""
    directory = RunDirectory(stage.folder)
    ranks = stage.ranks
    last_step = summary["steps"]
    stored = Verdict.from_summary(summary)
    if stored.replaces_last:  # The search is about the trained weights, which are in last/.
        raise RunError(f"{directory.model} already has the weights that a search has selected")

    # The checkpointer only locates the weights. Nothing is trained, so it never has to save.
    optimizer = Optimizer(stage.recipe.optim, stage.models.trainable, last_step)
    checkpointer = Checkpointer(
        directory.checkpoints, RunState(stage.models.state(), optimizer, {}, ranks), every="never", keep=1
    )
    if not checkpointer.is_intact(last_step):
        raise RunError(f"{directory.path} no longer has an intact checkpoint of its last step, {last_step}")

    candidates = Candidates(stage, checkpointer, last_step)
    try:
        candidates.save_start()
        stage.position.set_length(last_step, stage.position.outline)
        stage.position.clock.step = last_step
        if limit := summary.get("raised_limit"):
            stage.raise_response_limit(limit)
        checkpointer.mark_saved(last_step)
        candidates.load(Candidate(last_step))

        saved = Candidate(stored.selection.step if stored.selection else last_step)
        verdict, is_found = _select_and_save(stage, candidates, evaluate, Default(saved, saved.step != last_step))
    finally:
        candidates.close()

    if ranks.is_main_process:
        verdict.actions = stored.actions
        directory.write_json("summary.json", {**summary, "verdict": verdict.as_dict()})
    candidates.remove()
    return is_found


def _select_and_save(
    stage: RunContext, candidates: Candidates, evaluate: Evaluate, default: Default
) -> tuple[Verdict, bool]:
    """Return the new verdict on the run's own model, and whether a better one was saved."""
    directory = RunDirectory(stage.folder)
    monitor = OveroptimisationMonitor(directory, stage, messages.record)
    monitor.update()
    check = ResponseCheck(stage, candidates.use) if can_check_responses(stage) else None
    evidence = RunEvidence(stage, candidates, evaluate, check)

    checkpoint_steps = stage.ranks.broadcast(lambda: list_kept_steps(directory.checkpoints))
    alternatives = [*list_earlier(default.candidate, candidates, checkpoint_steps), *list_weaker(default.candidate)]
    decision = compare_weights(
        stage, default, alternatives, evidence, get_overoptimisation(monitor), is_checked=check is not None
    )
    verdicts = VerdictWriter(directory, evidence, decision)

    selected = decision.selection.candidate
    if selected == default.candidate:
        return verdicts.judge_default(best=None).verdict, False
    best = verdicts.judge(selected, directory.best)
    text = f"The saved model is that of {selected.describe()}."
    best.verdict.selection = SavedModel(selected.step, selected.scale, replaces_last=False, text=text)
    with candidates.use(selected):
        if not save_as_run(directory, directory.best, stage, best):
            raise RunError(f"{directory.best} could not be written", hint="free some disk space, and try again")
    return verdicts.judge_default(best).verdict, True

"""Checks the responses of a finished run's model to all prompts, and replaces its verdict."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import torch

from fairlead.errors import ModelError, RunError
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.diagnostics.runs import Run, as_mapping, read_run
from fairlead.results.diagnostics.user_metric import read_record
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.moved import update_moved_paths
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.run.afterwards.chain import judge_against, measure_metric
from fairlead.run.afterwards.finished import open_finished, read_tests
from fairlead.run.afterwards.fork import enter_project, get_location
from fairlead.run.afterwards.revision import add_measurement
from fairlead.run.arguments import AgentFunction, EnvironmentFactory, read_settings
from fairlead.run.ending.evidence_files import FINGERPRINT_KEY, EvidenceFiles, has_same_start, upgrade_evidence
from fairlead.run.ending.metric import is_outdated
from fairlead.run.inputs.command import describe_follow_up
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.loading.manifest import fingerprint_inputs, require_objects, require_same_inputs
from fairlead.run.monitoring.response_check import ResponseCheck
from fairlead.run.settings.resolve import resolve

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def check(
    run: str | Path,
    settings: Mapping[str, Any] | Sequence[str] = (),
    *,
    model: torch.nn.Module | None = None,
    tokenizer: PreTrainedTokenizerBase | None = None,
    data: Iterable[Any] | None = None,
    eval_data: Iterable[Any] | None = None,
    reward: RewardLike | None = None,
    reward_tokenizer: PreTrainedTokenizerBase | None = None,
    tools: Sequence[Callable[..., Any] | str] = (),
    environment_factory: EnvironmentFactory | Mapping[str, EnvironmentFactory] | None = None,
    agent: AgentFunction | None = None,
) -> dict[str, Any]:
    """Run the full response check on a finished run, and return its new verdict.

        verdict = fairlead.check("runs/dpo")

    It reads all `train.check_prompts` prompts of each set, or 128 if the run had no check. The verdict replaces the one
    in summary.json, the model card and the report, and keeps any damage that was found before. The weights stay as they
    are. `settings` may name a `train.metric`, a `train.judge`, and new rows to check with in `data.eval_path`.

    The other arguments are the Python objects that `train` was given, if any. `model` must have its starting weights.

    Raises:
        FairleadError: if the run has not finished, has nothing to compare, or its inputs have changed.
    """
    upgrade_evidence(Path(run))
    target = read_run(Path(run))
    if target.summary.get("untrained"):
        raise RunError(
            f"{target.path} has the weights of its starting model, so there is nothing to compare",
            hint=f"check one of its stages, as in `fairlead check {target.trained_in}`",
        )
    values = read_settings(settings)
    eval_path = values.pop("data.eval_path", None)
    tests = read_tests(RunDirectory.open(target.path), values)

    has_ended = FINGERPRINT_KEY in target.summary  # Otherwise, opening it gives the error.
    if has_ended and (eval_path is not None or not _has_checkpoints(target)):
        _check_saved_model(RunDirectory(target.path), tests, eval_path)
        return read_verdict(target.path).as_dict()

    directory = RunDirectory(target.trained_in)
    sources = {"model": model, "tokenizer": tokenizer, "data": data, "eval_data": eval_data}
    episodes = {"tools": tools, "environment_factory": environment_factory, "agent": agent}
    folder = target.path.resolve()  # The run is opened in the folder from which it was started.
    with open_finished("check", directory, tests, sources, reward, reward_tokenizer, episodes) as finished:
        stage = finished.stage
        full_check = ResponseCheck(stage, finished.candidates.use, is_full=True, saved={finished.saved: stage.folder})
        _, verdicts = finished.compare([], full_check)
        judged = verdicts.judge_saved(best=None)
        judged.findings.sections.salvage = describe_follow_up("salvage", RunDirectory(stage.folder))
        finished.add_measurement(judged)
        return stage.ranks.broadcast(lambda: read_verdict(folder).as_dict())


def _has_checkpoints(run: Run) -> bool:
    """Return whether the checkpoints of one run lead from the start to the model that is in `model/` now."""
    if run.path.resolve().name == RunDirectory(run.path).best.name or _is_edited(run):
        return False
    if run.trained_in == run.path:
        return True

    upgrade_evidence(run.trained_in)
    stage = read_run(run.trained_in)
    return has_same_start(run, stage) and run.summary[FINGERPRINT_KEY] == stage.summary.get(FINGERPRINT_KEY)


def _is_edited(run: Run) -> bool:
    return RunDirectory(run.path).model.is_dir() and EvidenceFiles(run.path).fingerprint != run.summary[FINGERPRINT_KEY]


def _check_saved_model(directory: RunDirectory, tests: Mapping[str, Any], eval_path: str | None) -> None:
    try:
        require_objects(directory)
    except RunError as error:
        raise RunError(error.message, hint="measure the saved model with `fairlead.evaluate` instead") from error
    update_moved_paths(directory)
    if eval_path is not None and os.path.exists(eval_path):
        eval_path = os.path.abspath(eval_path)  # The run is opened in the folder from which it was started.

    with (
        enter_project(directory.path, get_location(directory.read_recipe(), directory)) as folder,
        RunDirectory(folder).lock(),
    ):
        _measure_saved_model(folder, tests, eval_path)


def _measure_saved_model(folder: Path, tests: Mapping[str, Any], eval_path: str | None) -> None:
    run = read_run(folder)
    origin = _find_unchanged_origin(RunDirectory(folder))

    # A metric is measured again unless its scores are those of this model, this code and these prompts.
    files = EvidenceFiles(folder)
    record = read_record(folder)
    metric = as_mapping(run.recipe.get("train")).get("metric") if record is None else record["source"]
    has_other_prompts = eval_path is not None or "eval_path" in (record or ())
    if metric is not None and (has_other_prompts or is_outdated(files.read_metric(), metric)):
        tests = {"metric": metric, **tests}

    with TemporaryDirectory(dir=folder, prefix=".writing-") as scratch:
        judged = judge_against(
            folder, origin, Path(scratch), tests=tests, eval_path=eval_path, is_edited=_is_edited(run), is_full=True
        )

    if eval_path is not None:
        judged.findings.notes.append(f"The prompts are those of {eval_path}.")
        if judged.metric is not None:
            judged.metric["eval_path"] = eval_path
    add_measurement(folder, files.fingerprint, judged.findings, judged.responses, judged.metric)


def update_metric(folder: Path, source: Any) -> None:
    """Score the model of a locked run again if the metric is new or was edited, and publish its verdict."""
    files = EvidenceFiles(folder)
    if not is_outdated(files.read_metric(), source):
        return

    origin = _find_unchanged_origin(RunDirectory(folder))
    with TemporaryDirectory(dir=folder, prefix=".writing-") as scratch:
        record = measure_metric(folder, origin, Path(scratch), source)
    add_measurement(folder, files.fingerprint, None, None, record)


def _find_unchanged_origin(directory: RunDirectory) -> str:
    """Return the starting model. Raises RunError if it, the data or another input has changed since the training."""
    stored = directory.read_recipe()
    recorded = directory.read_manifest().get("inputs", {})
    present = fingerprint_inputs(resolve(stored).recipe, PythonInputs(), recorded)

    # The manifest of a pipeline may name the start of its last stage, which is not the model to compare with.
    same_paths = {key: entry for key, entry in present.items() if recorded.get(key, {}).get("path") == entry["path"]}
    require_same_inputs(directory, same_paths)

    if stored["model"]["path"] is None:
        hint = f"measure it alone with `fairlead evaluate {directory.path}`"
        raise ModelError(f"{directory.path} began with random weights, which cannot be loaded again", hint)
    return stored["model"]["path"]

"""Checks the responses of a finished run's model to all prompts, and replaces its verdict."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import torch

from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.moved import update_moved_paths
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.run.afterwards.chain import judge_against
from fairlead.run.afterwards.finished import open_finished, read_tests
from fairlead.run.afterwards.fork import enter_project, get_location
from fairlead.run.afterwards.revision import has_same_start, keep_findings, store_verdict
from fairlead.run.arguments import AgentFunction, EnvironmentFactory
from fairlead.run.ending.save import save_measurements
from fairlead.run.inputs.command import describe_follow_up
from fairlead.run.monitoring.response_check import ResponseCheck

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
    are. `settings` may name a `train.metric` or a `train.judge`.

    The other arguments are the Python objects that `train` was given, if any. `model` must have its starting weights.

    Raises:
        FairleadError: if the run has not finished, has nothing to compare, or its inputs have changed.
    """
    target = read_run(Path(run))
    directory = RunDirectory.open(target.trained_in)
    tests = read_tests(directory, settings)

    # No checkpoints lead from the start to the model of a chain of runs, to a repaired one, or to that in `best/`.
    is_best = directory.path.name == directory.best.name
    if is_best or target.is_repaired or not has_same_start(target, read_run(directory.path)):
        _check_saved_model(RunDirectory(target.path), tests)
        return read_verdict(target.path).as_dict()

    sources = {"model": model, "tokenizer": tokenizer, "data": data, "eval_data": eval_data}
    episodes = {"tools": tools, "environment_factory": environment_factory, "agent": agent}
    folder = target.path.resolve()  # The run is opened in the folder from which it was started.
    with open_finished("check", directory, tests, sources, reward, reward_tokenizer, episodes) as finished:
        stage = finished.stage
        full_check = ResponseCheck(stage, finished.candidates.use, is_full=True, saved={finished.saved: stage.folder})
        _, verdicts = finished.compare([], full_check)
        judged = verdicts.judge_saved(best=None)

        if not judged.verdict.is_usable and finished.verdict.kept is None:
            judged.verdict.salvage = describe_follow_up("salvage", RunDirectory(stage.folder))
        finished.replace_verdict(judged)
        return stage.ranks.broadcast(lambda: read_verdict(folder).as_dict())


def _check_saved_model(directory: RunDirectory, tests: Mapping[str, Any]) -> None:
    update_moved_paths(directory)
    recipe = directory.read_recipe()
    with (
        enter_project(directory.path, get_location(recipe, directory)) as folder,
        RunDirectory(folder).lock(),
        TemporaryDirectory(dir=folder, prefix=".writing-") as scratch,
    ):
        earlier = read_verdict(folder)
        origin = recipe["model"]["path"]
        judged = judge_against(folder, origin, Path(scratch), earlier.user_metric, tests=tests, is_full=True)
        if not judged.verdict.is_usable and read_run(folder).trained_in != folder and earlier.kept is None:
            judged.verdict.salvage = describe_follow_up("salvage", RunDirectory(folder))
        save_measurements(RunDirectory(folder), judged)
        store_verdict(folder, keep_findings(earlier, judged.verdict))

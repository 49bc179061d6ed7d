"""Goes back to the last sound weights of a finished run, and saves them next to its own model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from fairlead.results.diagnostics.outcome import SavedModel, read_verdict
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.diagnostics.selection import list_alternatives
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.run.afterwards.finished import FinishedRun, open_finished, read_tests
from fairlead.run.arguments import AgentFunction, EnvironmentFactory, read_settings
from fairlead.run.ending.save import JudgedModel, save_as_run
from fairlead.run.monitoring.response_check import ResponseCheck, can_check_responses
from fairlead.training.checkpoint import list_kept_steps

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def salvage(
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
) -> Path | None:
    """Search a finished run for weights that are undamaged and better than its start, and save them as `best/`.

        best = fairlead.salvage("runs/dpo")

    It tries the kept checkpoints, and then 75, 50 and 25 % of the whole update. The run's `model/` stays as it is, and
    its verdict says what was found. Returns the folder of the new model, or None if there is no better one. A
    model that an earlier search has saved is never replaced. `settings` may name a `train.metric` or a `train.judge`.

    The other arguments are the Python objects that `train` was given, if any. `model` must have its starting weights.

    Raises:
        FairleadError: if the run has not finished, has nothing to compare, or its inputs have changed.
    """
    directory = RunDirectory.open(read_run(Path(run)).trained_in)
    earlier = read_verdict(directory.path)
    if (earlier.kept or earlier.recommends_best) and RunDirectory(directory.best).summary.is_file():
        return directory.best

    tests = read_tests(directory, read_settings(settings))
    sources = {"model": model, "tokenizer": tokenizer, "data": data, "eval_data": eval_data}
    episodes = {"tools": tools, "environment_factory": environment_factory, "agent": agent}
    with open_finished("salvage", directory, tests, sources, reward, reward_tokenizer, episodes) as finished:
        judged, is_found = _select_and_save(finished)
        finished.add_measurement(judged)
        if is_found:
            finished.candidates.remove(kept_step=finished.saved.step)
    return directory.best if is_found else None


def _select_and_save(run: FinishedRun) -> tuple[JudgedModel, bool]:
    """Return the new verdict on the run's own model, and whether a better one was saved."""
    stage = run.stage
    directory = RunDirectory(stage.folder)

    # The search reads as many responses as the check that has led to the verdict.
    responses = run.sections.responses
    check = None
    if responses is not None or can_check_responses(stage):
        is_full = bool(responses and responses.coverage and responses.coverage.is_full)
        check = ResponseCheck(stage, run.candidates.use, is_full=is_full)

    checkpoint_steps = stage.ranks.broadcast(lambda: list_kept_steps(directory.checkpoints))
    steps = [*run.candidates.list_steps(), *filter(run.candidates.has_checkpoint, checkpoint_steps)]
    selected, verdicts = run.compare(list_alternatives(run.saved, steps), check)
    if selected == run.saved:
        return verdicts.judge_saved(best=None), False

    best = verdicts.judge(selected, directory.best)
    text = f"The saved model is that of {selected.describe()}."
    best.findings.sections.selection = SavedModel(selected.step, selected.scale, text)
    with run.candidates.use(selected):
        save_as_run(directory, directory.best, stage, best)
    return verdicts.judge_saved(best), True

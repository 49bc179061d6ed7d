"""Checks the responses of a finished run's model to all prompts, and replaces its verdict."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from fairlead.results.diagnostics.runs import read_run
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.run.afterwards.finished import open_finished
from fairlead.run.arguments import AgentFunction, EnvironmentFactory
from fairlead.run.ending.save import save_judgement
from fairlead.run.inputs.command import describe_follow_up
from fairlead.run.monitoring.response_check import ResponseCheck

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def check(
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
    agent: AgentFunction | None = None,
) -> dict[str, Any]:
    """Run the full response check on a finished run, and return its new verdict.

        verdict = fairlead.check("runs/dpo")

    It reads all `train.check_prompts` prompts of each set, or 128 if the run had no check. The verdict replaces the one
    in summary.json and in the model card. The weights stay as they are.

    The other arguments are the Python objects that `train` was given, if any. `model` must have its starting weights.

    Raises:
        FairleadError: if the run has not finished, has nothing to compare, or its inputs have changed.
    """
    directory = RunDirectory.open(read_run(Path(run)).trained_in)
    sources = {"model": model, "tokenizer": tokenizer, "data": data, "eval_data": eval_data}
    episodes = {"tools": tools, "environment_factory": environment_factory, "agent": agent}
    with open_finished("check", directory, sources, reward, reward_tokenizer, episodes) as finished:
        stage = finished.stage
        full_check = ResponseCheck(stage, finished.candidates.use, is_full=True, saved={finished.saved: stage.folder})
        _, verdicts = finished.compare([], full_check)
        judged = verdicts.judge_saved(best=None)

        verdict = judged.verdict
        verdict.kept = finished.verdict.kept
        if not verdict.is_usable and verdict.kept is None:
            verdict.salvage = describe_follow_up("salvage", RunDirectory(stage.folder))
        finished.replace_verdict(verdict)
        if stage.ranks.is_main_process:
            save_judgement(RunDirectory(stage.folder), judged)
        return stage.ranks.broadcast(verdict.as_dict)

"""Asks the judge or the reward in `train.judge` whether a model's responses are better than the starting model's."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import chain
from pathlib import Path

from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, FairleadError, Interrupted, MemoryLimitError, describe_error
from fairlead.models.loading.folders import list_chain
from fairlead.models.loading.pretrained import read_config
from fairlead.results.diagnostics.defects import ParsedResponse
from fairlead.results.diagnostics.statistics import correctness
from fairlead.results.tracking.results import get_run_folder
from fairlead.rollout.pairwise_judge import Contest, Judge, as_text
from fairlead.rollout.rewards import open_reward, sources
from fairlead.rollout.rewards.settings import RewardLike, model_paths
from fairlead.types import Prompt, Reward, Rollout
from fairlead.utils.devices import is_out_of_memory, release_memory, release_optional_memory

JUDGE_KEYS = ("judge", "model", "rubric")


def create_pairwise_judge(recipe: Recipe) -> Judge | None:
    """Return the LLM judge that the setting names, or None if it names a reward. Nothing is sent yet.

    Raises ConfigError if the setting is neither, or if it is the reward that the run optimises.
    """
    source = recipe.train.judge
    if isinstance(source, str) and source.startswith(("http://", "https://")):
        return Judge(source)
    if isinstance(source, Mapping) and "judge" in source:
        if unknown := sorted(source.keys() - JUDGE_KEYS):
            raise ConfigError(f"train.judge has the unknown key {unknown[0]!r}", hint=f"use {', '.join(JUDGE_KEYS)}")
        return Judge(source["judge"], model=source.get("model"), rubric=source.get("rubric"))

    refuse_trained_reward("train.judge", source, recipe.common.reward)
    return None


def refuse_trained_reward(setting: str, source: RewardLike | None, trained: RewardLike | None) -> None:
    """Raise ConfigError if the reward that should test a run is one that it optimises."""
    folders = [{get_run_folder(Path(path)).resolve() for path in model_paths(each)} for each in (source, trained)]
    if folders[0] & folders[1] or any(each in sources(trained) for each in sources(source)):
        raise ConfigError(
            f"{setting}={source} is a reward that the run optimises, so it would only confirm itself",
            hint="remove it, or name a function, an LLM judge or a reward model that the run does not train on",
        )


def check_reward(stage: RunContext) -> None:
    """Raise an error if the reward in `train.judge` does not exist. The weights of a model are not loaded yet."""
    for source in sources(stage.recipe.train.judge):
        paths = model_paths(source)
        for path in paths:
            read_config(list_chain(path)[-1], "sequence classifier")
        if not paths:
            open_reward(source, stage.renderer, device=stage.models.device)


class ContentJudge:
    """Each rank sends its own responses to the judge. If the judge fails, the run continues without it."""

    def __init__(self, stage: RunContext) -> None:
        self._stage = stage
        self._pairwise = create_pairwise_judge(stage.recipe)
        self.name = "the independent reward" if self._pairwise is None else "the judge"
        self.failure = ""

    def compare(
        self, prompts: Sequence[Prompt], ours: Sequence[ParsedResponse], theirs: Sequence[ParsedResponse]
    ) -> list[float | None]:
        """Return 1 where our response is better, 0.5 for a tie, 0 where it is worse, and None without a decision."""
        ranks = self._stage.ranks
        share = ranks.split_range(len(prompts))
        own = slice(share.start, share.stop)
        wins: list[float | None] = [None] * len(share)
        if share and not self.failure:
            try:
                with ranks.announce_busy():
                    wins = self._compare_share(prompts[own], ours[own], theirs[own])
            except Interrupted:
                raise
            except Exception as error:
                self.failure = error.message if isinstance(error, FairleadError) else describe_error(error)

        self.failure = next(filter(None, ranks.gather(self.failure)), "")
        return list(chain.from_iterable(ranks.gather(wins)))

    def _compare_share(
        self, prompts: Sequence[Prompt], ours: Sequence[ParsedResponse], theirs: Sequence[ParsedResponse]
    ) -> list[float | None]:
        if self._pairwise is not None:
            requests = [as_text(each.prompt) for each in prompts]
            contests = list(map(Contest, requests, map(_show_reply, ours), map(_show_reply, theirs)))
            return [result.win for result in self._pairwise(contests, progress=self._stage.progress)]

        renderer = self._stage.renderer
        new, old = (self._reward(build_rollouts(renderer, prompts, side)) for side in (ours, theirs))
        wins = correctness([score - other for score, other in zip(new.values, old.values, strict=True)])
        unscored = {*new.missing, *old.missing}
        return [None if index in unscored else float(win) for index, win in enumerate(wins)]

    @cached_property
    def _reward(self) -> Reward:
        assert self._stage.recipe.train.judge is not None
        return open_judging_reward(self._stage, self._stage.recipe.train.judge)


def open_judging_reward(stage: RunContext, source: RewardLike) -> Reward:
    """The memory plan leaves this model out, because it reads only a few hundred responses after training."""
    while True:
        try:
            return open_reward(source, stage.renderer, device=stage.models.device)
        except Exception as error:
            if not is_out_of_memory(error):
                raise
        if not release_optional_memory():
            raise MemoryLimitError(
                "its reward model does not fit next to the policy; `fairlead evaluate` can apply it afterwards"
            )
        release_memory()


def build_rollouts(renderer: Renderer, prompts: Sequence[Prompt], responses: Sequence[ParsedResponse]) -> list[Rollout]:
    return [
        build_rollout(renderer, prompt, each.prompt_tokens, each.text, finished=each.finished)
        for prompt, each in zip(prompts, responses, strict=True)
    ]


def build_rollout(
    renderer: Renderer, prompt: Prompt, prompt_ids: Sequence[int], text: str, *, finished: bool
) -> Rollout:
    ids = renderer.sampled_ids(prompt, text, finished=finished)
    return Rollout(prompt, tuple(prompt_ids), ids, (), finished, text)


def _show_reply(response: ParsedResponse) -> str:
    """The judge reads what a user would get, and not the reasoning."""
    return "\n".join(filter(None, [response.answer, *response.calls]))

"""Loads a reward from its settings or from a Python object, and combines several rewards into a weighted sum."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from fairlead.config import ModelSection
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError
from fairlead.models.loading.folders import find_base, find_base_origin, resolve_folder
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.models.lora.saved import StartAdapter
from fairlead.models.roles import Models
from fairlead.rollout.rewards.calls import load_function
from fairlead.rollout.rewards.classifier import LabelReward
from fairlead.rollout.rewards.environment import EnvironmentReward
from fairlead.rollout.rewards.functions import FunctionScorer, RuleScorer, TextReward
from fairlead.rollout.rewards.http import HttpScorer
from fairlead.rollout.rewards.judge import JudgeReward
from fairlead.rollout.rewards.loaded import LoadedReward
from fairlead.rollout.rewards.reward_model import (
    ClassifierReward,
    EnsembleReward,
    ModelReward,
    is_trained_reward,
    load_classifier,
    make_names_unique,
    open_model,
)
from fairlead.rollout.rewards.settings import (
    FunctionSource,
    JudgeSource,
    ModelSource,
    ObjectSource,
    RewardLike,
    RuleSource,
    UrlSource,
    describe_reward,
    is_learned,
    model_paths,
    sources,
)
from fairlead.rollout.rewards.trl_rows import get_trl_columns
from fairlead.rollout.rewards.validate import fill_missing, fill_unscored
from fairlead.types import Prompt, Ranks, Reward, Rollout, Scores


def open_reward(
    source: RewardLike,
    renderer: Renderer,
    *,
    device: torch.device,
    models: Models | None = None,
    get_state: Callable[[], Any] | None = None,
    judge_cache: Path | None = None,
) -> Reward:
    """Load a reward from a `RewardSource`, a function or a loaded model, or from a list of these.

    Args:
        renderer: the policy's renderer, which turns prompts into text.
        models: the policy's models. A reward adapter can share their base model.
        get_state: returns the ``trainer_state`` that is passed to TRL reward functions.
        judge_cache: the file in which an LLM judge keeps its replies.

    Raises:
        ConfigError, ModelError: if a source cannot be loaded.
    """
    specs = sources(source)
    if not specs:
        raise ConfigError(f"the list of rewards is empty: {source!r}", hint="pass at least one reward")
    rewards = [
        JudgeReward(spec, renderer, judge_cache)
        if isinstance(spec, JudgeSource)
        else _load_source(spec, renderer, device, models, get_state)
        for spec in specs
    ]
    for reward in rewards:
        for model in reward.members if isinstance(reward, EnsembleReward) else [reward]:
            if isinstance(model, ModelReward | LoadedReward):
                model.policy_renderer = renderer
    weights = [1.0 if callable(spec) else spec.weight for spec in specs]
    return rewards[0] if len(rewards) == 1 and weights == [1.0] else WeightedReward(rewards, weights)


def _load_source(
    source: ModelSource | FunctionSource | RuleSource | UrlSource | Callable[..., Any],
    renderer: Renderer,
    device: torch.device,
    models: Models | None,
    get_state: Callable[[], Any] | None,
) -> Reward:
    match source:
        case LoadedReward() | EnvironmentReward():
            return source
        case torch.nn.Module() if hasattr(source, "config"):
            return LoadedReward(source)
        case ModelSource():
            return _load_model_source(source, renderer, device, models)
        case ObjectSource() if is_learned(source):
            return _load_source(source.function, renderer, device, models, get_state)
        case FunctionSource():
            function = source.function if isinstance(source, ObjectSource) else load_function(source.function)
            return TextReward(
                FunctionScorer(function, source.called, renderer.tokenizer, source, get_state), source.called, renderer
            )
        case RuleSource():
            return TextReward(
                RuleScorer(source, source.called, renderer.reasoning_format.tags), source.called, renderer
            )
        case UrlSource():
            return TextReward(HttpScorer(source), source.called, renderer)
        case _:
            name = describe_reward(source)
            return TextReward(FunctionScorer(source, name, renderer.tokenizer, None, get_state), name, renderer)


def _load_model_source(source: ModelSource, renderer: Renderer, device: torch.device, models: Models | None) -> Reward:
    if not isinstance(source.path, str):
        limits = source.model_dump(include={"max_length", "batch_size"})
        members = [
            open_model(path, device=device, models=models, options=ModelSource(path=path, **limits))
            for path in source.path
        ]
        return EnsembleReward(members, source)
    if is_trained_reward(source.path):
        return open_model(source.path, device=device, models=models, options=source)
    origin, model = load_classifier(source.path, device)
    has_classifier_options = any(option is not None for option in (source.label, source.use, source.inputs))
    if hasattr(model, "score") and model.config.num_labels == 1 and not has_classifier_options:
        return ClassifierReward(origin, model, device, options=source)
    return LabelReward(origin, model, renderer, source)


class WeightedReward:
    """The weighted sum of several rewards.

    `Scores.parts` contains each reward's unweighted scores as NAME, and that reward's own parts as NAME/PART.
    """

    def __init__(self, rewards: Sequence[Reward], weights: Sequence[float]) -> None:
        self.rewards = rewards
        self._weights = weights
        self._names = make_names_unique([reward.name for reward in rewards])
        self.name = " + ".join(self._names)

    @property
    def weights(self) -> dict[str, float]:
        """The weight of each reward, by its name in `Scores.parts`."""
        return dict(zip(self._names, self._weights, strict=True))

    def select(self, indices: Sequence[int]) -> WeightedReward:
        """Return the sum of some of the rewards, which keep their names."""
        selected = WeightedReward([self.rewards[i] for i in indices], [self._weights[i] for i in indices])
        selected._names = [self._names[i] for i in indices]
        return selected

    def check(self, columns: Collection[str]) -> None:
        for reward in self.rewards:
            if isinstance(reward, TextReward | WeightedReward):
                reward.check(columns)

    def __call__(self, rollouts: Sequence[Rollout], ranks: Ranks | None = None) -> Scores:
        ranks = ranks or Ranks()
        results = [
            reward.score_applicable(rollouts, ranks)
            if isinstance(reward, TextReward)
            else call_reward(reward, rollouts, ranks)
            for reward in self.rewards
        ]
        # As 0, a missing score would be the best one of a negative reward, and the policy would learn to cause it.
        results = [
            fill_unscored(scores, rollouts, ranks) if any(ranks.gather(bool(scores.missing))) else scores
            for scores in results
        ]
        if not rollouts:
            return Scores(())

        values = tuple(map(self._sum, zip(*(scores.values for scores in results), strict=True)))
        parts: dict[str, tuple[float, ...]] = {}
        for name, scores in zip(self._names, results, strict=True):
            parts |= {name: scores.values} | {f"{name}/{part}": column for part, column in scores.parts.items()}
        if all(scores.tokens is None for scores in results):
            missing = tuple(sorted(set(results[0].missing).intersection(*(scores.missing for scores in results))))
            return fill_missing(Scores(values, parts=parts, missing=missing), rollouts)
        dense = zip(*(_get_token_rewards(scores, rollouts) for scores in results), strict=True)
        tokens = tuple(tuple(map(self._sum, zip(*by_reward, strict=True))) for by_reward in dense)
        return Scores(tuple(map(sum, tokens)), tokens, parts)

    def _sum(self, values: Sequence[float]) -> float:
        return sum(weight * value for weight, value in zip(self._weights, values, strict=True))


def call_reward(reward: Reward, rollouts: Sequence[Rollout], ranks: Ranks) -> Scores:
    """Score this rank's share of a batch, which may be empty. All ranks must call this together."""
    if isinstance(reward, TextReward | WeightedReward):
        return reward(rollouts, ranks)
    return reward(rollouts) if rollouts else Scores(())


def score_share(reward: Reward, rollouts: Sequence[Rollout], ranks: Ranks) -> list[float]:
    """Return the values of `call_reward`, with the missing ones filled in."""
    return list(fill_missing(call_reward(reward, rollouts, ranks), rollouts, ranks).values)


def check_prompts(reward: Reward, prompts: Sequence[Prompt]) -> None:
    """Raise an error if the prompts lack a column that the reward needs, or have an answer that it cannot read."""
    for part in reward.rewards if isinstance(reward, WeightedReward) else [reward]:
        if isinstance(part, TextReward) and prompts:
            is_trl = isinstance(part.scorer, FunctionScorer) and part.scorer.is_trl
            rows = (get_trl_columns(prompt) if is_trl else prompt.columns for prompt in prompts)
            part.check({name for row in rows for name in row})
            if isinstance(part.scorer, RuleScorer | FunctionScorer):
                part.scorer.check_rows(prompts)


def _get_token_rewards(scores: Scores, rollouts: Sequence[Rollout]) -> Sequence[tuple[float, ...]]:
    """Return one reward per token. The score of a whole response is assigned to its last token."""
    if scores.tokens is not None:
        return scores.tokens
    return [
        (*[0.0] * (len(rollout.response_ids) - 1), value)
        for rollout, value in zip(rollouts, scores.values, strict=True)
    ]


# --- sharing the policy's base model ---------------------------------------------------------------------------------


class Sharing(NamedTuple):
    """A reward's adapter on the policy's base model, or else the reason why there is none."""

    adapter: StartAdapter | None = None
    obstacle: str = ""


def shared_reward(source: Any, section: ModelSection) -> Sharing:
    """Return the adapter of the first reward run that can share the policy's base model.

    Raises ConfigError if there is none although `model.roles` is `shared`.
    """
    reasons: list[str] = []
    paths = model_paths(source)
    for path in paths:
        outcome = _find_shared_adapter(path, section)
        if outcome.adapter is not None:
            return outcome
        reasons.append(outcome.obstacle)
    if reasons and section.roles == "shared":
        raise ConfigError(
            f"model.roles=shared, but the reward {paths[0]} cannot share the policy's base model: {reasons[0]}",
            hint="set model.roles=auto to load it separately",
        )
    return Sharing(obstacle=reasons[0] if reasons else "")


def _find_shared_adapter(path: str, section: ModelSection) -> Sharing:
    folder = resolve_folder(path)
    if folder is None or not (folder / "adapter_config.json").is_file():
        return Sharing(obstacle="it is a full model, not an adapter")
    if section.roles == "separate":
        return Sharing(obstacle="model.roles=separate")
    if section.adapter is None or section.path is None:
        return Sharing(obstacle="the policy is not an adapter on a saved base model")
    policy_base = find_base_origin(section.path)
    reward_base = find_base(folder)
    is_same_path = Path(policy_base).resolve() == Path(reward_base).resolve()
    if is_same_path or (weights_sha256(policy_base) or policy_base) == weights_sha256(reward_base):
        return Sharing(StartAdapter.read(folder))
    return Sharing(obstacle=f"its base model is {reward_base}, but the policy's is {policy_base}")

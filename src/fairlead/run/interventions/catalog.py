"""Lists the interventions, and chooses those of a run from its settings. This module imports no torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from fairlead.algorithms import REGISTRY
from fairlead.algorithms.settings.online import SamplingSettings
from fairlead.algorithms.settings.tuning import get_tuning
from fairlead.config import Recipe
from fairlead.config.interventions import InterventionList
from fairlead.rollout.rewards.settings import is_reward_model, sources


@dataclass(frozen=True, slots=True)
class Job:
    """The settings and the Python arguments of a run, which are known before anything is loaded."""

    recipe: Recipe
    objects: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The objects that were passed through the Python API."""

    @property
    def is_online(self) -> bool:
        return isinstance(self.recipe.settings, SamplingSettings)

    @property
    def is_custom(self) -> bool:
        return self.recipe.algorithm not in REGISTRY

    @property
    def rewards(self) -> list[Any]:
        return sources(self.objects.get("reward", self.recipe.common.reward)) if self.is_online else []

    @property
    def has_reward_model(self) -> bool:
        return any(map(is_reward_model, self.rewards))

    @property
    def has_only_reward_models(self) -> bool:
        """Whether no function, rule, server, judge, environment or agent says what the user wants."""
        common = self.recipe.common
        has_environment = any(
            self.objects.get(name, getattr(common, name)) for name in ("environment_factory", "agent")
        )
        return self.has_reward_model and all(map(is_reward_model, self.rewards)) and not has_environment

    @property
    def has_budget(self) -> bool:
        return self.recipe.optim.kl_budget is not None or self.recipe.auto.get("optim.kl_budget") == "auto"

    @property
    def is_steerable(self) -> bool:
        return "optim.learning_rate" in self.recipe.auto and (self.is_online or self.has_budget)


Obstacle = Callable[[Job], str | None]
"""Returns why an intervention cannot apply to a job, or None."""


@dataclass(frozen=True, slots=True)
class Entry:
    changes: Literal["reward", "loss", "rate", "length", "weights"]
    summary: str
    """For the reward and the loss, this follows "with". For the others, it follows "the run"."""
    find_obstacle: Obstacle
    needs_reference: bool = False


def _require(condition: Callable[[Job], object], requirement: str) -> Obstacle:
    return lambda job: None if condition(job) else f"it needs {requirement}"


def _lacks_likelihood(job: Job) -> bool:
    tuning = get_tuning(job.recipe.settings)
    return job.is_custom or (tuning.is_contrastive and not tuning.has_likelihood_term(job.recipe.settings))


def _samples_by_itself(job: Job) -> bool:
    return job.is_online and not job.recipe.vllm_servers and job.recipe.common.teacher is None


def _check_reward_term(job: Job) -> str | None:
    if getattr(job.recipe.settings, "scale", None) == "per_reward":
        return "it changes the sum of the rewards, which scale=per_reward does not use"
    return _ONLINE(job)


_ONLINE = _require(lambda job: job.is_online, "an algorithm that samples responses and scores them")

CATALOG: dict[str, Entry] = {
    "reward_bound": Entry("reward", "a bound on the score", _check_reward_term),
    "repetition_penalty": Entry("reward", "a penalty for repetition", _check_reward_term),
    "off_topic_penalty": Entry("reward", "a penalty for ignoring the prompt", _check_reward_term, needs_reference=True),
    "unfinished_penalty": Entry("reward", "a penalty for not ending", _check_reward_term),
    "formatting_penalty": Entry("reward", "a penalty for excess formatting", _check_reward_term),
    "preferred_likelihood": Entry(
        "loss",
        "a likelihood term for the preferred responses",
        _require(_lacks_likelihood, "DPO, SimPO, KTO or BCO, without an SFT term of your own"),
    ),
    "retention": Entry("loss", "a KL term that keeps the responses to other prompts", lambda _: None),
    "kl_steering": Entry(
        "rate",
        "adapts the learning rate to optim.kl_budget",
        _require(lambda job: job.is_steerable, "optim.learning_rate=auto and, offline, optim.kl_budget"),
    ),
    "growing_length_limit": Entry(
        "length",
        "raises the length limit if more and more responses are cut off",
        _require(_samples_by_itself, "an online algorithm without vLLM servers or a teacher"),
    ),
    "early_stopping": Entry(
        "length",
        "ends when the best metric has stopped improving",
        _require(lambda job: job.recipe.train.early_stopping_patience, "train.early_stopping_patience"),
    ),
    "stop_when_overoptimised": Entry("length", "ends and saves its last sound weights if it goes bad", _ONLINE),
    "save_best": Entry("weights", "saves the checkpoint with the best metric", lambda _: None),
}


def _list_defaults(job: Job) -> set[str]:
    """Return the interventions that `train.safeguards` and the automatic settings stand for."""
    recipe = job.recipe
    names: set[str] = set()
    if job.is_steerable:
        names.add("kl_steering")
    if any(key.endswith(".max_new_tokens") for key in recipe.auto):
        names.add("growing_length_limit")
    if not recipe.train.safeguards:
        return names

    names.add("preferred_likelihood")
    if job.has_reward_model:
        names.add("reward_bound")
    # A penalty acts on the whole response, so it could oppose any part of the reward that is not a reward model.
    if job.has_only_reward_models:
        names |= {"repetition_penalty", "off_topic_penalty", "unfinished_penalty", "formatting_penalty"}
        if get_stop_setting(recipe) == "auto":
            names.add("stop_when_overoptimised")
    return names


def get_stop_setting(recipe: Recipe) -> bool | str:
    return getattr(recipe.settings, "stop_when_overoptimised", False)


def _list_requested(recipe: Recipe) -> set[str]:
    """Return the interventions that a setting of their own asks for. No generic recipe has one of these."""
    switches = {
        "retention": recipe.train.retention,
        "early_stopping": recipe.train.early_stopping_patience is not None,
        "stop_when_overoptimised": get_stop_setting(recipe) is True,
        "save_best": recipe.train.save_best,
    }
    return {name for name, is_on in switches.items() if is_on}


def choose_interventions(job: Job) -> list[str]:
    """Return the names of a run's interventions, in their order. Some may yet find that they do not apply."""
    listed = InterventionList.parse(job.recipe.train.interventions)
    names = listed.apply(_list_defaults(job), _list_requested(job.recipe))
    return [name for name in names if CATALOG[name].find_obstacle(job) is None]


def needs_reference(job: Job) -> bool:
    return any(CATALOG[name].needs_reference for name in choose_interventions(job))


def warn_of_obstacles(job: Job) -> list[str]:
    """Return a warning for each intervention that the user has named, but that the run cannot have."""
    named = InterventionList.parse(job.recipe.train.interventions).added
    obstacles = {name: CATALOG[name].find_obstacle(job) for name in sorted(named)}
    return [describe_obstacle(name, obstacle) for name, obstacle in obstacles.items() if obstacle]


def describe_obstacle(name: str, obstacle: str) -> str:
    return f"the intervention {name} does not apply to this run: {obstacle}"

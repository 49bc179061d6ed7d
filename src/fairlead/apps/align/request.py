"""Sorts the settings of `fairlead align` into its own, those of all stages and those of one stage."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.algorithms import REGISTRY, get_settings_class
from fairlead.config import Recipe
from fairlead.config.files import suggest
from fairlead.config.resolve import load_recipe
from fairlead.errors import ConfigError

if TYPE_CHECKING:
    from fairlead.apps.align.stage import Stage

ONLINE_METHODS = ("ppo", "grpo", "rloo", "reinforce", "raft")
PAIRWISE_METHODS = ("dpo", "simpo", "orpo", "cpo")
UNPAIRED_METHODS = ("kto", "bco")
METHODS = (*ONLINE_METHODS, *PAIRWISE_METHODS, *UNPAIRED_METHODS, "sft")
USAGE = "run `fairlead align model.path=MODEL data.path=FILE`"


@dataclass(frozen=True, slots=True)
class Request:
    """The settings of `fairlead align`. A field is None if the planner should choose its value."""

    folder: Path
    method: str | None
    sft: bool | None
    reward: Any
    shared: dict[str, Any]
    """The settings of all stages, by dotted key."""
    by_stage: dict[str, dict[str, Any]]
    agent: str | None = None

    @property
    def model(self) -> str:
        return self.shared["model.path"]

    def get_own_settings(self, stage: Stage) -> dict[str, Any]:
        """The judge is a reward model too, so it gets the settings of the stage `reward` unless it has others."""
        return self.by_stage.get(stage.recipe, {}) | self.by_stage.get(stage.name, {})

    def build_recipe(self, changes: Mapping[str, Any] = {}) -> Recipe:
        """Return a recipe that reads and splits the data as the stages will."""
        return load_recipe("dpo", {**self.shared, **changes}, settings_of=get_settings_class).recipe


def read_request(settings: Mapping[str, Any]) -> Request:
    """Raises ConfigError if the model or the data are missing, or if a setting is unknown or invalid."""
    remaining: dict[str, Any] = {}
    for key, value in settings.items():
        is_section = isinstance(value, Mapping) and key in Recipe.model_fields
        remaining |= {f"{key}.{name}": each for name, each in value.items()} if is_section else {key: value}

    method = remaining.pop("method", remaining.pop("algorithm", None))
    if method not in (None, "auto", *METHODS):
        raise ConfigError(f"method={method} is unknown", hint=suggest(str(method), METHODS))
    sft = remaining.pop("sft", None)
    if not isinstance(sft, bool) and sft not in (None, "auto"):
        raise ConfigError(f"sft={sft} is invalid", hint="use sft=true or sft=false")
    reward = remaining.pop("reward", None)
    agent = remaining.pop("agent", None)
    for key in ("model.path", "data.path"):
        if not remaining.get(key):
            raise ConfigError(f"{key} is not given", hint=USAGE)

    shared, by_stage = _sort_by_stage(remaining)
    for name in ONLINE_METHODS:  # As in `fairlead train`, grpo.reward=... names both the reward and its method.
        if f"{name}.reward" in by_stage.get(name, {}):
            reward = by_stage[name].pop(f"{name}.reward")
            method = method or name
        if f"{name}.agent" in by_stage.get(name, {}):
            agent = by_stage[name].pop(f"{name}.agent")
            method = method or name

    run = load_recipe("dpo", shared, settings_of=get_settings_class).recipe.run
    return Request(
        folder=Path(run.directory) / (run.name or "align"),
        method=None if method == "auto" else method,
        sft=None if sft == "auto" else sft,
        reward=reward,
        shared={key: value for key, value in shared.items() if not key.startswith("run.")},
        by_stage=by_stage,
        agent=agent,
    )


def _sort_by_stage(settings: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """A stage is named after its algorithm, so `ppo.kl_coef` and `ppo.train.steps` both belong to the stage ppo."""
    shared: dict[str, Any] = {}
    by_stage: dict[str, dict[str, Any]] = {}
    for key, value in settings.items():
        stage, _, setting = key.removeprefix("stages.").partition(".")
        if not setting or not (stage in REGISTRY or key.startswith("stages.")):
            shared[key] = value
            continue
        has_section = setting.partition(".")[0] in (*Recipe.model_fields, stage)
        by_stage.setdefault(stage, {})[setting if has_section else f"{stage}.{setting}"] = value
    return shared, by_stage

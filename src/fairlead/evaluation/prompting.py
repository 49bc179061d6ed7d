"""How a run reads rows and asks its model. `evaluate`, `compare` and `generate` do the same, unless told otherwise."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic import Field

from fairlead.algorithms import find
from fairlead.algorithms.shared.episodes import create_toolbox
from fairlead.config import DataSection, Recipe
from fairlead.config.files import suggest
from fairlead.config.resolve import load_recipe
from fairlead.data.formats import RecordType
from fairlead.errors import ConfigError
from fairlead.results.diagnostics.user_metric import read_record
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import resolve_recipe_path
from fairlead.results.tracking.run_directory import IN_MEMORY
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.settings import EpisodeSettings
from fairlead.types import Sampling
from fairlead.utils import messages

MAX_NEW_TOKENS = 64
"""The length limit of a response if neither a run nor the user has one."""
READING = ("format", "columns", "labels", "ignore_columns", "image_folder", "skip_broken_images")
"""The settings of the section `data` that decide how a row is read."""
RENDERING = ("template", "chat_template_kwargs", "system_prompt", "image_size", "truncate_prompts")
"""Those that decide how its prompt is shown to the model."""
PLAYERS = ("tools", "environment_factory", "agent")
"""The settings that turn responses into episodes."""
METRIC = "train.metric"


class ResponseSettings(EpisodeSettings):
    max_new_tokens: int | None = Field(default=None, ge=1)
    stop: tuple[str, ...] = ()


SETTINGS = (*(f"data.{name}" for name in (*READING, *RENDERING)), METRIC, *ResponseSettings.model_fields)
"""The settings with which a user overrides a run's."""


@dataclass(frozen=True, slots=True)
class Prompting:
    """The settings of a run that decide what its model is asked, and how a response is tested."""

    directory: RunDirectory | None = None
    """The run, or None if these are the defaults."""
    data: DataSection = field(default_factory=DataSection)
    responses: ResponseSettings = field(default_factory=ResponseSettings)
    metric: Any = None
    record: RecordType | None = None
    """The type of record that the run was trained on."""
    unavailable: tuple[str, ...] = ()
    """The `PLAYERS` that the run had, but that cannot be imported from here."""
    imports_code: bool = True
    """False for a merged or exported model. Unlike a run, a model folder must never make Fairlead execute code."""
    given: frozenset[str] = frozenset()
    """The `SETTINGS` that the user has overridden."""

    @classmethod
    def read(cls, directory: RunDirectory, recipe: Recipe, *, imports_code: bool = True) -> Prompting:
        """Return the record of a finished run, whose resolved ``recipe`` is given."""
        folder = recipe.data.image_folder
        data = recipe.data.model_copy(update={"image_folder": folder and resolve_recipe_path(directory.path, folder)})

        stored: dict[str, Any] = {}
        if recipe.settings is not None:
            stored = recipe.settings.model_dump(include={*ResponseSettings.model_fields})
        raised_limit = _read_raised_limit(directory)
        if raised_limit:
            stored["max_new_tokens"] = raised_limit

        inputs = directory.read_manifest().get("inputs") or {}
        unavailable = tuple(
            name
            for name in PLAYERS
            if inputs.get(name, {}).get("path") == IN_MEMORY or (stored.get(name) and not imports_code)
        )
        if unavailable:  # An episode with only some of its tools would be another task.
            stored = _remove_players(stored)
        responses = ResponseSettings(**stored)

        measured = read_record(directory.path)  # `fairlead check` may have applied another metric than the recipe's.
        metric = recipe.train.metric if measured is None else measured["source"]
        record = find(recipe.algorithm).record(recipe.settings)
        return cls(directory, data, responses, metric, record, unavailable, imports_code)

    def override(self, settings: Mapping[str, Any]) -> Prompting:
        """Apply the user's settings, by dotted key. Any of `PLAYERS` replaces all of them.

        Raises ConfigError for a key that is not in `SETTINGS`, or for an invalid value.
        """
        if not settings:
            return self
        given = frozenset(map(_find_setting, settings))

        # The settings are validated as a recipe, whose algorithm's section holds those of the responses.
        own = {_add_section(key): value for key, value in settings.items()}
        parsed = load_recipe({"algorithm": "responses"}, own, settings_of=lambda name: (name, ResponseSettings)).recipe

        data = {name: getattr(parsed.data, name) for name in (*READING, *RENDERING) if f"data.{name}" in given}
        data["chat_template_kwargs"] = self.data.chat_template_kwargs | parsed.data.chat_template_kwargs
        responses = self.responses.model_dump()
        unavailable = self.unavailable
        if not given.isdisjoint(PLAYERS):
            responses = _remove_players(responses)
            unavailable = ()

        return replace(
            self,
            data=self.data.model_copy(update=data),
            responses=ResponseSettings(**responses | parsed.settings.model_dump(include=set(given))),
            metric=parsed.train.metric if METRIC in given else self.metric,
            unavailable=unavailable,
            given=self.given | given,
        )

    @property
    def run(self) -> str:
        """The name of the run, or "" if there is none."""
        return "" if self.directory is None else self.directory.path.resolve().name

    @property
    def players(self) -> dict[str, Any]:
        """The tools, the environment or the agent, by the name of their setting."""
        return {name: value for name in PLAYERS if (value := getattr(self.responses, name))}

    @property
    def max_new_tokens(self) -> int:
        return self.responses.max_new_tokens or MAX_NEW_TOKENS

    def build_sampling(self, temperature: float, top_k: int = 0, top_p: float = 1.0) -> Sampling:
        """Return the sampling settings. A temperature of 0 is greedy."""
        if not temperature:
            return Sampling(self.max_new_tokens, top_k=1, stop=self.responses.stop)
        return Sampling(self.max_new_tokens, temperature, top_k, top_p, stop=self.responses.stop)

    def create_toolbox(self, objects: Mapping[str, Any] = {}) -> Toolbox | None:
        """Import the tools, the environment or the agent. Python ``objects`` replace all of the run's."""
        settings = self.responses
        if objects:
            settings = ResponseSettings(**_remove_players(settings.model_dump()))
        elif self.unavailable:
            messages.warn(
                f"warning: the run was trained with {' and '.join(self.unavailable)}, which the model does not get "
                "here; pass the same again to play episodes"
            )
        elif self.players and self.given.isdisjoint(PLAYERS):
            described = ", ".join(f"{name}={json.dumps(value)}" for name, value in self.players.items())
            messages.log(f"playing episodes as in training, with {described}; the setting tools=[] turns that off")
        return create_toolbox(Recipe(algorithm="responses", settings=settings), objects)


def _read_raised_limit(directory: RunDirectory) -> int | None:
    """Return the length limit that a run has grown to. The model in its `best/` was judged with the same one."""
    parent = RunDirectory(directory.path.resolve().parent)
    run = parent if parent.best == directory.path.resolve() and parent.recipe.is_file() else directory
    return run.read_json(run.summary.name).get("raised_limit") if run.summary.is_file() else None


def is_setting(key: str) -> bool:
    return any(f"{key}.".startswith(f"{setting}.") for setting in SETTINGS)


def _find_setting(key: str) -> str:
    """Return the one of `SETTINGS` that a key sets, in whole or in part."""
    if not is_setting(key):
        raise ConfigError(f"{key} is not a setting of evaluate and compare", hint=suggest(key, SETTINGS))
    return next(setting for setting in SETTINGS if f"{key}.".startswith(f"{setting}."))


def _add_section(key: str) -> str:
    if key.startswith(("data.", METRIC)):
        return key
    return f"responses.{key}"


def _remove_players(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in settings.items() if name not in PLAYERS}

"""Bookkeeping for settings whose value is `auto`. The rules for their values are in `run.settings.defaults`.

Fields of the schema always contain ordinary values. `Recipe.auto` maps each automatic setting to `auto` while it is
pending, and to the chosen value afterwards. A run's recipe.yaml contains the chosen values and repeats them in the
section `auto`, so a setting becomes explicit as soon as somebody changes its value.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, cast

from fairlead.config.schema import Recipe, Section
from fairlead.errors import ConfigError

AUTO = "auto"
COMMON_KEYS = ("data.eval_fraction", "optim.learning_rate", "optim.kl_budget", "train.batch_size", "train.steps")
FIXED_AUTO_VALUES: dict[str, Any] = {
    "epochs": 1,
    "early_stopping_rounds": None,
    "num_eval_prompts": 128,
    "num_samples": 4,
    "temperature": 1.0,
    "value_coef": 0.01,
    "head_init": "zero",
    "reward_scaling": "running",
    "reward_center": True,
}
"""What `auto` means for these settings of an algorithm, unless a rule has chosen another value."""
ALGORITHM_FIELDS = ("rollout_size", "generation_batch_size", "eval_samples", *FIXED_AUTO_VALUES)
ALGORITHM_FIELDS += ("desirable_weight", "undesirable_weight")
LIMIT_FIELDS = ("max_length", "max_new_tokens", "shard")
"""These are never `auto` in a recipe, but a run may change them if the user did not set them."""


def extract_automatic(
    settings: dict[str, Any], section: str, fields: Collection[str], overridden: Collection[str]
) -> dict[str, Any]:
    """Remove every `auto` from unvalidated settings, and return the content of `Recipe.auto`.

    ``section`` and ``fields`` describe the algorithm's own settings. ``overridden`` are the keys of the command line.
    """
    stored: Any = settings.pop("auto", None) or {}
    if not isinstance(stored, dict):
        raise ConfigError(
            f"auto must map settings to the values that a run chose, got {stored!r}",
            hint="remove it, and write auto as the value of a setting: optim.learning_rate=auto",
        )
    automatic: dict[str, Any] = {}
    for key in (*COMMON_KEYS, *(f"{section}.{name}" for name in ALGORITHM_FIELDS if name in fields)):
        values, name = _locate(settings, key)
        if values.get(name) == AUTO:
            automatic[key] = values.pop(name)
        elif key in stored and key not in overridden and values.get(name) == stored[key]:
            automatic[key] = stored[key]
            if {"data.path", "model.path"} & {*overridden}:  # The stored value was derived from other inputs.
                automatic[key] = AUTO
                values.pop(name, None)

    for key in filter(is_limit, cast(dict[str, Any], stored)):
        values, name = _locate(settings, key)
        if key not in overridden and values.get(name) == stored[key]:
            automatic[key] = stored[key]

    def reset(key: str) -> None:
        if key in automatic:
            values, name = _locate(settings, key)
            values.pop(name, None)
            del automatic[key]

    sets_epochs = "train.epochs" in overridden and "train.steps" not in overridden
    if sets_epochs or _locate(settings, "train.epochs")[0].get("epochs", 1) != 1:
        reset("train.steps")
    if "optim.learning_rate" not in automatic:
        reset("optim.kl_budget")
    elif "optim.kl_budget" in automatic and {"train.steps", "train.epochs"} & {*overridden}:
        reset("optim.kl_budget")
        automatic["optim.kl_budget"] = AUTO  # A fork of a different length needs a budget for that length.
    return automatic


def is_limit(key: str) -> bool:
    return str(key).partition(".")[2] in LIMIT_FIELDS


def _locate(settings: Mapping[str, Any], key: str) -> tuple[dict[str, Any], str]:
    section, _, name = key.partition(".")
    values = settings.get(section)
    return cast(dict[str, Any], values) if isinstance(values, dict) else {}, name


def _split_key(key: str) -> tuple[str, str]:
    """Return the attribute of `Recipe` that contains a setting, and the setting's name in it."""
    section, _, name = key.partition(".")
    return section if key in (*COMMON_KEYS, "data.max_length", "train.shard") else "settings", name


def is_pending(recipe: Recipe, key: str) -> bool:
    """Return whether a setting is `auto` and has no value yet."""
    attribute, name = _split_key(key)
    return recipe.auto.get(key) == AUTO and name not in getattr(recipe, attribute).model_fields_set


def chosen_values(recipe: Recipe) -> dict[str, Any]:
    """Return the automatic settings that have a value."""
    return {key: value for key, value in recipe.auto.items() if value != AUTO}


def fill_pending(recipe: Recipe, values: Mapping[str, Any]) -> Recipe:
    """Return the recipe with ``values`` for its pending settings. All other settings keep their values."""
    return replace_chosen(recipe, {key: value for key, value in values.items() if is_pending(recipe, key)})


def replace_chosen(recipe: Recipe, values: Mapping[str, Any]) -> Recipe:
    """Return the recipe with new ``values`` for some automatic settings, which stay automatic."""
    for key, value in values.items():
        attribute, name = _split_key(key)
        section: Section = getattr(recipe, attribute)
        update = {attribute: section.model_copy(update={name: value}), "auto": {**recipe.auto, key: value}}
        recipe = recipe.model_copy(update=update)
    return recipe

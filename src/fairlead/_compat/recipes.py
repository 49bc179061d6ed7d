"""Recognises the recipe that a release stored for a command, although the defaults have changed since."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any, cast

from fairlead._compat import releases
from fairlead._compat.releases import ADDED
from fairlead._compat.settings import rename_recursively, to_former_names
from fairlead.config.automatic import AUTO, is_limit
from fairlead.config.resolve import RECIPES, ResolvedRecipe, flatten, set_value


def resolve_as_releases(resolved: ResolvedRecipe) -> dict[str, dict[str, Any]]:
    """Return the settings that the same command resolves to in the current version and in each release."""
    recipe = Path(resolved.origins.get("algorithm", "").rpartition(":")[0])

    def get_shipped_values(release: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
        values = release.get(recipe.stem, {}) if recipe.parent == RECIPES else {}
        return {
            key: value
            for key, value in values.items()
            if not resolved.is_chosen(key) and key.partition(".")[0] not in resolved.replaced_sections
        }

    readings = {"current": resolved.as_dict()}
    settings = readings["current"]
    if not resolved.is_chosen("train.retention"):  # `train.retention_prompts` did not switch it on.
        settings = _update(settings, {"train.retention": False})
    readings["f1f64bb"] = settings = _update(settings, get_shipped_values(releases.SHIPPED_F1F64BB))
    settings = _update(settings, get_shipped_values(releases.SHIPPED_2A63DC1))
    if "model.adapter" in resolved.inherited and resolved.recipe.model.quantize is None:
        settings["model"]["adapter"] = None  # GRPO trained all weights of a model of any size.
    if resolved.recipe.model.path is None:  # Nothing was inherited from a loaded model.
        settings = _update(settings, resolved.inherited)
    readings["2a63dc1"] = settings
    readings["7b97f86"] = settings = _update(settings, get_shipped_values(releases.SHIPPED_7B97F86))
    if resolved.section == "ppo" and settings["ppo"]["num_samples"] == 1 and settings["ppo"]["rollout_size"] != AUTO:
        # With a fixed size of the round, `auto` meant 1. The built-in pipelines relied on that.
        readings["7b97f86 with automatic samples"] = _update(settings, {"ppo.num_samples": AUTO})
    readings["0.2.0"] = settings = _update(settings, get_shipped_values(releases.SHIPPED_0_2_0))
    settings = _update(settings, get_shipped_values(releases.SHIPPED_5A49E98))
    readings["5a49e98"] = settings = _update(settings, _list_coupled_defaults(resolved, settings[resolved.section]))
    defaults = {
        key: old
        for key, old in releases.FORMER_DEFAULTS.items()
        if resolved.origins.get(key) in (None, "default") or key in get_shipped_values(releases.SHIPPED_7B97F86)
    }
    settings = _update(settings, defaults | dict(resolved.inherited) | get_shipped_values(releases.SHIPPED_64BF5CB))
    if settings[resolved.section].get("teacher"):  # With a teacher, early stopping was off by default.
        settings[resolved.section]["early_stopping_rounds"] = None
    readings["64bf5cb"] = settings
    readings["22ddf60"] = to_former_names(_update(settings, get_shipped_values(releases.SHIPPED)))
    return readings


def _list_coupled_defaults(resolved: ResolvedRecipe, section: Mapping[str, Any]) -> dict[str, Any]:
    """Return the automatic settings that 5a49e98 reset to the schema's default because of another setting."""
    prefix = f"{resolved.section}."
    typed = {key.removeprefix(prefix) for key in resolved.overridden if key.startswith(prefix)}
    names = releases.STEERING_FIELDS
    if "optim.learning_rate" in resolved.recipe.auto:
        in_units = any(name.startswith(releases.IN_REWARD_UNITS) and section.get(name) != AUTO for name in typed)
        names = releases.SCALING_FIELDS if in_units else ()
    fields = type(resolved.recipe.settings).model_fields
    defaults = {name: fields[name].default for name in names if section.get(name) == AUTO and name not in typed}
    if section.get("teacher") and "early_stopping_rounds" in defaults:
        defaults["early_stopping_rounds"] = None
    return {prefix + name: value for name, value in defaults.items()}


def _update(settings: dict[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    settings = deepcopy(settings)
    for key, value in values.items():
        set_value(settings, key, value)
    return settings


def drop_added_defaults(settings: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Remove the settings added since a release, if their values reproduce that release's behaviour.

    Equivalent recipes from different versions are equal after this step.
    """
    return {
        key: drop_added_defaults(cast(Mapping[str, Any], value), f"{prefix}{key}.")
        if isinstance(value, Mapping)
        else value
        for key, value in settings.items()
        if not any(name in ADDED and value == ADDED[name] for name in (key, f"{prefix}{key}"))
    }


def normalise_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten settings for comparison, using current names and `auto` for the values that a run chose."""
    sections = {name: section for name, section in settings.items() if name != "auto"}
    return flatten(drop_added_defaults(rename_recursively(sections))) | dict.fromkeys(settings.get("auto") or (), AUTO)


def get_setting(normalised: Mapping[str, Any], key: str) -> Any:
    """Return a value of `normalise_settings`, even if it was dropped as the default of an added setting."""
    return normalised.get(key, ADDED.get(key, ADDED.get(key.rpartition(".")[2])))


def is_equivalent_recipe(stored: Mapping[str, Any], resolved: ResolvedRecipe) -> bool:
    """Return whether a recipe stored by any release is equivalent to ``resolved``.

    The ``run`` section is compared only if the stored recipe has one.
    """
    return normalise_settings(stored) in list_readings(stored, resolved)


def list_readings(stored: Mapping[str, Any], resolved: ResolvedRecipe) -> list[dict[str, Any]]:
    """Return each release's reading of ``resolved``, normalised for comparison with ``stored``."""
    raised = {key: AUTO for key in stored.get("auto") or () if is_limit(key) and not resolved.is_chosen(key)}
    readings = resolve_as_releases(resolved).values()
    if "run" not in stored:
        for settings in readings:
            del settings["run"]
    return [normalise_settings(settings) | raised for settings in readings]

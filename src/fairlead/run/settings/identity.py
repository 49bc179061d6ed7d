"""Defines when two commands are the same run, for `train`, `align`, pipelines and sweeps. This module imports no torch.

They are the same if the settings that the user chose differ only in those that cannot affect the result, and if the
files that they read have the same content. `input_hashes` identifies that content. All other settings keep their stored
values, so a changed default never makes a command another run.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from fairlead.algorithms import get_settings_class
from fairlead.config.automatic import AUTO, FIXED_AUTO_VALUES
from fairlead.config.resolve import (
    Choices,
    ResolvedRecipe,
    find_changed_keys,
    flatten,
    is_within,
    load_recipe,
    set_value,
)
from fairlead.errors import ConfigError
from fairlead.rollout.rewards.settings import sources

FREE_SETTINGS = (
    "data.cache",
    "data.workers",
    "tracking.console",
    "tracking.project",
    "tracking.report_to",
    "train.keep_checkpoints",
    "train.log_every",
    "train.metric",
    "train.num_samples",
    "train.sample_every",
    "train.save_every",
    "train.timeout",
)
"""They cannot affect the trained model, so they may change when a run is resumed."""
FREE_ALGORITHM_SETTINGS = ("vllm_server_timeout",)
FREE_REWARD_OPTIONS = ("backoff", "concurrency", "retries", "timeout", "workers")
MAX_NAMED_CHANGES = 4


class Change(NamedTuple):
    key: str
    old: Any
    new: Any


def is_free(key: str) -> bool:
    return any(is_within(key, free) for free in FREE_SETTINGS) or key.partition(".")[2] in FREE_ALGORITHM_SETTINGS


def drop_free_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return nested settings without the free ones. A reward gets its full form, however the user wrote it."""
    kept: dict[str, Any] = {}
    for name, section in settings.items():
        if isinstance(section, Mapping):
            section = {key: value for key, value in section.items() if not is_free(f"{name}.{key}")}
            if "reward" in section:
                section["reward"] = _drop_free_options(section["reward"])
        kept[name] = section
    return kept


def _drop_free_options(reward: Any) -> Any:
    with suppress(ConfigError):  # The stored reward of a run may only describe an object that was passed from Python.
        return [_list_options(source) for source in sources(reward)]
    return reward


def _list_options(source: Any) -> dict[str, Any]:
    """Defaults are left out, so that a new option does not change the identity of stored runs."""
    options = source.model_dump(mode="json", exclude_defaults=True)
    free = set(FREE_REWARD_OPTIONS)
    if "timeout_score" in options:  # Then the timeout decides scores.
        free.remove("timeout")
    return {name: value for name, value in options.items() if name not in free}


def flatten_recipe(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe by its dotted keys, with `auto` for the values that the run has chosen by itself."""
    sections = {name: section for name, section in settings.items() if name != "auto"}
    return flatten(sections) | dict.fromkeys(settings.get("auto") or (), AUTO)


def overlaps(key: str, keys: Collection[str]) -> bool:
    """Return whether a setting is one of ``keys``, is a part of one, or is a section that contains one."""
    return any(is_within(key, other) or is_within(other, key) for other in keys)


def find_differences(stored: Mapping[str, Any], resolved: ResolvedRecipe) -> list[Change]:
    """Return all differences that could affect the result. The `run` section counts only if ``stored`` has one."""
    # Loading fills in the settings that were added after the recipe was stored.
    settings = load_recipe(stored, settings_of=get_settings_class).as_dict()
    old, new = flatten_recipe(settings), flatten_recipe(resolved.as_dict())
    keys = [key for key in find_changed_keys(old, new) if not is_free(key)]
    if "run" not in stored:
        keys = [key for key in keys if not is_within(key, "run")]

    reward_key = f"{resolved.section}.reward"
    if _read_reward(old, reward_key) == _read_reward(new, reward_key):
        keys = [key for key in keys if not is_within(key, reward_key)]

    # For these settings, `auto` only stands for a value, which the user may just as well spell out.
    plain_keys = {f"{resolved.section}.{name}" for name in FIXED_AUTO_VALUES}
    spelled_out = {
        key for key, value in settings.get("auto", {}).items() if key in plain_keys and new.get(key) == value
    }
    return [Change(key, old.get(key), new.get(key)) for key in keys if key not in spelled_out]


def find_changes(stored: Mapping[str, Any], resolved: ResolvedRecipe, record: Mapping[str, Any]) -> list[Change]:
    """Return the differences that the user is responsible for, by choosing a setting now or at the start.

    ``record`` is the run's manifest, or another file with the field `chosen`. If it lacks that, an override that the
    command no longer has goes unnoticed.
    """
    fixed = record.get("upgrade", {}).get("fixed_settings", ())
    differences = [change for change in find_differences(stored, resolved) if not overlaps(change.key, fixed)]
    return select_chosen(differences, record.get("chosen"), resolved.choices)


def select_chosen(differences: list[Change], before: Choices | None, now: Choices) -> list[Change]:
    """Return the differences in the settings that the user chose, at the start or now."""
    chosen = {"algorithm", *now["settings"]}
    if before is not None:
        if before["recipe"] != now["recipe"]:  # Choosing a recipe chooses all of its values.
            return differences
        if ("train.epochs" in before["settings"]) != ("train.epochs" in chosen):
            chosen.add("train.steps")  # A number of epochs switches off the automatic number of steps.
        chosen.update(before["settings"])
    return [change for change in differences if overlaps(change.key, chosen)]


def _read_reward(flat: Mapping[str, Any], reward_key: str) -> Any:
    nested: dict[str, Any] = {}
    for key, value in flat.items():
        if is_within(key, reward_key):
            set_value(nested, "reward" + key.removeprefix(reward_key), value)
    return _drop_free_options(nested.get("reward"))


def list_free_values(stored: Mapping[str, Any], resolved: ResolvedRecipe) -> dict[str, Any]:
    """Return the free settings that the user has changed, by their dotted keys. The others keep their stored values."""
    old = flatten(stored)
    settings = resolved.as_dict()
    values = {
        key: value
        for key, value in flatten(settings).items()
        if is_free(key) and resolved.is_chosen(key) and value != old.get(key)
    }

    # A default may have given the same command another reward, which its run keeps.
    old_reward, reward = (each.get(resolved.section, {}).get("reward") for each in (stored, settings))
    if reward != old_reward and _drop_free_options(reward) == _drop_free_options(old_reward):
        values[f"{resolved.section}.reward"] = reward
    return values


def describe_changes(changes: list[Change]) -> str:
    named = ", ".join(f"{key} was {old} and is now {new}" for key, old, new in changes[:MAX_NAMED_CHANGES])
    num_others = len(changes) - MAX_NAMED_CHANGES
    return f"{named}, and {num_others} more" if num_others > 0 else named

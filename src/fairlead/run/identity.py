"""Defines when two commands are the same run, for `train`, `align`, pipelines and sweeps. This module imports no torch.

They are the same if their settings differ only in those that cannot affect the result, and if the files that they read
have the same content. `input_hashes` identifies that content.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from fairlead._compat.recipes import get_setting, list_readings, normalise_settings
from fairlead.config.resolve import ResolvedRecipe, find_changed_keys, flatten, set_value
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
    return key in FREE_SETTINGS or key.partition(".")[2] in FREE_ALGORITHM_SETTINGS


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


def find_changes(stored: Mapping[str, Any], resolved: ResolvedRecipe) -> list[Change]:
    """Return the differences that could affect the result, in the reading of the release that has the fewest."""
    old = normalise_settings(stored)
    reward_key = f"{resolved.section}.reward"

    def compare(new: Mapping[str, Any]) -> list[Change]:
        keys = [key for key in find_changed_keys(old, new) if not is_free(key)]
        if _read_reward(old, reward_key) == _read_reward(new, reward_key):
            keys = [key for key in keys if not _is_within(key, reward_key)]
        return [Change(key, get_setting(old, key), get_setting(new, key)) for key in keys]

    return min(map(compare, list_readings(stored, resolved)), key=len)


def _is_within(key: str, section: str) -> bool:
    return key == section or key.startswith(f"{section}.")


def _read_reward(flat: Mapping[str, Any], reward_key: str) -> Any:
    nested: dict[str, Any] = {}
    for key, value in flat.items():
        if _is_within(key, reward_key):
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

    # An earlier release may have resolved the same command to another reward, which its run keeps.
    old_reward, reward = (each.get(resolved.section, {}).get("reward") for each in (stored, settings))
    if reward != old_reward and _drop_free_options(reward) == _drop_free_options(old_reward):
        values[f"{resolved.section}.reward"] = reward
    return values


def describe_changes(changes: list[Change]) -> str:
    named = ", ".join(f"{key} was {old} and is now {new}" for key, old, new in changes[:MAX_NAMED_CHANGES])
    num_others = len(changes) - MAX_NAMED_CHANGES
    return f"{named}, and {num_others} more" if num_others > 0 else named

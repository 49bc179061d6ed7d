"""The former names of settings, as released in 22ddf60.

Recipes, commands, stored runs and programs may still use them. Fairlead always writes and prints the current names.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, cast

RENAMED: dict[str, str] = {
    # model
    "tf32": "matmul_precision",
    "targets": "target_modules",
    "train_also": "modules_to_save",
    "last": "last_n_layers",
    "double": "double_quant",
    # train, tracking
    "patience": "early_stopping_patience",
    "sinks": "report_to",
    # sampling and rounds
    "rollout_rows": "generation_batch_size",
    "shortest_limit": "min_response_limit",
    "watch": "eval_rewards",
    "watch_rounds": "eval_rewards_each_round",
    "optimizer": "reset_optimizer",
    "round_decay": "lr_decay_per_round",
    "plateau": "early_stopping_rounds",
    # losses on samples
    "importance": "importance_sampling_level",
    "importance_cap": "importance_sampling_clip_max",
    "loss_over": "loss_agg_mode",
    "ratio_guard": "ratio_threshold",
    "kl_in": "use_kl_loss",
    "mixed": "ptx",
    "drop": "drop_responses",
    # ppo.value
    "trunk": "backbone",
    "trunk_gradient": "detach",
    "start": "init_from",
    # dpo, reward
    "sync_every": "ref_model_sync_steps",
    "sync_mix": "ref_model_mixup_alpha",
    "members": "ensemble_size",
    "centring_coef": "center_rewards_coefficient",
    # a sweep's space
    "goal": "direction",
    "read": "aggregate",
}
"""Maps the last part of a former key to its current name. It applies only in sections that have the current name."""
VALUES: dict[str, dict[Any, Any]] = {
    "tf32": {False: "highest", True: "high"},
    "optimizer": {"kept": False, "fresh": True},
    "kl_in": {"reward": False, "loss": True},
    "loss_over": {"token": "token-mean", "sequence": "seq-mean-token-mean", "constant": "seq-mean-token-sum-norm"},
    "drop": {"alike": "zero_std", "unfinished": "truncated"},
    "trunk_gradient": {True: False, False: True},
    "goal": {"max": "maximize", "min": "minimize"},
}
"""Maps former values to current ones, for the settings whose values were renamed too."""
UNKNOWN: dict[str, dict[Any, Any]] = {"tf32": {"auto": False}}
"""Maps current defaults that a former setting did not accept to the default that it had instead."""
_FORMER = {new: old for old, new in RENAMED.items()}


def former_value(old: str, value: Any) -> Any:
    """Convert the current value of a setting to the value that it had under its former name ``old``."""
    former_values = {new: before for before, new in VALUES.get(old, {}).items()} | UNKNOWN.get(old, {})
    return _translate_value(value, former_values)


def _translate_value(value: Any, translations: Mapping[Any, Any]) -> Any:
    if isinstance(value, list | tuple):
        return [_translate_value(item, translations) for item in cast(Collection[Any], value)]
    return translations.get(value, value) if isinstance(value, str | bool) else value


def rename_section(given: Mapping[str, Any], fields: Collection[str]) -> dict[str, Any]:
    """Return one section's settings under their current names. Raises ValueError if both names of one are given."""
    result: dict[str, Any] = {}
    for name, value in given.items():
        new = RENAMED.get(name, "")
        if name in fields or new not in fields:
            result[name] = value
        elif new in given:
            raise ValueError(f"{name} and {new} are both given, but {name} is the old name of {new}")
        else:
            result[new] = _translate_value(value, VALUES.get(name, {}))
    return result


def rename_recursively(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Rename stored settings recursively without consulting the schema. Use the result only for comparisons."""
    result: dict[str, Any] = {}
    for name, value in settings.items():
        if isinstance(value, Mapping):
            value = rename_recursively(cast(Mapping[str, Any], value))
        result[RENAMED.get(name, name)] = _translate_value(value, VALUES.get(name, {}))
    return result


def to_former_names(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert current settings to the names and values of 22ddf60."""
    result: dict[str, Any] = {}
    for name, value in settings.items():
        if isinstance(value, Mapping):
            value = to_former_names(cast(Mapping[str, Any], value))
        old = _FORMER.get(name, name)
        result[old] = former_value(old, value)
    return result

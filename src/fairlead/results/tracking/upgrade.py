"""Converts what earlier versions stored into today's form. This is the only module that knows an earlier format.

Every function takes what was read from a file and returns a converted copy. Today's form passes through unchanged, so
a conversion may be repeated, and a run whose files were converted only in part still opens. Nothing is written here:
`RunDirectory.store_upgrade` does that when a run is resumed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any, cast

from fairlead.config.resolve import find_changed_keys, flatten
from fairlead.errors import RunError
from fairlead.utils.files import combine_hashes, file_sha256, hash_files

Stored = Mapping[str, Any]

LOADER_VERSION = 7
"""The manifest's `loader_version`. Fairlead 0.1 to 0.3 wrote none (read as 1) or 2, 0.4 wrote 5, and 0.5 wrote 6."""
MARKER_VERSION = 2
"""The `format_version` of a pipeline's markers."""
FORMER_CALIBRATION_FILE = "safeguards.json"


# --- the names of settings -------------------------------------------------------------------------------------------

_ONLINE_SECTIONS = ("ppo", "grpo", "rloo", "reinforce", "raft", "rft", "online_dpo", "distill")
_ONLINE_NAMES = {
    "rollout_rows": "generation_batch_size",
    "shortest_limit": "min_response_limit",
    "watch": "eval_rewards",
    "watch_rounds": "eval_rewards_each_round",
    "optimizer": "reset_optimizer",
    "round_decay": "lr_decay_per_round",
    "plateau": "early_stopping_rounds",
    "importance": "importance_sampling_level",
    "importance_cap": "importance_sampling_clip_max",
    "loss_over": "loss_agg_mode",
    "ratio_guard": "ratio_threshold",
    "kl_in": "use_kl_loss",
    "mixed": "ptx",
    "drop": "drop_responses",
}
_RENAMED = {
    "model": {"tf32": "matmul_precision"},
    "adapter": {"targets": "target_modules", "train_also": "modules_to_save", "last": "last_n_layers"},
    "quantize": {"double": "double_quant"},
    "teacher_quantize": {"double": "double_quant"},
    "train": {"patience": "early_stopping_patience"},
    "tracking": {"sinks": "report_to"},
    "value": {"trunk": "backbone", "trunk_gradient": "detach", "start": "init_from"},
    "dpo": {"sync_every": "ref_model_sync_steps", "sync_mix": "ref_model_mixup_alpha"},
    "reward": {"members": "ensemble_size", "centring_coef": "center_rewards_coefficient"},
    **dict.fromkeys(_ONLINE_SECTIONS, _ONLINE_NAMES),
}
"""For the last part of a section's key, the former and the present names of its settings."""
_RENAMED_VALUES: dict[str, dict[Any, Any]] = {
    "tf32": {False: "highest", True: "high"},
    "optimizer": {"kept": False, "fresh": True},
    "kl_in": {"reward": False, "loss": True},
    "loss_over": {"token": "token-mean", "sequence": "seq-mean-token-mean", "constant": "seq-mean-token-sum-norm"},
    "drop": {"alike": "zero_std", "unfinished": "truncated"},
    "trunk_gradient": {True: False, False: True},
    "goal": {"max": "maximize", "min": "minimize"},
}
"""For the former name of a setting, its former and its present values."""


def rename_key(key: str) -> str:
    parts = key.split(".")
    sections = ["", *parts[:-1]]
    return ".".join(_RENAMED.get(section, {}).get(name, name) for section, name in zip(sections, parts, strict=True))


def _rename_value(former_name: str, value: Any) -> Any:
    if isinstance(value, list):
        return [_rename_value(former_name, item) for item in value]
    return _RENAMED_VALUES.get(former_name, {}).get(value, value) if isinstance(value, str | bool) else value


def rename_settings(settings: Stored, section: str = "") -> dict[str, Any]:
    """Return settings under today's names. They may be nested, have dotted keys, or both."""
    if section and "rollout_rows" in settings:
        section = "ppo"  # A custom online algorithm has its own name for the section.

    renamed: dict[str, Any] = {}
    for key, value in settings.items():
        if not isinstance(key, str):  # For example, `data.labels` maps numbers.
            renamed[key] = value
            continue
        new_key = rename_key(f"{section}.{key}").partition(".")[2]
        name = key.rpartition(".")[2]
        if isinstance(value, Mapping):
            value = rename_settings(value, name)
        elif new_key.rpartition(".")[2] != name:
            value = _rename_value(name, value)
        renamed[new_key] = value
    return renamed


# --- the settings and values that no longer exist --------------------------------------------------------------------

_REMOVED_SETTINGS: dict[str, Any] = {}
"""Maps the dotted key of a removed setting to the value with which it had no effect. Any other value gets a notice."""
_REMOVED_VALUES: dict[tuple[str, Any], Any] = {
    ("safeguards", True): "auto",
    ("retention", "auto"): False,
    ("select_model", True): "auto",
    ("pace", "heldout"): "auto",
    ("pace", "adaptive"): "even",
}
"""Maps the name of a setting and a removed value to the closest value that remains."""
_REMOVED_INTERVENTIONS = (
    *("length_penalty", "protected_endings", "preferred_imitation"),
    *("stop_at_budget", "stop_at_plateau", "stop_on_harm", "earlier_weights", "scaled_update"),
)
_REMOVED_DEFECTS = ("disfluent", "parroting")
_REWARD_TERMS = ("reward_bound", "repetition_penalty", "off_topic_penalty", "unfinished_penalty")
"""They still exist, but `train.safeguards=true` applied them to more runs than `auto` does."""
_LATER_DEFAULTS = ("unfinished_penalty", "formatting_penalty")
"""Since version 0.6, a run has these by default wherever it has `repetition_penalty` by default."""


def _replace_removed_values(settings: Stored, removed: list[str], *, is_complete: bool, prefix: str = "") -> Any:
    """Return the settings without removed values, and append those to ``removed``.

    A complete recipe gets the closest value instead. Otherwise the setting is left out, and takes its default.
    """
    kept: dict[str, Any] = {}
    for key, value in settings.items():
        full_key = f"{prefix}{key}"
        name = full_key.rpartition(".")[2]
        is_preset = full_key.endswith(f"train.{name}") or name == "pace"
        if full_key in _REMOVED_SETTINGS:
            if value != _REMOVED_SETTINGS[full_key]:
                removed.append(full_key)
            continue
        if full_key.removeprefix("auto.") in _REMOVED_SETTINGS:  # The run had chosen its value.
            continue
        if isinstance(value, Mapping):
            value = _replace_removed_values(value, removed, is_complete=is_complete, prefix=f"{full_key}.")
        elif is_preset and isinstance(value, str | bool) and (name, value) in _REMOVED_VALUES:
            removed.append(f"{full_key}={str(value).lower()}")
            if not is_complete:
                continue
            value = _REMOVED_VALUES[name, value]
        elif full_key.endswith("train.accept_defects") and isinstance(value, list):
            value = [defect for defect in value if defect not in _REMOVED_DEFECTS]
        elif full_key.endswith("train.interventions") and value and isinstance(value, str | list):
            entries: list[str] = [value] if isinstance(value, str) else value
            gone = [entry for entry in entries if entry.lstrip("+-") in _REMOVED_INTERVENTIONS]
            removed += [entry.lstrip("+") for entry in gone if not entry.startswith("-")]
            if gone:
                value = [entry for entry in entries if entry not in gone]
            if not value and entries[0].startswith(("+", "-")):  # An empty list would mean no intervention at all.
                if not is_complete:
                    continue
                value = None
        kept[key] = value
    return kept


def upgrade_overrides(settings: Stored, removed: list[str] | None = None) -> dict[str, Any]:
    """Convert settings that are applied on top of a recipe. Values that no longer exist are appended to ``removed``."""
    return _replace_removed_values(rename_settings(settings), [] if removed is None else removed, is_complete=False)


def _upgrade_choices(stored: Stored | None) -> dict[str, Any] | None:
    """Convert the record of what the user chose, so that it names only settings that exist."""
    if stored is None:
        return None
    keys = map(rename_key, stored["settings"])
    return {**stored, "settings": [key for key in keys if key not in _REMOVED_SETTINGS]}


# --- runs ------------------------------------------------------------------------------------------------------------


def upgrade_recipe(stored: Stored, calibration: Stored | None = None, state: Stored | None = None) -> dict[str, Any]:
    """Convert a complete recipe. ``calibration`` and the last checkpoint's ``state`` say what its presets have done.

    A setting that the recipe lacks needs no conversion, because its default in the schema is what such a run did.
    """
    recipe = _replace_removed_values(rename_settings(stored), [], is_complete=True)
    former, train = stored.get("train"), recipe.get("train")
    if not isinstance(former, Mapping):
        return recipe

    if former.get("retention") == "auto":  # It stays on if it had begun.
        retention = upgrade_state(state or {})["interventions"]["units"].get("retention", {})
        train["retention"] = bool(former.get("retention_prompts")) or retention.get("harm_step") is not None

    entries = train.get("interventions")
    changes_defaults = entries is None or any(entry.startswith(("+", "-")) for entry in entries)
    named = {entry[1:] for entry in entries or ()}
    changes: list[str] = []
    if former.get("safeguards") is True:
        changes += [f"+{name}" for name in _list_calibrated(calibration, _REWARD_TERMS) if name not in named]

    # A run keeps the objective that it has taken steps with. Today's runs calibrate all default penalties before that.
    if state and calibration and "repetition_penalty" in calibration.keys() - named:
        changes += [f"-{name}" for name in _LATER_DEFAULTS if name not in {*calibration, *named}]
    if changes and changes_defaults:
        train["interventions"] = [*(entries or ()), *changes]

    if train.get("shard", "none") != "none":
        train.setdefault("compact_checkpoints", False)  # The run keeps the checkpoints that its settings promised.
    return recipe


def _list_calibrated(calibration: Stored | None, names: Collection[str]) -> list[str]:
    return [name for name, values in (calibration or {}).items() if name in names and "skipped" not in values]


_LAYOUT_FACTS = {
    "loads_text_model_only": 1,
    "keeps_untrained_end_token": 1,
    "adapts_no_experts": 2,
    "separates_shared_layers": 3,
    "trains_whole_given_model": 3,
    "may_omit_mlp_layers": 6,
}
"""The fields of `WeightLayout`, each with the last version whose checkpoints it describes."""
_REDERIVED_SETTINGS = (
    *("optim.name", "optim.min_learning_rate_ratio", "train.steps", "train.batch_size", "train.best_metric"),
    *("data.max_prompt_length", "grpo.rollout_size", "grpo.scale_epsilon", "grpo.num_eval_prompts"),
    *("rloo.num_eval_prompts", "rloo.loss_agg_mode", "rloo.reward_clip"),
)
"""Up to version 3, `fairlead.trl` derived other values of these from the same script."""


def upgrade_manifest(
    stored: Stored, recipe: Stored, calibration: Stored | None = None, state: Stored | None = None
) -> dict[str, Any]:
    """Convert a run's manifest. ``recipe`` is as it was stored, and the other arguments are as in `upgrade_recipe`.

    The field `upgrade` records what the run continues without, and which settings keep their stored values whatever
    a repeated command says. Raises RunError for the manifest of a later version.
    """
    version = stored.get("loader_version", 1)
    if version > LOADER_VERSION:
        raise RunError(
            f"the run has loader_version {version}, but this Fairlead reads only up to {LOADER_VERSION}",
            hint="update Fairlead",
        )
    manifest = deepcopy(dict(stored))
    if "chosen" in manifest:
        manifest["chosen"] = _upgrade_choices(manifest["chosen"])

    renamed = rename_settings(recipe)
    removed = _list_removed_mechanisms(manifest, renamed, calibration)
    if version == LOADER_VERSION and not removed:
        return manifest

    fixed = find_changed_keys(flatten(renamed), flatten(upgrade_recipe(recipe, calibration, state)))
    inputs = manifest.get("inputs", {})
    unchecked: list[str] = []
    if version <= 1:
        float16 = {"used": False, "reason": "the run began without it"}
        manifest["fast_paths"] = {"float16": float16, **manifest.get("fast_paths", {})}
        manifest["versions"] = {"fairlead": "0.1", **manifest.get("versions", {})}
        manifest["audits_labels"] = False  # An audit could refuse the data, whose settings can no longer be changed.
    if version <= 2 and "reward" in inputs:  # The recipe's own reward was stored next to the one from Python.
        fixed.append(f"{manifest.get('algorithm')}.reward")
    if version <= 3 and manifest.get("caller") == "trl":
        fixed += _REDERIVED_SETTINGS
    if version <= 4:
        manifest["divides_conversations"] = True

        # These hashes cover the records after reading, and the rules for that have changed since.
        inputs.pop("images", None)
        if [name for name in ("data", "eval_data") if inputs.get(name, {}).pop("sha256", None)]:
            unchecked.append("rows")
        if renamed.get("data", {}).get("eval_fraction") and not renamed["data"].get("eval_path"):
            unchecked.append("split")

    # What an earlier upgrade has recorded still holds.
    layout = {fact: True for fact, last_version in _LAYOUT_FACTS.items() if version <= last_version}
    earlier = manifest.get("upgrade", {})
    record = {"removed": removed, "fixed_settings": fixed, "unchecked": unchecked}
    record = {name: list(dict.fromkeys([*earlier.get(name, ()), *values])) for name, values in record.items()}
    return manifest | {
        "loader_version": LOADER_VERSION,
        "layout": manifest.get("layout", {}) | layout,
        "upgrade": {"from_version": earlier.get("from_version", version), **record, "is_announced": False},
    }


def _list_removed_mechanisms(manifest: Stored, recipe: Stored, calibration: Stored | None) -> list[str]:
    """Return the removed values of a recipe, each with the interventions that it stood for, and the removed rules."""
    version = manifest.get("loader_version", 1)
    algorithm = recipe.get("algorithm")
    safeguards = _list_calibrated(calibration, _REMOVED_INTERVENTIONS)
    if algorithm in ("dpo", "simpo"):
        safeguards.append("protected_endings")
    meanings = {
        "safeguards": ", ".join(safeguards),
        "retention": "stop_on_harm, and starting retention when harm is found",
        "select_model": "earlier_weights, scaled_update",
        "pace": "stop_at_plateau, stop_at_budget",
    }

    values: list[str] = []
    _replace_removed_values(recipe, values, is_complete=True)
    mechanisms: list[str] = []
    for value in values:
        meaning = meanings.get(value.partition("=")[0].rpartition(".")[2])
        mechanisms.append(f"{value} ({meaning})" if meaning else value)

    has_responses = algorithm not in ("pretrain", "reward")
    if version <= 6 and recipe.get("train", {}).get("select_model") is False and has_responses:
        mechanisms.append("the search for better weights after a bad verdict")
    is_online = any(isinstance(section, Mapping) and "rollout_size" in section for section in recipe.values())
    has_budget = is_online or recipe.get("optim", {}).get("kl_budget") is not None
    if version <= 5 and "optim.learning_rate" in recipe.get("auto", {}) and has_budget:
        mechanisms.append("the former rules of kl_steering")
    if version <= 2 and "images" in manifest.get("inputs", {}):
        mechanisms.append("images at their full size")
    if version <= 1 and algorithm == "reward":
        mechanisms.append("training on responses without an end token")
    return mechanisms


def upgrade_calibration(stored: Stored) -> dict[str, Any]:
    """Return the calibration of each intervention, given the content of `FORMER_CALIBRATION_FILE`."""
    if "start_loss" in stored:
        return {"preferred_likelihood": {"start_loss": stored["start_loss"]}}

    spread = stored["spread"]
    repetition = {"ngram_size": stored["ngram_size"], "share": stored["repetition"]}
    off_topic = {name: stored.get(name) for name in ("dependence", "stock_trigrams", "ngram_size", "copied_share")}
    skipped = {"skipped": "the run began without it"}
    return {
        "reward_bound": {"center": stored["center"], "spread": spread},
        "repetition_penalty": {"spread": spread, "allows_echoes": stored.get("allows_echoes", True), **repetition},
        "off_topic_penalty": {"spread": spread, **off_topic} if stored["dependence"] else skipped,
        "unfinished_penalty": {"spread": spread, "min_length": 0} if stored["must_finish"] else skipped,
        # Only the notice reads these two.
        "length_penalty": {} if stored["lengths"] else skipped,
        "preferred_imitation": {} if stored.get("likelihood") else skipped,
    }


def upgrade_state(stored: Stored) -> dict[str, Any]:
    """Convert a checkpoint's state.json. A part that the checkpoint does not have is None, and begins anew."""
    state: dict[str, Any] = {**dict.fromkeys(("movement", "batch_limits", "recovery")), **stored}
    state["interventions"] = {"names": [], **(state.get("interventions") or _gather_interventions(stored))}

    if "sums" in (log := state.get("log", {})):
        state["log"] = log | {"sums": upgrade_metrics(log["sums"])}
    if alarms := state.get("alarms"):
        state["alarms"] = alarms | {
            "active": alarms.get("active") or {name: {name: 1} for name in alarms["raised"]},
            "beginning": _wrap_in_lists(alarms["beginning"]),
            "last": _wrap_in_lists(alarms.get("last", {})),
        }
    return state


def _wrap_in_lists(values: Stored) -> dict[str, list[float]]:
    return {name: value if isinstance(value, list) else [value] for name, value in values.items()}


def _gather_interventions(state: Stored) -> dict[str, Any]:
    """Up to version 5, the state of the interventions was spread over several parts."""
    evidence: dict[str, Any] = {"probe": None, "distinct_scores": []}
    units: dict[str, Any] = {}
    if steering := state.get("source", {}).get("steering"):
        evidence = {"probe": steering["probe"], "distinct_scores": steering["scores"]}
        units["kl_steering"] = {
            "controller": steering["controller"],
            "losses": steering["losses"],
            "is_capped": bool(steering.get("is_capped")),
        }
    if patience := state.get("patience"):
        units["early_stopping"] = patience
    if retention := state.get("retention"):
        units["retention"] = {"harm_step": retention["harm_step"]}
    return {"evidence": evidence, "units": units}


_ADJUSTMENTS = {
    "bound": "reward_bound",
    "repetition": "repetition_penalty",
    "off_topic": "off_topic_penalty",
    "unfinished": "unfinished_penalty",
    "length": "length_penalty",
}
_METRICS = {f"safeguards/{former}": f"interventions/{name}" for former, name in _ADJUSTMENTS.items()}


def upgrade_adjustments[T](stored: Mapping[str, T]) -> dict[str, T]:
    """Rename the terms that were added to the scores of a stored round."""
    return {_ADJUSTMENTS.get(name, name): value for name, value in stored.items()}


def upgrade_metrics[T](stored: Mapping[str, T]) -> dict[str, T]:
    """Rename a row of metrics. Version 0.5 logged the same values under both names."""
    row = {_METRICS.get(name, name): value for name, value in stored.items()}
    if "loss/safeguard" in row:
        is_policy_gradient = any(name.startswith("policy/") for name in row)
        name = "loss/preferred_imitation" if is_policy_gradient else "loss/preferred_likelihood"
        row[name] = row.pop("loss/safeguard")
    return row


_STATUSES = {
    **dict.fromkeys(("unchanged", "accepted"), "none"),
    **dict.fromkeys(("outranked", "offset", "noted"), "warning"),
    **dict.fromkeys(("suspected", "unverified"), "unconfirmed"),
    **dict.fromkeys(("loss", "taught"), "specialised"),
}


def upgrade_summary(stored: Stored) -> dict[str, Any]:
    """Convert the findings of the verdict in summary.json. At first, they had two flags in place of a status."""
    summary = deepcopy(dict(stored))
    with suppress(KeyError, TypeError, AttributeError):  # Not every run has findings.
        for finding in summary["verdict"]["responses"]["findings"]:
            by_flags = "damage" if finding.get("is_damage") else "suspected" if finding.get("is_suspected") else "none"
            status = finding.get("status", by_flags)
            finding["status"] = _STATUSES.get(status, status)
    return summary


def upgrade_metric_record[Record: Stored](stored: Record, summary: Stored) -> Record:
    """Convert the metric.json of version 0.6. Its metric's code is unknown, so no other record has the same test."""
    num_decided = sum("decision" in stage for stage in summary.get("stages", {}).values())
    return cast(Record, {"test": None, "num_tried": max(1, num_decided), **stored})


def upgrade_ballot(stored: Stored, summary: Stored) -> dict[str, Any]:
    """Convert a ballot of version 0.6, whose result was only in the verdict."""
    return {"result": summary.get("verdict", {}).get("votes"), **stored}


def upgrade_reward_meta(stored: Stored, folder: Path) -> dict[str, Any]:
    """Convert a reward model's fairlead.json. At first, only the responses in its run showed that it read reasoning."""
    preferred = folder.parent / "preferred.json"
    if "reads_reasoning" in stored or not preferred.is_file():
        return dict(stored)
    return {**stored, "reads_reasoning": b"</think>" in preferred.read_bytes()}


def matches_former_hash(digest: str, path: Path) -> bool:
    """Up to version 5, the hash of an input or of a stage's model covered all bytes, even those that nothing reads."""
    if not path.is_dir():
        return path.is_file() and digest == file_sha256(path)

    hashes = hash_files(path)
    original_card = path.parent / "README.original.md"  # It is kept when a new verdict replaces the card.
    variants = [hashes, hashes | {"README.md": file_sha256(original_card)}] if original_card.is_file() else [hashes]
    return digest in map(combine_hashes, variants)


# --- pipelines and sweeps --------------------------------------------------------------------------------------------


_FORMER_DEMO_SCORES = {
    "friendly": "fairlead.demo.tones:is_friendly",
    "rude": "fairlead.demo.tones:is_rude",
    "right": "fairlead.demo.chat:right",
}
"""The scores of the last test of `fairlead demo rlhf`, up to Fairlead 0.5."""


def is_stored_pipeline(file: Path) -> bool:
    """Tell the copy in a pipeline's folder from a file of the user's own, in which an old name is an error."""
    markers = ("*/.stage.json", "*/[0-9][0-9][0-9]/*/.stage.json")
    return file.name == "pipeline.yaml" and any(any(file.parent.glob(pattern)) for pattern in markers)


def upgrade_pipeline(stored: Stored, removed: dict[str, list[str]] | None = None) -> dict[str, Any]:
    """Convert the pipeline.yaml in a pipeline's folder. ``removed`` receives each stage's removed values."""
    pipeline = dict(stored)
    if isinstance(stages := stored.get("stages"), Mapping):
        removed = {} if removed is None else removed
        pipeline["stages"] = {name: _upgrade_stage(spec, removed.setdefault(name, [])) for name, spec in stages.items()}
    if "settings" in (about := stored.get("about") or {}):  # `align` compares them with those of its command.
        pipeline["about"] = {**about, "settings": upgrade_overrides(about["settings"])}
    return pipeline


def _upgrade_stage(stored: Any, removed: list[str]) -> Any:
    if not isinstance(stored, Mapping):
        return stored
    if "repeat" in stored:
        return {**stored, "stages": {name: _upgrade_stage(spec, removed) for name, spec in stored["stages"].items()}}

    stage = upgrade_overrides(stored, removed)
    if "evaluate" in stage and "draws" in stage:
        stage.setdefault("num_samples", stage.pop("draws"))
    if stage.get("scores") == _FORMER_DEMO_SCORES:
        stage["scores"] = {"friendly": "fairlead.demo.chat:is_friendly", "right": "fairlead.demo.chat:right"}
        stage.pop("lower_is_better", None)
        removed.append("the score rude")
    return stage


def upgrade_marker(stored: Stored) -> dict[str, Any]:
    """Convert a stage's marker. The first format had only one hash of all settings and inputs, which become None."""
    if stored.get("format_version") == 1:
        return {**stored, "format_version": MARKER_VERSION, "settings": None, "inputs": None}
    if not stored.get("settings"):
        return dict(stored)
    settings = _replace_removed_values(rename_settings(stored["settings"]), [], is_complete=True)
    return {**stored, "settings": settings, "chosen": _upgrade_choices(stored["chosen"])}


def upgrade_sweep(stored: Stored) -> dict[str, Any]:
    """Convert a sweep's sweep.json, or the search space in its plan.json."""
    sweep = {name: value for name, value in stored.items() if name not in ("goal", "read")}
    if "goal" in stored:
        sweep |= {"direction": _rename_value("goal", stored["goal"]), "aggregate": stored["read"]}

    if "space" in stored:
        sweep["space"] = {}
        for key, parameter in stored["space"].items():
            if rename_key(key) != key and "choice" in parameter:
                parameter = parameter | {"choice": _rename_value(key.rpartition(".")[2], parameter["choice"])}
            sweep["space"][rename_key(key)] = parameter
    return sweep


def upgrade_plan(stored: Stored) -> dict[str, Any]:
    """Convert the plan.json of a sweep or of a cross-validation."""
    plan = dict(stored)
    if "recipe" in plan:
        plan["recipe"] = upgrade_recipe(plan["recipe"])
    if "chosen" in plan:
        plan["chosen"] = _upgrade_choices(plan["chosen"])
    if "space" in plan:
        plan["space"] = upgrade_sweep(plan["space"])
        plan["keys in order"] = list(map(rename_key, plan["keys in order"]))
    return plan

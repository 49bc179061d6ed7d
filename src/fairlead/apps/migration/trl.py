"""Convert a TRL configuration to a recipe. The one-to-one rules are in `trl_keys`.

Supports `trl sft|dpo|reward|kto|grpo|rloo` and ORPO in TRL 1.20, and the setting names of earlier releases.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from fairlead.apps.migration.adapters import Lora, quantise, take_lora
from fairlead.apps.migration.arguments import Dialect, note_packing, take_arguments, take_batch_size
from fairlead.apps.migration.draft import Conversion, Imported, RecipeDraft, choice, format_header, split_list
from fairlead.apps.migration.preference import put_dpo_losses
from fairlead.apps.migration.trl_keys import (
    COMMON,
    DPO,
    FIXED_REFERENCE,
    KNOWN,
    LEARNING_RATES,
    LOSSES,
    REFERENCE_SYNC_KEYS,
    SHARED,
    SKIP_REASONS,
    TRAINERS,
)
from fairlead.apps.migration.trl_online import take_rounds
from fairlead.config.files import suggest
from fairlead.data.sources.splits import detect_split
from fairlead.errors import ConfigError

TRL = Dialect("TRL")
LORA = Lora(
    "TRL", rank=("lora_r", 16), alpha=32, dropout=0.05, targets="lora_target_modules", saved="lora_modules_to_save"
)
NOT_IMPORTED = {
    "cpo": "cpo",
    "bco": "bco",
    "online_dpo": "online-dpo",
    "dpo_online": "online-dpo",
    "gkd": "distill",
    "ppo": "ppo",
}
"""Maps TRL's other trainers to Fairlead's recipes."""
LORA_DEFAULTS = {
    "lora_r": 16,
    "lora_alpha": 32,
    "lora_dropout": 0.05,
    "lora_target_modules": None,
    "use_dora": False,
    "lora_modules_to_save": None,
    "use_rslora": False,
    "load_in_4bit": False,
    "load_in_8bit": False,
    "bnb_4bit_quant_type": "nf4",
    "use_bnb_nested_quant": False,
    "lora_target_parameters": None,
}


def import_trl(
    source: Mapping[str, Any], name: str = "TRL", *, trainer: str | None = None, script: str = ""
) -> Imported:
    """Convert the settings of a TRL trainer.

    The trainer is taken from ``trainer``, or else from the name of ``script``, or else inferred from the settings.
    Raises ConfigError if it is ambiguous or if a value is not supported.
    """
    draft = RecipeDraft(source)
    trainer = _detect_trainer(draft, trainer, script)
    algorithm = _choose_algorithm(draft, trainer)
    _convert_model(draft, algorithm)
    _convert_data(draft, trainer)
    draft.copy_or_default("learning_rate", "optim.learning_rate", LEARNING_RATES.get(trainer, 1e-6), "TRL")

    if trainer in ("grpo", "rloo"):
        take_rounds(draft, trainer, TRL)
    else:
        size, origin = take_batch_size(draft, TRL)
        draft.put("train.batch_size", size, origin)
        _convert_max_length(draft, trainer)
        if trainer in _CONVERTERS:
            _CONVERTERS[trainer](draft)
        draft.apply(TRAINERS[trainer])
    if trainer != "dpo":
        draft.apply(FIXED_REFERENCE)

    take_arguments(draft, TRL, algorithm)
    draft.apply(COMMON)
    draft.note_non_defaults(dict.fromkeys(KNOWN), f"TRL's {trainer} trainer has no such setting")
    return draft.finish(format_header("trl", name), SKIP_REASONS, KNOWN)


def _detect_trainer(draft: RecipeDraft, requested: str | None, script: str) -> str:
    stated = requested or script.lower()
    for name, recipe in NOT_IMPORTED.items():
        if stated == name or stated.startswith(f"{name}_"):
            raise ConfigError(
                f"the settings of TRL's {name} trainer cannot be imported",
                f"Fairlead has this algorithm: fairlead train {recipe} model.path=MODEL data.path=DATA",
            )

    if requested is not None:
        if requested not in TRAINERS:
            raise ConfigError(
                f"--trainer {requested} is not a TRL trainer that can be imported", suggest(requested, TRAINERS)
            )
        return requested

    script_trainer = script.lower().partition("_")[0]
    if script_trainer in TRAINERS:
        return script_trainer

    possible = _find_matching_trainers(draft)
    if len(possible) == 1:
        return possible[0]
    candidates = [name for name in TRAINERS if name in possible] or list(TRAINERS)
    raise ConfigError(
        f"cannot determine the TRL trainer; it could be {', '.join(candidates[:-1])} or {candidates[-1]}",
        f"specify it, for example with --trainer {candidates[0]}",
    )


def _find_matching_trainers(draft: RecipeDraft) -> list[str]:
    """Return the trainers that accept all trainer-specific settings, or else those that alone accept one."""
    trainers_by_key: dict[str, set[str]] = {}
    for dotted_key in draft.given:
        key = dotted_key.partition(".")[0]
        trainers_by_key[key] = SHARED.get(key) or {name for name, rules in TRAINERS.items() if key in rules}
    for loss in split_list(draft.given.get("loss_type") or []):
        trainers_by_key[loss] = {name for name, losses in LOSSES.items() if loss in losses}

    candidate_sets = [trainers for trainers in trainers_by_key.values() if trainers]
    if not candidate_sets:
        return []

    matching = set.intersection(*candidate_sets)
    if not matching:
        for trainers in candidate_sets:
            if len(trainers) == 1:
                matching |= trainers
    return sorted(matching)


def _choose_algorithm(draft: RecipeDraft, trainer: str) -> str:
    """Choose the algorithm. SFT with a custom `dataset_text_field` corresponds to Fairlead's `pretrain`."""
    column = draft.take("dataset_text_field")
    if trainer != "sft" or column in (None, "text"):
        draft.put("algorithm", trainer, "the trainer")
        return trainer

    draft.put("algorithm", "pretrain", "dataset_text_field")
    draft.put("data.columns.text", column, "dataset_text_field")
    draft.note_difference(
        "dataset_text_field", "the column is trained on as plain text; use algorithm=sft for conversations"
    )
    return "pretrain"


# --- model and data ------------------------------------------------------------------------------------------------


def _convert_model(draft: RecipeDraft, algorithm: str) -> None:
    dtype_key = draft.find_enabled_key("dtype", "torch_dtype") or "dtype"
    dtype = draft.take(dtype_key)
    if dtype in ("bfloat16", "float16"):
        draft.put("model.dtype", dtype, dtype_key)
    elif dtype == "auto":
        draft.note_unsupported(
            dtype_key, "trained weights are kept in float32; set model.dtype=bfloat16 to train them in bfloat16"
        )
    draft.take("torch_dtype")

    draft.apply({"model_name_or_path": COMMON["model_name_or_path"]})
    if draft.take("use_peft"):
        take_lora(draft, LORA, algorithm)
        kind = draft.take("bnb_4bit_quant_type")
        is_double = draft.take("use_bnb_nested_quant") is True
        for key, bits in (("load_in_4bit", 4), ("load_in_8bit", 8)):
            if draft.take(key):
                quantise(draft, bits, key, kind=kind, is_double=is_double)
        draft.apply({"lora_target_parameters": Conversion("model.adapter.target_parameters")})
    else:
        draft.note_non_defaults(LORA_DEFAULTS, "TRL uses them only with use_peft=true, so all weights are trained")

    _convert_checkpointing(draft)


def _convert_checkpointing(draft: RecipeDraft) -> None:
    """Convert gradient checkpointing, which TRL enables by default and accepts under two names."""
    newer = draft.take("activation_checkpointing")
    older = draft.take("gradient_checkpointing")
    is_enabled = newer if older is None else older
    if is_enabled is not False:
        origin = draft.find_enabled_key("gradient_checkpointing", "activation_checkpointing")
        draft.put("model.gradient_checkpointing", True, origin or "TRL's default")


def _convert_data(draft: RecipeDraft, trainer: str) -> None:
    names = draft.take("dataset_name")
    subset = draft.take("dataset_config")
    path = f"{names}:{subset}" if subset else names
    mixture = draft.take_datasets("datasets") or draft.take_datasets("dataset_mixture.datasets")
    for source, fraction in draft.take_section("dataset_mixer.").items():
        mixture.append({"path": source, "weight": fraction})

    if mixture:
        _convert_mixture(draft, mixture)
    elif names:
        draft.put("data.path", path, "dataset_name")
    else:
        draft.note_required("data.path", "set it to the trainer's train_dataset: a file, a folder or a Hub ID")

    for key, expected in (("dataset_train_split", "train"), ("dataset_test_split", "test")):
        split = detect_split(str(draft.take(key, expected)))
        if split == "validation":
            split = "test"
        if split != expected:
            draft.note_unsupported(key, f"splits are selected by name; this one must have {expected!r} in its name")

    eval_strategy = draft.given.get("eval_strategy", draft.given.get("evaluation_strategy"))
    is_evaluated = bool(eval_strategy) and eval_strategy != "no"
    is_file = PurePath(str(names)).suffix[1:2].isalpha()  # A Hub ID may end in a version, such as `-v0.1`.
    fraction = draft.take_number("test_split_size") or draft.take_number("dataset_mixture.test_split_size")
    if fraction and fraction >= 1:
        draft.note_unsupported("test_split_size", "set data.eval_fraction to a share of the rows")
    if fraction and fraction < 1:
        draft.put("data.eval_fraction", fraction, "test_split_size")
    elif is_evaluated and is_file:  # A single file has no evaluation split.
        draft.put("data.eval_fraction", 0.05, "eval_strategy")
    elif is_evaluated and names:
        draft.put("data.eval_path", path, "dataset_test_split")


def _convert_mixture(draft: RecipeDraft, sources: list[dict[str, Any]]) -> None:
    """Convert `datasets`, or the `dataset_mixture` and `dataset_mixer` of the Alignment Handbook and Open-R1."""
    paths: list[str] = []
    weights: list[float] = []
    for source in sources:
        files = source.get("data_files")
        name = source.get("name") or source.get("config")
        path = str(source.get("path") or source.get("id"))
        if files and not isinstance(files, dict):
            source_paths = split_list(files)
        else:
            source_paths = [f"{path}:{name}" if name else path]
        paths += source_paths
        weights += [source.get("weight") or 1] * len(source_paths)

        unsupported = [key for key in ("data_dir", "fraction") if source.get(key) is not None]
        if detect_split(str(source.get("split") or "train")) != "train":
            unsupported.append("split")
        if isinstance(files, dict):
            unsupported.append("data_files")
        if source.get("weight") == 0 or (len(sources) == 1 and source.get("weight") not in (None, 1)):
            unsupported.append("weight")
        if unsupported:
            draft.note_unsupported(
                f"datasets: {path}: {', '.join(unsupported)}", "use data.weights to subsample a source"
            )

    draft.put("data.path", paths[0] if len(paths) == 1 else paths, "datasets")
    if len(paths) > 1 and set(weights) != {1}:
        draft.put("data.weights", weights, "datasets: weight")


def _convert_max_length(draft: RecipeDraft, trainer: str) -> None:
    key = draft.find_present_key("max_length", "max_seq_length") or "max_length"
    if key in draft.given and draft.given[key] is None:
        draft.take(key)
        draft.note_required(
            "data.max_length", f"{key} is null, so TRL did not truncate; set the length of the longest row"
        )
        return

    draft.copy_or_default(key, "data.max_length", 1024, "TRL")
    draft.take("max_length")
    if trainer == "reward":
        draft.note_difference(key, "longer responses are truncated and counted; TRL drops the pair")


# --- trainers ------------------------------------------------------------------------------------------------------


def _convert_sft(draft: RecipeDraft) -> None:
    draft.apply({"loss_type": Conversion("sft.loss", convert=choice(LOSSES["sft"]), silent=("nll", "chunked_nll"))})

    strategy = draft.take("packing_strategy", "bfd")
    if draft.take("packing"):
        note_packing(draft, "packing")
        if strategy == "wrapped" and draft.has("data.columns.text"):
            draft.put("data.packing", "wrapped", "packing_strategy")

    is_explicit = draft.given.get("assistant_only_loss") or draft.given.get("completion_only_loss") is not None
    if not is_explicit and not draft.has("data.columns.text"):
        draft.note_difference(
            "completion_only_loss",
            "the loss covers the last response, as TRL's does for prompt-completion rows; for `messages` rows TRL "
            "trains on every token, which is data.loss_on=all",
        )


def _convert_dpo(draft: RecipeDraft) -> None:
    draft.copy_or_default("beta", "dpo.beta", 0.1, "TRL")
    losses = split_list(draft.take("loss_type") or "sigmoid")
    weights = draft.take_weights("loss_weights")
    smoothing = draft.take_number("label_smoothing", 0)
    sft_weight = draft.take_number("rpo_alpha", 0)
    put_dpo_losses(draft, "loss_type", losses, weights, smoothing, sft=sft_weight)

    coefficient = draft.take_number("f_alpha_divergence_coef", 0.5)
    if draft.given.get("f_divergence_type") == "alpha_divergence":
        draft.put("dpo.divergence_alpha", round(1 - coefficient, 6), "1 - f_alpha_divergence_coef")

    sync_key, mixup_key, steps_key = REFERENCE_SYNC_KEYS
    syncs_reference = draft.take(sync_key)
    mixup_alpha = draft.take_number(mixup_key, 0.6)
    steps = draft.take_number(steps_key, 512)
    if syncs_reference:
        draft.put("dpo.ref_model_sync_steps", int(steps), steps_key)
        draft.put("dpo.ref_model_mixup_alpha", mixup_alpha, mixup_key)


def _convert_orpo(draft: RecipeDraft) -> None:
    draft.copy_or_default("beta", "orpo.weight", 0.1, "TRL")
    draft.put("orpo.sft_on_prompt", True, "TRL's default")
    draft.apply({"max_prompt_length": DPO["max_prompt_length"]})


def _convert_kto(draft: RecipeDraft) -> None:
    draft.copy_or_default("beta", "kto.beta", 0.1, "TRL")
    draft.apply({"loss_type": Conversion("kto.loss", convert=choice(LOSSES["kto"]), silent=("kto",))})


_CONVERTERS = {"sft": _convert_sft, "dpo": _convert_dpo, "kto": _convert_kto, "orpo": _convert_orpo}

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
LORA = Lora("TRL", ("lora_r", 16), 32, 0.05, "lora_target_modules", "lora_modules_to_save")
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
    **{"lora_r": 16, "lora_alpha": 32, "lora_dropout": 0.05, "lora_target_modules": None, "use_dora": False},
    **{"lora_modules_to_save": None, "use_rslora": False, "load_in_4bit": False, "load_in_8bit": False},
    **{"bnb_4bit_quant_type": "nf4", "use_bnb_nested_quant": False, "lora_target_parameters": None},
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
    draft.settle("learning_rate", "optim.learning_rate", LEARNING_RATES.get(trainer, 1e-6), "TRL")
    if trainer in ("grpo", "rloo"):
        take_rounds(draft, trainer, TRL)
    else:
        size, origin = take_batch_size(draft, TRL)
        draft.put("train.batch_size", size, origin)
        _convert_max_length(draft, trainer)
        {"sft": _convert_sft, "dpo": _convert_dpo, "kto": _convert_kto, "orpo": _convert_orpo}.get(
            trainer, lambda _: None
        )(draft)
        draft.apply(TRAINERS[trainer])
    if trainer != "dpo":
        draft.apply(FIXED_REFERENCE)
    take_arguments(draft, TRL, algorithm)
    draft.apply(COMMON)
    draft.mention(dict.fromkeys(KNOWN), f"TRL's {trainer} trainer has no such setting")
    return draft.finish(format_header("trl", name), SKIP_REASONS, KNOWN)


def _detect_trainer(draft: RecipeDraft, requested: str | None, script: str) -> str:
    for name, recipe in NOT_IMPORTED.items():
        if f"{requested or script.lower()}_".startswith(f"{name}_"):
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
    if script and (script_trainer := script.lower().partition("_")[0]) in TRAINERS:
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
    keys = {key.partition(".")[0] for key in draft.given}
    trainers_by_key = {
        key: SHARED.get(key) or {name for name, rules in TRAINERS.items() if key in rules}
        for key in {*SHARED, *(key for rules in TRAINERS.values() for key in rules)} & keys
    }
    losses = set(split_list(draft.given.get("loss_type") or []))
    trainers_by_key |= {
        loss: {name for name, trainer_losses in LOSSES.items() if loss in trainer_losses} for loss in losses
    }
    trainers_by_key = {key: names for key, names in trainers_by_key.items() if names}
    if not trainers_by_key:
        return []
    return sorted(set.intersection(*trainers_by_key.values())) or sorted(
        {name for names in trainers_by_key.values() if len(names) == 1 for name in names}
    )


def _choose_algorithm(draft: RecipeDraft, trainer: str) -> str:
    """Choose the algorithm. SFT with a custom `dataset_text_field` corresponds to Fairlead's `pretrain`."""
    column = draft.take("dataset_text_field")
    algorithm = "pretrain" if trainer == "sft" and column not in (None, "text") else trainer
    draft.put("algorithm", algorithm, "dataset_text_field" if algorithm == "pretrain" else "the trainer")
    if algorithm == "pretrain":
        draft.put("data.columns.text", column, "dataset_text_field")
        draft.differs(
            "dataset_text_field", "the column is trained on as plain text; use algorithm=sft for conversations"
        )
    return algorithm


# --- model and data ------------------------------------------------------------------------------------------------


def _convert_model(draft: RecipeDraft, algorithm: str) -> None:
    dtype_key = next((key for key in ("dtype", "torch_dtype") if draft.given.get(key)), "dtype")
    if (dtype := draft.take(dtype_key)) in ("bfloat16", "float16"):
        draft.put("model.dtype", dtype, dtype_key)
    elif dtype == "auto":
        draft.leave(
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
        draft.mention(LORA_DEFAULTS, "TRL uses them only with use_peft=true, so all weights are trained")
    _convert_checkpointing(draft)


def _convert_checkpointing(draft: RecipeDraft) -> None:
    """Convert gradient checkpointing, which TRL enables by default and accepts under two names."""
    newer = draft.take("activation_checkpointing")
    older = draft.take("gradient_checkpointing")
    if (newer if older is None else older) is not False:
        origin = next(
            (key for key in ("gradient_checkpointing", "activation_checkpointing") if draft.given.get(key)), ""
        )
        draft.put("model.gradient_checkpointing", True, origin or "TRL's default")


def _convert_data(draft: RecipeDraft, trainer: str) -> None:
    names = draft.take("dataset_name")
    subset = draft.take("dataset_config")
    mixture = draft.entries("datasets") or draft.entries("dataset_mixture.datasets")
    for source, fraction in draft.under("dataset_mixer.").items():
        draft.take(f"dataset_mixer.{source}")
        mixture.append({"path": source, "weight": fraction})
    if mixture:
        _convert_mixture(draft, mixture)
    elif names:
        draft.put("data.path", f"{names}:{subset}" if subset else names, "dataset_name")
    else:
        draft.wanted("data.path", "set it to the trainer's train_dataset: a file, a folder or a Hub ID")
    for key, expected in (("dataset_train_split", "train"), ("dataset_test_split", "test")):
        split = draft.take(key, expected)
        if detect_split(str(split)) != expected and not (
            expected == "test" and detect_split(str(split)) == "validation"
        ):
            draft.leave(key, f"splits are selected by name; this one must have {expected!r} in its name")
    eval_strategy = draft.given.get("eval_strategy", draft.given.get("evaluation_strategy"))
    fraction = draft.number("test_split_size") or draft.number("dataset_mixture.test_split_size")
    if fraction and fraction < 1:
        draft.put("data.eval_fraction", fraction, "test_split_size")
    elif eval_strategy and PurePath(str(names)).suffix:  # A single file has no evaluation split.
        draft.put("data.eval_fraction", 0.05, "eval_strategy")
    elif eval_strategy and names:
        draft.put("data.eval_path", f"{names}:{subset}" if subset else names, "dataset_test_split")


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
        if unsupported:
            draft.leave(f"datasets: {path}: {', '.join(unsupported)}", "use data.weights to subsample a source")
    draft.put("data.path", paths[0] if len(paths) == 1 else paths, "datasets")
    if len(paths) > 1 and set(weights) != {1}:
        draft.put("data.weights", weights, "datasets: weight")


def _convert_max_length(draft: RecipeDraft, trainer: str) -> None:
    key = next((key for key in ("max_length", "max_seq_length") if key in draft.given), "max_length")
    if key in draft.given and draft.given[key] is None:
        draft.take(key)
        draft.wanted("data.max_length", f"{key} is null, so TRL did not truncate; set the length of the longest row")
        return
    draft.settle(key, "data.max_length", 1024, "TRL")
    draft.take("max_length")
    if trainer == "reward":
        draft.differs(key, "longer responses are truncated and counted; TRL drops the pair")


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
        draft.differs(
            "completion_only_loss",
            "the loss covers the last response, as TRL's does for prompt-completion rows; for `messages` rows TRL "
            "trains on every token, which is data.loss_on=all",
        )


def _convert_dpo(draft: RecipeDraft) -> None:
    draft.settle("beta", "dpo.beta", 0.1, "TRL")
    losses = split_list(draft.take("loss_type") or "sigmoid")
    weights = draft.weights("loss_weights")
    smoothing = draft.number("label_smoothing", 0)
    ratio = draft.number("rpo_alpha", 0)
    put_dpo_losses(draft, "loss_type", losses, weights, smoothing, sft=ratio)
    coefficient = draft.number("f_alpha_divergence_coef", 0.5)
    if draft.given.get("f_divergence_type") == "alpha_divergence":
        draft.put("dpo.divergence_alpha", round(1 - coefficient, 6), "1 - f_alpha_divergence_coef")
    syncs_reference = draft.take(REFERENCE_SYNC_KEYS[0])
    mixup_alpha = draft.number(REFERENCE_SYNC_KEYS[1], 0.6)
    steps = draft.number(REFERENCE_SYNC_KEYS[2], 512)
    if syncs_reference:
        draft.put("dpo.ref_model_sync_steps", int(steps), REFERENCE_SYNC_KEYS[2])
        draft.put("dpo.ref_model_mixup_alpha", mixup_alpha, REFERENCE_SYNC_KEYS[1])


def _convert_orpo(draft: RecipeDraft) -> None:
    draft.settle("beta", "orpo.weight", 0.1, "TRL")
    draft.put("orpo.sft_on_prompt", True, "TRL's default")
    draft.apply({"max_prompt_length": DPO["max_prompt_length"]})


def _convert_kto(draft: RecipeDraft) -> None:
    draft.settle("beta", "kto.beta", 0.1, "TRL")
    draft.apply({"loss_type": Conversion("kto.loss", convert=choice(LOSSES["kto"]), silent=("kto",))})

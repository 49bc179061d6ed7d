"""Convert an Axolotl configuration to a recipe. The one-to-one rules are in `axolotl_keys`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.apps.migration.adapters import Lora, quantise, take_lora
from fairlead.apps.migration.arguments import IN_STEPS, Dialect, note_packing, take_arguments, take_batch_size
from fairlead.apps.migration.axolotl_keys import (
    FIELDS,
    IGNORED,
    KNOWN,
    METHODS,
    READ,
    RULES,
    SKIP_REASONS,
    TEMPLATES,
    TYPES,
    UNSUPPORTED,
)
from fairlead.apps.migration.draft import Conversion, Imported, RecipeDraft, format_header, split_list
from fairlead.apps.migration.preference import put_dpo_losses
from fairlead.apps.migration.sources import DataSource, put_sources
from fairlead.apps.migration.trl_online import take_rounds, take_template
from fairlead.data.sources.splits import detect_split
from fairlead.errors import ConfigError

AXOLOTL = Dialect(
    "Axolotl",
    batch=("micro_batch_size", 1),
    epochs=("num_epochs", 1),
    optimizer="optimizer",
    schedule=("lr_scheduler", "cosine"),
    warmup_ratio=0.03,
)
LORA = Lora(
    "Axolotl", rank=("lora_r", 8), alpha=8, dropout=0, targets="lora_target_modules", saved="lora_modules_to_save"
)
_SOURCE_DEFAULTS = {
    "roles_to_train": ["assistant"],
    "train_on_eos": "turn",
    "message_field_role": "role",
    "format": None,
}
"""Data set options that are not imported, each with the value for which no note is needed."""
_BETA_KEYS = ("trl.beta", "rl_beta", "dpo_beta", "orpo_alpha")
"""The keys that can set beta, in order of precedence."""


def import_axolotl(source: Mapping[str, Any], name: str = "Axolotl") -> Imported:
    """Convert an Axolotl configuration. Raises ConfigError if Fairlead does not support its method."""
    draft = RecipeDraft(source)
    key = "pretraining_dataset" if draft.given.get("pretraining_dataset") else "datasets"
    entries = draft.take_datasets(key)
    algorithm = _detect_algorithm(draft, entries)
    draft.put("algorithm", algorithm, draft.find_enabled_key("rl", "reward_model") or "datasets")
    _convert_model(draft, algorithm)
    _convert_data(draft, algorithm, key, entries)

    if algorithm == "grpo":
        beta = draft.take_number("rl_beta")
        if beta is not None:
            draft.left.setdefault("trl.beta", beta)
            draft.given.setdefault("trl.beta", beta)
        take_rounds(draft, "grpo", AXOLOTL, "trl.")
        if draft.given["rl"] == "gdpo":
            draft.put("grpo.scale", "per_reward", "rl")
    else:
        _convert_batch_size(draft)
        draft.copy_or_default("sequence_len", "data.max_length", 512, "Axolotl")
        if draft.take("excess_length_strategy") != "truncate":
            draft.note_difference("sequence_len", "longer rows are truncated and counted; Axolotl drops them")
    if algorithm in _CONVERTERS:
        _CONVERTERS[algorithm](draft)

    _convert_evaluation(draft)
    _convert_trackers(draft)
    draft.apply(RULES)
    take_arguments(draft, AXOLOTL, algorithm)
    min_ratio = draft.take_number("cosine_min_lr_ratio")
    if min_ratio:
        draft.put("optim.min_learning_rate_ratio", min_ratio, "cosine_min_lr_ratio")

    draft.apply(IGNORED)
    draft.note_non_defaults({"saves_per_epoch": None, "evals_per_epoch": None}, IN_STEPS)
    draft.note_non_defaults(UNSUPPORTED, "no equivalent setting")
    draft.note_non_defaults(dict.fromkeys(KNOWN), f"not used with algorithm={algorithm}")
    return draft.finish(format_header("axolotl", name), SKIP_REASONS, KNOWN)


def _detect_algorithm(draft: RecipeDraft, entries: list[dict[str, Any]]) -> str:
    method = draft.take_name("rl")
    if draft.take("process_reward_model"):
        raise ConfigError(
            "process_reward_model: process reward models are not supported",
            "set reward_model: true to train a reward model of whole responses",
        )
    if method not in METHODS:
        raise ConfigError(f"rl={method!r} is not supported", "use dpo, kto, orpo, simpo or grpo")
    if draft.take("reward_model"):
        return "reward"

    is_plain_text = bool(entries) and all(str(entry.get("type")) in ("completion", "pretrain") for entry in entries)
    if METHODS[method] == "sft" and (is_plain_text or draft.given.get("pretraining_dataset")):
        return "pretrain"
    return METHODS[method]


# --- model ---------------------------------------------------------------------------------------------------------


def _convert_model(draft: RecipeDraft, algorithm: str) -> None:
    draft.apply({"base_model": RULES["base_model"]})
    adapter = draft.take("adapter")
    targets_all_linear = draft.take("lora_target_linear")
    is_4bit = draft.take("load_in_4bit") or adapter == "qlora"
    is_8bit = draft.take("load_in_8bit")

    if adapter in ("lora", "qlora"):
        if targets_all_linear:
            draft.put("model.adapter.target_modules", "all-linear", "lora_target_linear")
            draft.take("lora_target_modules")
        take_lora(draft, LORA, algorithm)
        if is_4bit or is_8bit:
            bits = 4 if is_4bit else 8
            quantise(draft, bits, f"load_in_{bits}bit" if adapter == "lora" else "adapter")
        adapter_path = draft.take("lora_model_dir")
        if adapter_path:
            draft.put("model.path", adapter_path, "lora_model_dir")
    elif adapter:
        raise ConfigError(f"adapter={adapter!r}: only LoRA, rsLoRA and DoRA are supported", "set adapter: lora")
    elif draft.given.get("bf16", "auto") is not False and not draft.given.get("fp16"):
        draft.put("model.dtype", "bfloat16", "bf16")
        draft.note_difference(
            "bf16", "weights are trained in bfloat16, as in Axolotl; model.dtype=auto keeps them in float32"
        )

    if not adapter:
        lora = {key: None for key in draft.left if key.startswith(("lora_", "peft_"))}
        draft.note_non_defaults(lora, "ignored, because all weights are trained when `adapter` is not set")

    if draft.given.get("gradient_checkpointing"):
        draft.put("model.gradient_checkpointing", True, "gradient_checkpointing")
    if draft.take("activation_offloading") or draft.given.get("gradient_checkpointing") == "offload":
        draft.put("model.offload_activations", True, "activation_offloading")
    draft.take("gradient_checkpointing")


# --- data ----------------------------------------------------------------------------------------------------------


def _convert_data(draft: RecipeDraft, algorithm: str, key: str, entries: list[dict[str, Any]]) -> None:
    sources = [_convert_source(draft, entry) for entry in entries]
    if sources:
        put_sources(draft, sources, key)
    else:
        draft.note_required("data.path", "the configuration has no data set; set a file, a folder or a Hub ID")

    template = draft.take_name("chat_template")
    if template in TEMPLATES:
        draft.put("data.template", TEMPLATES[template], "chat_template")
    elif template not in (None, "tokenizer_default"):
        draft.note_difference("chat_template", "the tokenizer's own chat template is used (data.template=auto)")

    if algorithm == "sft":
        trains_on_inputs = draft.take("train_on_inputs") is True
        draft.put("data.loss_on", "all" if trains_on_inputs else "assistant", "train_on_inputs")
    take_template(draft, "")
    if draft.take("sample_packing"):
        note_packing(draft, "sample_packing")


def _convert_source(draft: RecipeDraft, settings: dict[str, Any]) -> DataSource:
    """Convert one entry of `datasets`, and add notes for its unsupported options."""
    kind = settings.get("type")
    path = str(settings.get("path"))
    if isinstance(kind, dict):
        settings = {**settings, **kind}
    elif kind and str(kind).partition(".")[0].partition(":")[0] not in TYPES.split():
        draft.note_difference(
            f"datasets: {path}: type={kind}", "the format is detected from the fields; check it with `fairlead inspect`"
        )

    columns = {field: str(settings[option]) for option, field in FIELDS.items() if settings.get(option)}
    columns = {field: column for field, column in columns.items() if field != column}

    unsupported: list[str] = []
    for key, value in settings.items():
        if key in READ or key == "message_property_mappings":
            continue
        if value is not None and value != _SOURCE_DEFAULTS.get(key):
            unsupported.append(key)
    if detect_split(str(settings.get("split") or "train")) != "train":
        unsupported.append("split")

    files = settings.get("data_files")
    is_local = settings.get("ds_type") or path in ("json", "csv", "parquet", "text")
    if files and is_local:
        location = split_list(files)[0]
    elif settings.get("name"):
        location = f"{path}:{settings['name']}"
    else:
        location = path
    if files and (not is_local or len(split_list(files)) > 1):
        unsupported.append("data_files")

    if unsupported:
        draft.note_unsupported(
            f"datasets: {path}: {', '.join(unsupported)}", "rows are read unchanged; see docs/reference/data-formats.md"
        )
    return DataSource(location, columns)


def _convert_evaluation(draft: RecipeDraft) -> None:
    fraction = draft.take_number("val_set_size", 0)
    test_sets = draft.take_datasets("test_datasets")
    if test_sets:
        draft.put("data.eval_path", _convert_source(draft, test_sets[0]).path, "test_datasets")
    elif 0 < fraction < 1:
        draft.put("data.eval_fraction", fraction, "val_set_size")
    elif fraction:
        draft.note_unsupported("val_set_size", "set data.eval_fraction to a fraction of the prompts, such as 0.05")

    steps = draft.take_number("eval_steps", 0)
    if steps >= 1:
        draft.put("train.eval_every", int(steps), "eval_steps")


def _convert_trackers(draft: RecipeDraft) -> None:
    trackers = [name for name in ("wandb", "tensorboard", "trackio") if draft.given.get(f"use_{name}")]
    if draft.given.get("wandb_project") and "wandb" not in trackers:
        trackers.append("wandb")
    if trackers:
        draft.put("tracking.report_to", trackers, "the enabled trackers")


# --- batch and methods ---------------------------------------------------------------------------------------------


def _convert_batch_size(draft: RecipeDraft) -> None:
    batch_size = draft.take_number("batch_size")
    if batch_size:
        draft.put("train.batch_size", int(batch_size), "batch_size")
        draft.skip(("micro_batch_size", "gradient_accumulation_steps"))
        return
    size, origin = take_batch_size(draft, AXOLOTL)
    draft.put("train.batch_size", size, origin)


def _take_beta(draft: RecipeDraft) -> tuple[float, str]:
    """Return beta and its origin, falling back to TRL's default."""
    for name in _BETA_KEYS:
        draft.take(name)
    key = draft.find_enabled_key(*_BETA_KEYS)
    if key is None:
        return 0.1, "TRL's default"
    return draft.peek_number(key), key


def _convert_dpo(draft: RecipeDraft) -> None:
    draft.put("dpo.beta", *_take_beta(draft))

    if draft.given.get("rl") == "ipo":
        loss_key = "rl"
        losses = ["ipo"]
    else:
        loss_key = "dpo_loss_type"
        losses = split_list(draft.take(loss_key) or "sigmoid")
    smoothing = draft.take_number("dpo_label_smoothing", 0)
    sft_weight = draft.take_number("rpo_alpha", 0)
    weights = draft.take_weights("dpo_loss_weights")
    put_dpo_losses(draft, loss_key, losses, weights, smoothing, sft=sft_weight)

    draft.apply({"dpo_use_weighting": Conversion("dpo.weighting", convert=lambda _: "wpo", silent=(False,))})


def _convert_kto(draft: RecipeDraft) -> None:
    draft.put("kto.beta", *_take_beta(draft))
    for name in ("desirable_weight", "undesirable_weight"):
        draft.apply({f"kto_{name}": Conversion(f"kto.{name}", silent=(1,))})


def _convert_orpo(draft: RecipeDraft) -> None:
    draft.put("orpo.weight", *_take_beta(draft))


def _convert_simpo(draft: RecipeDraft) -> None:
    draft.put("simpo.beta", *_take_beta(draft))
    draft.copy_or_default("simpo_gamma", "simpo.gamma", 0.5, "TRL")
    draft.copy_or_default("cpo_alpha", "simpo.sft_weight", 1.0, "TRL")


_CONVERTERS = {"dpo": _convert_dpo, "kto": _convert_kto, "orpo": _convert_orpo, "simpo": _convert_simpo}

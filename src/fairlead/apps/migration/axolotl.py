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

AXOLOTL = Dialect("Axolotl", ("micro_batch_size", 1), ("num_epochs", 1), "optimizer", ("lr_scheduler", "cosine"), 0.03)
LORA = Lora("Axolotl", ("lora_r", 8), 8, 0, "lora_target_modules", "lora_modules_to_save")


def import_axolotl(source: Mapping[str, Any], name: str = "Axolotl") -> Imported:
    """Convert an Axolotl configuration. Raises ConfigError if Fairlead does not support its method."""
    draft = RecipeDraft(source)
    key = "pretraining_dataset" if draft.given.get("pretraining_dataset") else "datasets"
    entries = draft.entries(key)
    algorithm = _detect_algorithm(draft, entries)
    draft.put("algorithm", algorithm, next((key for key in ("rl", "reward_model") if draft.given.get(key)), "datasets"))
    _convert_model(draft, algorithm)
    _convert_data(draft, algorithm, key, entries)
    if algorithm == "grpo":
        beta = draft.number("rl_beta")
        if beta is not None:
            draft.left.setdefault("trl.beta", beta)
            draft.given.setdefault("trl.beta", beta)
        take_rounds(draft, "grpo", AXOLOTL, "trl.")
    else:
        _convert_batch_size(draft)
        draft.settle("sequence_len", "data.max_length", 512, "Axolotl")
        if draft.take("excess_length_strategy") != "truncate":
            draft.differs("sequence_len", "longer rows are truncated and counted; Axolotl drops them")
    {"dpo": _convert_dpo, "kto": _convert_kto, "orpo": _convert_orpo, "simpo": _convert_simpo}.get(
        algorithm, lambda _: None
    )(draft)
    _convert_evaluation(draft)
    _convert_trackers(draft)
    draft.apply(RULES)
    take_arguments(draft, AXOLOTL, algorithm)
    if min_ratio := draft.number("cosine_min_lr_ratio"):
        draft.put("optim.min_learning_rate_ratio", min_ratio, "cosine_min_lr_ratio")
    draft.apply(IGNORED)
    draft.mention({"saves_per_epoch": None, "evals_per_epoch": None}, IN_STEPS)
    draft.mention(UNSUPPORTED, "no equivalent setting")
    draft.mention(dict.fromkeys(KNOWN), f"not used with algorithm={algorithm}")
    return draft.finish(format_header("axolotl", name), SKIP_REASONS, KNOWN)


def _detect_algorithm(draft: RecipeDraft, entries: list[dict[str, Any]]) -> str:
    method = draft.word("rl")
    if draft.take("process_reward_model"):
        raise ConfigError(
            "process_reward_model: process reward models are not supported",
            "set reward_model: true to train a reward model of whole responses",
        )
    if method not in METHODS:
        raise ConfigError(f"rl={method!r} is not supported", "use dpo, kto, orpo, simpo or grpo")
    if draft.take("reward_model"):
        return "reward"
    is_plain_text = entries and all(str(entry.get("type")) in ("completion", "pretrain") for entry in entries)
    is_plain_text = is_plain_text or draft.given.get("pretraining_dataset")
    return "pretrain" if METHODS[method] == "sft" and is_plain_text else METHODS[method]


# --- model ---------------------------------------------------------------------------------------------------------


def _convert_model(draft: RecipeDraft, algorithm: str) -> None:
    draft.apply({"base_model": RULES["base_model"]})
    adapter = draft.take("adapter")
    linear = draft.take("lora_target_linear")
    bits = {4: draft.take("load_in_4bit") or adapter == "qlora", 8: draft.take("load_in_8bit")}
    if adapter in ("lora", "qlora"):
        if linear:
            draft.put("model.adapter.target_modules", "all-linear", "lora_target_linear")
            draft.take("lora_target_modules")
        take_lora(draft, LORA, algorithm)
        for number, is_enabled in bits.items():
            if is_enabled and not draft.has("model.quantize"):
                quantise(draft, number, f"load_in_{number}bit" if adapter == "lora" else "adapter")
        if adapter_path := draft.take("lora_model_dir"):
            draft.put("model.path", adapter_path, "lora_model_dir")
    elif adapter:
        raise ConfigError(f"adapter={adapter!r}: only LoRA, rsLoRA and DoRA are supported", "set adapter: lora")
    elif draft.given.get("bf16", "auto") is not False and not draft.given.get("fp16"):
        draft.put("model.dtype", "bfloat16", "bf16")
        draft.differs("bf16", "weights are trained in bfloat16, as in Axolotl; model.dtype=auto keeps them in float32")
    if not adapter:
        lora = {key: None for key in draft.left if key.startswith(("lora_", "peft_"))}
        draft.mention(lora, "ignored, because all weights are trained when `adapter` is not set")
    if draft.given.get("gradient_checkpointing"):
        draft.put("model.gradient_checkpointing", True, "gradient_checkpointing")
    if draft.take("activation_offloading") or draft.given.get("gradient_checkpointing") == "offload":
        draft.put("model.offload_activations", True, "activation_offloading")
    draft.take("gradient_checkpointing")


# --- data ----------------------------------------------------------------------------------------------------------


def _convert_data(draft: RecipeDraft, algorithm: str, key: str, entries: list[dict[str, Any]]) -> None:
    if sources := [_convert_source(draft, entry) for entry in entries]:
        put_sources(draft, sources, key)
    else:
        draft.wanted("data.path", "the configuration has no data set; set a file, a folder or a Hub ID")
    template = draft.word("chat_template")
    if template in TEMPLATES:
        draft.put("data.template", TEMPLATES[template], "chat_template")
    elif template not in (None, "tokenizer_default"):
        draft.differs("chat_template", "the tokenizer's own chat template is used (data.template=auto)")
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
        draft.differs(
            f"datasets: {path}: type={kind}", "the format is detected from the fields; check it with `fairlead inspect`"
        )
    columns = {field: str(settings[option]) for option, field in FIELDS.items() if settings.get(option)}
    columns = {field: column for field, column in columns.items() if field != column}
    defaults = {"roles_to_train": ["assistant"], "train_on_eos": "turn", "message_field_role": "role", "format": None}
    unsupported = [
        key
        for key, value in settings.items()
        if key not in READ and value is not None and value != defaults.get(key) and key != "message_property_mappings"
    ]
    if detect_split(str(settings.get("split") or "train")) != "train":
        unsupported.append("split")
    files = settings.get("data_files")
    if is_local := files and (settings.get("ds_type") or path in ("json", "csv", "parquet", "text")):
        location = split_list(files)[0]
    else:
        location = f"{path}:{settings['name']}" if settings.get("name") else path
    if files and (not is_local or len(split_list(files)) > 1):
        unsupported.append("data_files")
    if unsupported:
        draft.leave(
            f"datasets: {path}: {', '.join(unsupported)}", "rows are read unchanged; see docs/reference/data-formats.md"
        )
    return DataSource(location, columns)


def _convert_evaluation(draft: RecipeDraft) -> None:
    fraction = draft.number("val_set_size", 0)
    tests = draft.entries("test_datasets")
    if tests:
        draft.put("data.eval_path", _convert_source(draft, tests[0]).path, "test_datasets")
    elif 0 < fraction < 1:
        draft.put("data.eval_fraction", fraction, "val_set_size")
    elif fraction:
        draft.leave("val_set_size", "set data.eval_fraction to a fraction of the prompts, such as 0.05")
    steps = draft.number("eval_steps", 0)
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
    if batch_size := draft.number("batch_size"):
        draft.put("train.batch_size", int(batch_size), "batch_size")
        draft.skip(("micro_batch_size", "gradient_accumulation_steps"))
        return
    size, origin = take_batch_size(draft, AXOLOTL)
    draft.put("train.batch_size", size, origin)


def _take_beta(draft: RecipeDraft) -> tuple[float, str]:
    """Return beta and its origin, falling back to TRL's default."""
    key = next((key for key in ("trl.beta", "rl_beta", "dpo_beta", "orpo_alpha") if draft.given.get(key)), None)
    for name in ("trl.beta", "rl_beta", "dpo_beta", "orpo_alpha"):
        draft.take(name)
    return (draft.seen_number(key), key) if key else (0.1, "TRL's default")


def _convert_dpo(draft: RecipeDraft) -> None:
    draft.put("dpo.beta", *_take_beta(draft))
    is_ipo = draft.given.get("rl") == "ipo"
    losses = ["ipo"] if is_ipo else split_list(draft.take("dpo_loss_type") or "sigmoid")
    smoothing = draft.number("dpo_label_smoothing", 0)
    ratio = draft.number("rpo_alpha", 0)
    put_dpo_losses(
        draft, "rl" if is_ipo else "dpo_loss_type", losses, draft.weights("dpo_loss_weights"), smoothing, sft=ratio
    )
    draft.apply({"dpo_use_weighting": Conversion("dpo.weighting", convert=lambda _: "wpo", silent=(False,))})


def _convert_kto(draft: RecipeDraft) -> None:
    draft.put("kto.beta", *_take_beta(draft))
    for name in ("desirable_weight", "undesirable_weight"):
        draft.apply({f"kto_{name}": Conversion(f"kto.{name}", silent=(1,))})


def _convert_orpo(draft: RecipeDraft) -> None:
    draft.put("orpo.weight", *_take_beta(draft))


def _convert_simpo(draft: RecipeDraft) -> None:
    draft.put("simpo.beta", *_take_beta(draft))
    draft.settle("simpo_gamma", "simpo.gamma", 0.5, "TRL")
    draft.settle("cpo_alpha", "simpo.sft_weight", 1.0, "TRL")

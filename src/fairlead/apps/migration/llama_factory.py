"""Convert a LLaMA-Factory configuration to a recipe. The one-to-one rules are in `llama_factory_keys`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fairlead.apps.migration.adapters import Lora, quantise, take_lora
from fairlead.apps.migration.arguments import Dialect, note_packing, take_arguments, take_batch_size
from fairlead.apps.migration.dataset_info import FILE, find_info, find_source, read_info
from fairlead.apps.migration.draft import Conversion, Imported, RecipeDraft, format_header, split_list
from fairlead.apps.migration.llama_factory_keys import (
    GENERATION,
    IGNORED,
    KNOWN,
    PPO,
    RULES,
    SFT,
    SKIP_REASONS,
    STAGES,
    TEMPLATES,
    UNSUPPORTED,
)
from fairlead.apps.migration.preference import put_dpo_losses
from fairlead.apps.migration.sources import DataSource, put_sources
from fairlead.config.files import suggest
from fairlead.errors import ConfigError

FACTORY = Dialect("LLaMA-Factory")
LORA = Lora(
    "LLaMA-Factory",
    rank=("lora_rank", 8),
    alpha=None,
    dropout=0,
    targets="lora_target",
    saved="additional_target",
    learns_all=True,
)


def import_llama_factory(
    source: Mapping[str, Any], name: str = "LLaMA-Factory", folder: Path | None = None
) -> Imported:
    """Convert a LLaMA-Factory configuration. Raises ConfigError if Fairlead does not support its method.

    ``folder`` is the configuration's folder, where the search for `dataset_info.json` starts.
    """
    draft = RecipeDraft(source)
    stage = draft.take_name("stage", "sft")
    if stage not in STAGES:
        raise ConfigError(f"stage={stage!r} is not a stage of LLaMA-Factory", suggest(str(stage), STAGES))

    loss = draft.given.get("pref_loss")
    algorithm = loss if stage == "dpo" and loss in ("orpo", "simpo") else STAGES[stage]
    draft.put("algorithm", algorithm, "pref_loss" if algorithm == loss else "stage")

    _convert_model(draft, algorithm)
    _convert_data(draft, algorithm, folder or Path())
    draft.copy_or_default("cutoff_len", "data.max_length", 2048, "LLaMA-Factory")
    draft.copy_or_default("learning_rate", "optim.learning_rate", 5e-5, "LLaMA-Factory")

    if algorithm == "ppo":
        _convert_ppo(draft)
    else:
        size, origin = take_batch_size(draft, FACTORY)
        draft.put("train.batch_size", size, origin)
        if algorithm in _CONVERTERS:
            _CONVERTERS[algorithm](draft)
        draft.apply(GENERATION)

    draft.apply(RULES)
    if algorithm == "sft":
        draft.apply(SFT)
    take_arguments(draft, FACTORY, algorithm)

    draft.apply(IGNORED)
    draft.note_non_defaults(UNSUPPORTED, "no equivalent setting")
    draft.note_non_defaults(dict.fromkeys(KNOWN), f"not used with stage={stage}")
    return draft.finish(format_header("llama-factory", name), SKIP_REASONS, KNOWN)


# --- model ---------------------------------------------------------------------------------------------------------


def _convert_model(draft: RecipeDraft, algorithm: str) -> None:
    draft.apply({"model_name_or_path": RULES["model_name_or_path"]})

    finetuning_type = draft.take("finetuning_type") or "lora"
    if finetuning_type == "lora":
        take_lora(draft, LORA, algorithm)
        _convert_existing_adapter(draft, algorithm)
        bits = draft.take_number("quantization_bit")
        kind = draft.take("quantization_type")
        is_double = draft.take("double_quantization") is not False
        if bits in (4, 8):
            quantise(draft, int(bits), "quantization_bit", kind=kind, is_double=is_double)
        elif bits:
            draft.note_unsupported("quantization_bit", "only 4-bit and 8-bit quantisation is supported")
    elif finetuning_type == "freeze":
        _convert_freeze(draft)
    elif finetuning_type != "full":
        raise ConfigError(f"finetuning_type={finetuning_type!r} is not supported", "use lora, freeze or full")

    if finetuning_type != "lora":
        lora = dict.fromkeys(key for key in draft.left if key.startswith(("lora_", "use_dora", "use_rslora")))
        draft.note_non_defaults(lora, "used only with finetuning_type=lora")

    if draft.take("pure_bf16"):
        draft.put("model.dtype", "bfloat16", "pure_bf16")
    if not draft.take("disable_gradient_checkpointing"):
        draft.put("model.gradient_checkpointing", True, "LLaMA-Factory's default")
    draft.take("gradient_checkpointing")


def _convert_existing_adapter(draft: RecipeDraft, algorithm: str) -> None:
    adapters = split_list(draft.take("adapter_name_or_path") or [])
    creates_new_adapter = draft.take("create_new_adapter")
    if len(adapters) == 1 and not creates_new_adapter:
        draft.put("model.path", adapters[0], "adapter_name_or_path")
        if algorithm in ("dpo", "kto", "ppo"):
            draft.note_difference(
                "adapter_name_or_path", "the reference model includes this adapter; LLaMA-Factory's does not"
            )
    elif adapters:
        draft.note_unsupported(
            "adapter_name_or_path", "merge the adapter with `fairlead merge`, and set model.path to the result"
        )


def _convert_freeze(draft: RecipeDraft) -> None:
    layers = draft.take_number("freeze_trainable_layers", 2)
    modules = draft.take("freeze_trainable_modules", "all")
    if layers > 0:
        draft.put("model.num_layers_unfrozen", int(layers), "freeze_trainable_layers")
    else:
        draft.note_unsupported("freeze_trainable_layers", "training only the first layers is not supported")
    if modules != "all" or draft.take("freeze_extra_modules"):
        draft.note_unsupported("freeze_trainable_modules", "only whole layers can be selected for training")


# --- data ----------------------------------------------------------------------------------------------------------


def _convert_data(draft: RecipeDraft, algorithm: str, folder: Path) -> None:
    directory = str(draft.take("dataset_dir") or "data")
    sources = _find_sources(draft, "dataset", directory, folder, algorithm)
    if sources:
        put_sources(draft, sources, "dataset")
    if len(sources) > 1:
        draft.apply(
            {"max_samples": Conversion("data.limit", "the limit applies to all sources together, not to each one")}
        )

    eval_sources = _find_sources(draft, "eval_dataset", directory, folder, algorithm)
    fraction = draft.take_number("val_size", 0)
    if eval_sources:
        draft.put("data.eval_path", eval_sources[0].path, "eval_dataset")
    elif 0 < fraction < 1:
        draft.put("data.eval_fraction", fraction, "val_size")
    elif fraction:
        draft.note_unsupported("val_size", "set data.eval_fraction to a fraction of the prompts, such as 0.05")

    _convert_template(draft)
    _convert_loss_mask(draft, algorithm)
    _convert_packing(draft, algorithm)


def _convert_template(draft: RecipeDraft) -> None:
    template = draft.take_name("template")
    if template in TEMPLATES:
        draft.put("data.template", TEMPLATES[template], "template")
    elif template:
        draft.note_difference("template", "the tokenizer's own chat template is used (data.template=auto)")
    if draft.take("enable_thinking") is False:
        draft.put("data.chat_template_kwargs.enable_thinking", False, "enable_thinking")


def _convert_loss_mask(draft: RecipeDraft, algorithm: str) -> None:
    trains_on_prompt = draft.take("train_on_prompt")
    masks_history = draft.take("mask_history")
    if algorithm != "sft":
        return

    if trains_on_prompt:
        draft.put("data.loss_on", "all", "train_on_prompt")
    elif masks_history:
        draft.put("data.loss_on", "response", "mask_history")
    else:
        draft.put("data.loss_on", "assistant", "mask_history")


def _convert_packing(draft: RecipeDraft, algorithm: str) -> None:
    is_packed = draft.take("packing")
    uses_neat_packing = draft.take("neat_packing")
    if algorithm == "pretrain" and is_packed is not False:
        draft.put("data.packing", "wrapped", "packing")
    elif is_packed or uses_neat_packing:
        note_packing(draft, "packing" if is_packed else "neat_packing")


def _find_sources(draft: RecipeDraft, key: str, directory: str, folder: Path, algorithm: str) -> list[DataSource]:
    names = split_list(draft.take(key) or [])
    if directory == "ONLINE":
        return [DataSource(name) for name in names]
    if not names:
        return []

    path = find_info(folder, directory)
    if path is None:
        text = f"{FILE} was not found; set the file, folder or Hub ID of {', '.join(names)}"
        draft.note_required("data.path" if key == "dataset" else "data.eval_path", text)
        return []

    info = read_info(path)
    is_text = algorithm == "pretrain"
    sources = [find_source(draft, name, info, path, is_text=is_text) for name in names]
    return [source for source in sources if source is not None]


# --- stages --------------------------------------------------------------------------------------------------------


def _convert_dpo(draft: RecipeDraft) -> None:
    """Convert the DPO settings. LLaMA-Factory applies label smoothing to every loss, as in conservative DPO."""
    draft.copy_or_default("pref_beta", "dpo.beta", 0.1, "LLaMA-Factory")
    loss = draft.take("pref_loss") or "sigmoid"
    bco_weight = draft.take_number("pref_bco_weight", 0, least=0)
    sft_weight = _take_sft_weight(draft)

    losses = [str(loss)]
    weights: list[float] = []
    if bco_weight:
        losses = [loss, "bco_pair"]
        weights = [round(1 / (1 + bco_weight), 6), round(bco_weight / (1 + bco_weight), 6)]
        draft.note_difference(
            "pref_bco_weight", "LLaMA-Factory subtracts a running mean from the rewards; Fairlead does not"
        )

    put_dpo_losses(draft, "pref_loss", losses, weights, 0, sft=sft_weight)
    draft.apply(
        {"dpo_label_smoothing": Conversion("dpo.label_smoothing", silent=(0,)), "ld_alpha": Conversion("dpo.ld_alpha")}
    )


def _take_sft_weight(draft: RecipeDraft) -> float:
    return draft.take_number("pref_ftx", 0)


def _convert_kto(draft: RecipeDraft) -> None:
    draft.copy_or_default("pref_beta", "kto.beta", 0.1, "LLaMA-Factory")
    draft.apply(
        {
            "kto_chosen_weight": Conversion("kto.desirable_weight", silent=(1,)),
            "kto_rejected_weight": Conversion("kto.undesirable_weight", silent=(1,)),
            "pref_ftx": Conversion(note="kto has no additional SFT loss; train sft first", silent=(0,)),
        }
    )


def _convert_orpo(draft: RecipeDraft) -> None:
    draft.take("pref_loss")
    draft.copy_or_default("pref_beta", "orpo.weight", 0.1, "LLaMA-Factory")
    draft.apply({"pref_ftx": Conversion(note="the SFT loss of orpo always has a weight of 1", silent=(0,))})


def _convert_simpo(draft: RecipeDraft) -> None:
    draft.take("pref_loss")
    draft.copy_or_default("pref_beta", "simpo.beta", 0.1, "LLaMA-Factory")
    draft.copy_or_default("simpo_gamma", "simpo.gamma", 0.5, "LLaMA-Factory")
    sft_weight = _take_sft_weight(draft)
    if sft_weight:
        draft.put("simpo.sft_weight", sft_weight, "pref_ftx")


_CONVERTERS = {"dpo": _convert_dpo, "kto": _convert_kto, "orpo": _convert_orpo, "simpo": _convert_simpo}


def _convert_ppo(draft: RecipeDraft) -> None:
    """Convert the PPO settings. As in TRL 0.9, one step is a round of `ppo_epochs` over `ppo_buffer_size` batches."""
    size, origin = take_batch_size(draft, FACTORY)
    batches_per_round = int(draft.take_number("ppo_buffer_size", 1))
    epochs = int(draft.copy_or_default("ppo_epochs", "ppo.epochs", 4, "LLaMA-Factory"))
    draft.put("train.batch_size", size, origin)
    draft.put("ppo.rollout_size", size * batches_per_round, f"{origin} x ppo_buffer_size")
    rounds = draft.take_number("max_steps", -1)
    if rounds > 0:
        # `take_arguments` reads this key later and expects optimizer steps.
        draft.left["max_steps"] = draft.given["max_steps"] = int(rounds * epochs * batches_per_round)

    draft.fill_defaults({"ppo.kl_coef": 0.2, "ppo.adaptive_kl.horizon": 10000}, "TRL 0.9")
    draft.copy_or_default("ppo_target", "ppo.adaptive_kl.target", 6, "LLaMA-Factory")

    draft.copy_or_default("max_new_tokens", "ppo.max_new_tokens", 1024, "LLaMA-Factory")
    for name, default in (("temperature", 0.95), ("top_p", 0.7), ("top_k", 50)):
        draft.copy_or_default(name, f"ppo.{name}", default, "LLaMA-Factory")
    draft.note_difference(
        "top_k, top_p", "log-probabilities and KL use the truncated distribution; LLaMA-Factory uses the full one"
    )

    if draft.take("ppo_score_norm"):
        draft.put("ppo.reward_scaling", "running", "ppo_score_norm")
        draft.put("ppo.reward_center", True, "ppo_score_norm")
    model = draft.take("reward_model")
    if model and draft.given.get("reward_model_type") == "api":
        draft.note_required(
            "ppo.reward", f"{model} uses a different protocol; docs/guides/rewards.md describes Fairlead's"
        )
    else:
        replaced = model or "reward_model"
        draft.note_required("ppo.reward", f"train a reward model with `fairlead train reward` to replace {replaced}")

    draft.apply(PPO | {key: rule for key, rule in GENERATION.items() if key not in PPO})

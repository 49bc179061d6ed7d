"""Convert the LoRA and quantisation settings of TRL, Axolotl and LLaMA-Factory."""

from __future__ import annotations

from dataclasses import dataclass

from fairlead.apps.migration.draft import Conversion, RecipeDraft, convert_target_modules, split_list

ALGORITHMS_WITH_DROPOUT = ("sft", "pretrain")
ATTENTION = ["q_proj", "v_proj"]
"""peft's default target modules for Llama, Mistral, Qwen, Gemma, OPT and similar models."""
VARIANT_RULES = {
    **dict.fromkeys(
        ("use_rslora", "peft_use_rslora"),
        Conversion("model.adapter.method", convert=lambda _: "rslora", silent=(False,)),
    ),
    **dict.fromkeys(
        ("use_dora", "peft_use_dora"), Conversion("model.adapter.method", convert=lambda _: "dora", silent=(False,))
    ),
}


@dataclass(frozen=True, slots=True)
class Lora:
    """A toolkit's names and default values for its LoRA settings."""

    library: str
    rank: tuple[str, int]
    alpha: int | None
    """The default alpha. None means twice the rank."""
    dropout: float
    targets: str
    saved: str
    learns_all: bool = False
    """Whether the toolkit adapts all linear layers by default, instead of peft's default modules."""


def take_lora(draft: RecipeDraft, lora: Lora, algorithm: str) -> None:
    """Convert the LoRA settings, writing out the toolkit's defaults."""
    rank_key, default_rank = lora.rank
    rank = draft.copy_or_default(rank_key, "model.adapter.rank", default_rank, lora.library)
    default_alpha = 2 * rank if lora.alpha is None else lora.alpha
    draft.copy_or_default("lora_alpha", "model.adapter.alpha", default_alpha, lora.library)

    explicit_dropout = draft.peek_number("lora_dropout")
    dropout = draft.take_number("lora_dropout", lora.dropout)
    if algorithm in ALGORITHMS_WITH_DROPOUT and dropout:
        draft.put("model.adapter.dropout", dropout, "lora_dropout" if explicit_dropout else f"{lora.library}'s default")
    elif explicit_dropout and algorithm in ("grpo", "rloo", "ppo"):
        draft.note_unsupported("lora_dropout", "online algorithms train without dropout")

    targets = draft.take(lora.targets)
    if targets:
        draft.put("model.adapter.target_modules", convert_target_modules(targets), lora.targets)
    elif not lora.learns_all and not draft.has("model.adapter.target_modules"):
        draft.put("model.adapter.target_modules", ATTENTION, "peft's default")
        draft.note_difference(
            lora.targets,
            "not set, so the recipe uses peft's default for Llama, Qwen, Mistral and Gemma; all-linear learns more",
        )

    saved = draft.take(lora.saved)
    if saved:
        draft.put("model.adapter.modules_to_save", split_list(saved), lora.saved)
    draft.apply(VARIANT_RULES)


def quantise(draft: RecipeDraft, bits: int, origin: str, *, kind: str | None = None, is_double: bool = True) -> None:
    """Add the settings that load the base model in ``bits`` bits."""
    draft.put("model.quantize.bits", bits, origin)
    if bits == 4 and kind not in (None, "nf4"):
        draft.put("model.quantize.type", kind, origin)
    if bits == 4 and not is_double:
        draft.put("model.quantize.double_quant", False, f"{origin}, without nested quantisation")

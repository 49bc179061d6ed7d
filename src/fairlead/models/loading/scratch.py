"""Implements `model.scratch`: randomly initialised models, with a tokenizer trained on the run's own data."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from fairlead.config import ScratchSection
from fairlead.errors import ConfigError, ModelError
from fairlead.ops.sampling import stream_key


def train_tokenizer(texts: Iterable[str], vocab_size: int, context_length: int) -> Any:
    """Train a byte-level BPE tokenizer with <pad> and <eos>. It can encode and decode any text without loss."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size,
        special_tokens=["<pad>", "<eos>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        pad_token="<pad>",
        eos_token="<eos>",
        model_max_length=context_length,
        clean_up_tokenization_spaces=False,
    )


def build(scratch: ScratchSection, tokenizer: Any, seed: int, dtype: torch.dtype) -> Any:
    """Build a randomly initialised model. Raises ModelError if transformers does not have the architecture."""
    from transformers import AutoConfig, AutoModelForCausalLM

    width = scratch.intermediate_size or -(-scratch.hidden_size * 8 // 3 // 8) * 8
    if scratch.hidden_size % scratch.num_heads:
        raise ConfigError(
            f"model.scratch.hidden_size={scratch.hidden_size} is not a multiple of num_heads={scratch.num_heads}"
        )
    settings: dict[str, Any] = {
        "vocab_size": -(-len(tokenizer) // 64) * 64,
        "hidden_size": scratch.hidden_size,
        "num_hidden_layers": scratch.num_layers,
        "num_attention_heads": scratch.num_heads,
        "intermediate_size": width,
        "ffn_dim": width,
        "n_inner": width,
        "word_embed_proj_dim": scratch.hidden_size,
        "max_position_embeddings": scratch.context_length,
        "tie_word_embeddings": scratch.tie_embeddings,
        "pad_token_id": tokenizer.pad_token_id,
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": tokenizer.eos_token_id,
    }
    try:
        defaults = AutoConfig.for_model(scratch.architecture)
    except ValueError as error:
        raise ModelError(
            f"unknown model.scratch.architecture {scratch.architecture!r}",
            hint="use a transformers model type, such as llama",
        ) from error
    names = {*defaults.to_dict(), *getattr(defaults, "attribute_map", {})}
    optional = {"ffn_dim", "n_inner", "word_embed_proj_dim", "intermediate_size"}
    fields = {name: value for name, value in settings.items() if name not in optional or name in names}
    if "num_key_value_heads" in names:
        fields["num_key_value_heads"] = scratch.num_heads
    if "head_dim" in names:
        fields["head_dim"] = scratch.hidden_size // scratch.num_heads
    state = torch.random.get_rng_state()
    torch.manual_seed(stream_key(seed, "weights"))
    try:
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(scratch.architecture, **fields))
    finally:
        torch.random.set_rng_state(state)
    return model.to(dtype)

"""Loads a model's tokenizer and completes its special tokens."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Any

from tokenizers import AddedToken

from fairlead.config import ModelSection
from fairlead.errors import ConfigError, ModelError
from fairlead.models.loading.folders import is_adapter, list_chain, resolve_folder
from fairlead.models.loading.pretrained import REMOTE_CODE_HINT, needs_remote_code
from fairlead.models.loading.reward_tokenizer import restore_training_tokenizer


def load_tokenizer(origin: str) -> Any:
    """Load the tokenizer of a run, a folder or a Hub ID, and fill in missing EOS and padding tokens."""
    from transformers import AutoTokenizer, ProcessorMixin

    has_tokenizer = (Path(origin) / "tokenizer_config.json").is_file()  # A folder with only a tokenizer is sufficient.
    folder = resolve_folder(origin) if Path(origin).exists() and not has_tokenizer else None
    if folder is not None and is_adapter(folder) and not any(folder.glob("tokenizer*")):
        return load_tokenizer(list_chain(origin)[1])  # peft's save_pretrained does not save the tokenizer.
    try:
        tokenizer = AutoTokenizer.from_pretrained(origin if folder is None else str(folder), trust_remote_code=False)
    except (OSError, ValueError) as error:
        if needs_remote_code(error):
            raise ModelError(
                f"{origin}: its tokenizer needs trust_remote_code, which Fairlead does not support",
                hint=REMOTE_CODE_HINT,
            ) from error
        raise ModelError(
            f"cannot load a tokenizer from {origin}: {error}", hint="set model.tokenizer to its folder or Hub ID"
        ) from error
    for key in ("is_local", "local_files_only"):  # These loading options would otherwise be saved with it.
        tokenizer.init_kwargs.pop(key, None)
    restore_training_tokenizer(tokenizer)
    if not tokenizer.chat_template and tokenizer.init_kwargs.get("processor_class"):
        with contextlib.suppress(OSError):  # Some vision-language models have a template only in their processor.
            tokenizer.chat_template = ProcessorMixin.get_processor_dict(tokenizer.name_or_path)[0].get("chat_template")
    if tokenizer.eos_token_id is None:
        tokenizer.eos_token = _find_eos_token(origin if folder is None else str(folder), tokenizer)
    if tokenizer.pad_token_id is None:
        tokenizer.pad_token = tokenizer.eos_token
    return tokenizer


def _find_eos_token(origin: str, tokenizer: Any) -> str | None:
    """Return the first EOS token in the model's generation config or config, if there is one."""
    from transformers import GenerationConfig

    for name in ("generation_config.json", "config.json"):
        with contextlib.suppress(OSError, ValueError, TypeError):  # A missing file can raise TypeError.
            eos = GenerationConfig.from_pretrained(origin, config_file_name=name).eos_token_id
            if eos is not None:
                return tokenizer.convert_ids_to_tokens(eos if isinstance(eos, int) else eos[0])
    return None


def add_tokens(tokenizer: Any, section: ModelSection) -> None:
    """Add the recipe's tokens that the tokenizer lacks. Raises ConfigError if they would never be trained.

    Servers remove special tokens from responses, so only those of the chat template become special.
    """
    vocabulary = tokenizer.get_vocab()
    missing = [token for token in section.add_tokens if token not in vocabulary]
    trained = () if section.adapter is None else section.adapter.modules_to_save
    if missing and section.adapter is not None and not any(re.search("embed|wte", name) for name in trained):
        raise ConfigError(
            f"model.add_tokens={missing} cannot be used with model.adapter, which would not train their embeddings",
            hint="add the tokens in a full fine-tuning stage (model.adapter=null), or train the embeddings too, for "
            "example with model.adapter.modules_to_save=[embed_tokens,lm_head]",
        )
    template = str(tokenizer.chat_template or "")
    for token in missing:
        is_special = token in template
        tokenizer.add_tokens([AddedToken(token, special=is_special, normalized=False)], special_tokens=is_special)

"""The helpers with which TRL's scripts give a model a chat template, and render rows with it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from transformers import AutoTokenizer

from fairlead.errors import ConfigError
from fairlead.trl.rows import is_conversational, split_pair
from fairlead.utils import messages

CHATML_START = "<|im_start|>"
CHATML_END = "<|im_end|>"
CHATML = (
    "{% for turn in messages %}<|im_start|>{{ turn.role }}{{ '\n' }}{{ turn.content }}<|im_end|>{{ '\n' }}{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant{{ '\n' }}{% endif %}"
)
# TRL's scripts gave these two templates to a tokenizer that had none.
SIMPLE_CHAT_TEMPLATE = (
    "{% for turn in messages %}{{ turn.role | capitalize }}: {{ turn.content }}{{ '\n\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
SIMPLE_SFT_CHAT_TEMPLATE = "{% for turn in messages %} {{ turn.content }}{% endfor %}{{ eos_token }}"


def setup_chat_format(
    model: Any, tokenizer: Any, format: str = "chatml", resize_to_multiple_of: int | None = None
) -> tuple[Any, Any]:
    """Give a model and its tokenizer the template and the two tokens of ChatML, and return both."""
    if format != "chatml":
        raise ConfigError(f"format={format!r} is not known", hint="use chatml, or clone_chat_template")
    if tokenizer.chat_template not in (None, CHATML):
        messages.warn("warning: setup_chat_format replaces the chat template that the model was trained with")
    tokenizer.add_tokens([CHATML_START, CHATML_END], special_tokens=True)
    tokenizer.chat_template = CHATML
    model.resize_token_embeddings(len(tokenizer), resize_to_multiple_of)
    _set_tokens(model, tokenizer, bos_token=CHATML_START, eos_token=CHATML_END, pad_token=CHATML_END)
    return model, tokenizer


def clone_chat_template(
    model: Any, tokenizer: Any, source_tokenizer_path: str, resize_to_multiple_of: int | None = 64
) -> tuple[Any, Any, list[int]]:
    """Copy the template, the added tokens and the end token of another tokenizer. Also return the ids that are new."""
    source: Any = AutoTokenizer.from_pretrained(source_tokenizer_path, trust_remote_code=False)
    known = tokenizer.get_vocab()
    first_new = len(tokenizer)
    tokenizer.add_tokens([token for token in source.added_tokens_decoder.values() if token.content not in known])
    tokenizer.chat_template = source.get_chat_template()

    # peft sizes a base model by its tokenizer, so the spare rows need tokens too.
    num_rows = len(model.resize_token_embeddings(len(tokenizer), resize_to_multiple_of).weight)
    tokenizer.add_tokens([f"<|spare_{index}|>" for index in range(len(tokenizer), num_rows)])
    _set_tokens(model, tokenizer, eos_token=source.eos_token)
    return model, tokenizer, list(range(first_new, len(tokenizer)))


def _set_tokens(model: Any, tokenizer: Any, **tokens: str) -> None:
    for name, token in tokens.items():
        setattr(tokenizer, name, token)
        for config in filter(None, (model.config.get_text_config(), getattr(model, "generation_config", None))):
            setattr(config, f"{name}_id", tokenizer.convert_tokens_to_ids(token))


def apply_chat_template(
    example: Mapping[str, Any],
    processing_class: Any = None,
    tools: Any = None,
    *,
    tokenizer: Any = None,
    **options: Any,
) -> dict[str, Any]:
    """Render the conversations of a row. `messages` becomes `text`, and each completion continues the `prompt`."""
    options = {"tools": tools or None, "tokenize": False, **(example.get("chat_template_kwargs") or {}), **options}

    def render(turns: Any, **ending: bool) -> str:
        return (processing_class or tokenizer).apply_chat_template(turns, **options | ending)

    if "messages" in example and "chosen" not in example:
        return {"text": render(example["messages"])}
    prompt = example.get("prompt", [])
    texts = {name: render(prompt + example[name]) for name in ("chosen", "rejected", "completion") if name in example}
    if prompt:
        is_prefilled = prompt[-1]["role"] == "assistant"
        opening = render(prompt, add_generation_prompt=not is_prefilled, continue_final_message=is_prefilled)
        shared = os.path.commonprefix([opening, *texts.values()])  # noqa: RUF071  # These are texts, not paths.
        texts = {"prompt": shared} | {name: text.removeprefix(shared) for name, text in texts.items()}
    return texts | {name: example[name] for name in ("label",) if name in example}


def maybe_apply_chat_template(example: Mapping[str, Any], *args: Any, **kwargs: Any) -> Mapping[str, Any]:
    return apply_chat_template(example, *args, **kwargs) if is_conversational(example) else example


def extract_prompt(example: Mapping[str, Any]) -> dict[str, Any]:
    """Move the common beginning of `chosen` and `rejected` to `prompt`."""
    return dict(zip(("prompt", "chosen", "rejected"), split_pair({**example, "prompt": None}), strict=True))


def maybe_extract_prompt(example: Mapping[str, Any]) -> Mapping[str, Any]:
    is_implicit = "chosen" in example and type(example.get("prompt")) is not type(example["chosen"])
    return extract_prompt(example) if is_implicit else example


def unpair_preference_dataset(dataset: Any, **map_options: Any) -> Any:
    """Turn each pair into a `completion` with the label True and one with the label False."""

    def unpair(batch: Mapping[str, list[Any]]) -> dict[str, list[Any]]:
        others = {name: batch[name] * 2 for name in batch if name not in ("chosen", "rejected")}
        labels = [side == "chosen" for side in ("chosen", "rejected") for _ in batch[side]]
        return others | {"completion": batch["chosen"] + batch["rejected"], "label": labels}

    return dataset.map(unpair, batched=True, remove_columns=["chosen", "rejected"], **map_options)


def maybe_unpair_preference_dataset(dataset: Any, **map_options: Any) -> Any:
    split = next(iter(dataset.values())) if isinstance(dataset, Mapping) else dataset
    return unpair_preference_dataset(dataset, **map_options) if "chosen" in next(iter(split)) else dataset

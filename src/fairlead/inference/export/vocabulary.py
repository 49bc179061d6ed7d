"""Converts a fast tokenizer to GGUF metadata: tokens, token types, the pre-tokenizer and the end tokens.

It supports byte-level BPE and SentencePiece BPE, which cover all families that can be exported.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

from fairlead.errors import ModelError

GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
"""The default regular expression of the byte-level pre-tokenizer."""
_WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?"
_REST = r"[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
_CASED = (
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+@"
    r"|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*@"
)
_PATHS = r"| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
PRE_TOKENIZERS = {
    (GPT2,): "gpt-2",
    (r"\p{N}", GPT2): "smollm",
    (_WORDS + r"\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+" + _REST,): "dbrx",
    (_WORDS + r"\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+" + _REST,): "qwen2",
    (_WORDS + r"[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+" + _REST,): "qwen35",
    (_CASED.replace("@", "") + r"|\p{N}" + _PATHS,): "tekken",
    (_CASED.replace("@", r"(?i:'s|'t|'re|'ve|'m|'ll|'d)?") + r"|\p{N}{1,3}" + _PATHS,): "gpt-4o",
}
"""Maps a sequence of splitting patterns to llama.cpp's name for that pre-tokenizer."""
IGNORE_MERGES_NAMES = {"dbrx": "llama-bpe"}
"""The name to use instead if the tokenizer sets `ignore_merges`."""
ENDS = ("eos", "eot", "eom")
"""GGUF's names for the tokens that end a text, a turn and a message."""


def convert_tokenizer(tokenizer: Any, rows: int, ends: Sequence[int]) -> dict[str, Any]:
    """Return the GGUF metadata under `tokenizer.`, without that prefix.

    ``rows`` is the number of embeddings, and ``ends`` are the tokens that end a response. Raises ModelError if
    llama.cpp does not support the tokenizer.
    """
    if not tokenizer.is_fast:
        raise ModelError("the tokenizer has no tokenizer.json", hint="save it as a fast tokenizer with transformers")
    content = json.loads(tokenizer.backend_tokenizer.to_str())
    model = content["model"]
    if model["type"] != "BPE":
        raise ModelError(
            f"cannot export a {model['type']} tokenizer to GGUF", hint="use a model that has a BPE tokenizer"
        )
    tokens, token_types = _list_tokens(tokenizer, content, rows)
    merges = [pair if isinstance(pair, list) else pair.split(" ") for pair in model["merges"]]
    settings: dict[str, Any] = {"ggml.tokens": tokens, "ggml.token_type": token_types}
    if model.get("byte_fallback"):
        settings |= {
            "ggml.model": "llama",
            "ggml.pre": "default",
            "ggml.scores": _compute_scores(tokens, merges),
            "ggml.add_space_prefix": _adds_space(content),
        }
    else:
        settings |= {
            "ggml.model": "gpt2",
            "ggml.pre": _identify_pre_tokenizer(content),
            "ggml.merges": [" ".join(pair) for pair in merges],
        }
    probe_ids = tokenizer("a")["input_ids"]
    settings["ggml.add_bos_token"] = len(probe_ids) > 1 and probe_ids[0] == tokenizer.bos_token_id
    settings["ggml.add_eos_token"] = False
    special_ids = {"bos": tokenizer.bos_token_id, "unknown": tokenizer.unk_token_id, "padding": tokenizer.pad_token_id}
    special_ids |= dict(zip(ENDS, ends, strict=False))
    settings |= {f"ggml.{name}_token_id": token_id for name, token_id in special_ids.items() if token_id is not None}
    settings |= {"ggml.eos_token_ids": list(ends)} if len(ends) > 1 else {}  # Ollama's own engine reads this list.
    return settings | dict(_list_templates(tokenizer.chat_template))


def _list_tokens(tokenizer: Any, content: dict[str, Any], rows: int) -> tuple[list[str], list[int]]:
    """Return the token and the token type (normal, control, user-defined, unused or byte) of every embedding."""
    from gguf import TokenType

    tokens = [f"[PAD{token_id}]" for token_id in range(rows)]
    token_types = [int(TokenType.UNUSED)] * rows
    for token, token_id in content["model"]["vocab"].items():
        is_byte = content["model"].get("byte_fallback") and len(token) == 6 and token.startswith("<0x")
        if token_id < rows:
            tokens[token_id] = token
            token_types[token_id] = int(TokenType.BYTE if is_byte else TokenType.NORMAL)
    for added in content["added_tokens"]:
        token_id = added["id"]
        is_control = added["special"]
        if token_id < rows:
            # llama.cpp writes user-defined tokens literally, so Gemma's indentation must contain real spaces.
            has_markers = not is_control and "▁" in added["content"] and "▁" not in tokenizer.decode([token_id])
            tokens[token_id] = added["content"].replace("▁", " ") if has_markers else added["content"]
            token_types[token_id] = int(TokenType.CONTROL if is_control else TokenType.USER_DEFINED)
    if tokenizer.unk_token_id is not None and content["model"].get("byte_fallback"):
        token_types[tokenizer.unk_token_id] = int(TokenType.UNKNOWN)
    return tokens, token_types


def _compute_scores(tokens: Sequence[str], merges: Sequence[Sequence[str]]) -> list[float]:
    """Return SentencePiece scores. It merges the pair with the highest score first, so earlier merges score higher."""
    rank: dict[str, int] = {}
    for index, pair in enumerate(merges):
        rank.setdefault("".join(pair), index)
    return [-float(rank.get(token, len(merges))) for token in tokens]


def _adds_space(content: dict[str, Any]) -> bool:
    """Return whether the tokenizer adds a space before the text."""
    steps = [
        *_flatten_steps(content.get("normalizer"), "normalizers"),
        *_flatten_steps(content.get("pre_tokenizer"), "pretokenizers"),
    ]
    return any(
        step["type"] == "Prepend" or (step["type"] == "Metaspace" and step.get("prepend_scheme", "always") != "never")
        for step in steps
    )


def _identify_pre_tokenizer(content: dict[str, Any]) -> str:
    """Return llama.cpp's name for the pre-tokenizer. Raises ModelError if it has none."""
    patterns: list[str] = []
    for step in _flatten_steps(content.get("pre_tokenizer"), "pretokenizers"):
        if step["type"] == "Split":
            patterns.append(step["pattern"].get("Regex") or step["pattern"]["String"])
        elif step["type"] == "Digits" and step["individual_digits"]:
            patterns.append(r"\p{N}")
        elif step["type"] == "ByteLevel":
            patterns += [GPT2] if step.get("use_regex", True) else []
        else:
            patterns.append(step["type"])
    name = PRE_TOKENIZERS.get(tuple(patterns))
    if name is None:
        raise ModelError(
            f"cannot export this pre-tokenizer, which splits text by {' then '.join(patterns) or 'nothing'}",
            hint="use a model with a tokenizer like that of Llama, Mistral, Qwen, SmolLM, Gemma or GPT-2",
        )
    return IGNORE_MERGES_NAMES.get(name, name) if content["model"].get("ignore_merges") else name


def _flatten_steps(part: dict[str, Any] | None, children_key: str) -> Iterator[dict[str, Any]]:
    """Yield the steps of a normalizer or pre-tokenizer, flattening nested sequences."""
    if part is not None and part["type"] == "Sequence":
        for step in part[children_key]:
            yield from _flatten_steps(step, children_key)
    elif part is not None:
        yield part


def _list_templates(template: str | dict[str, str] | None) -> Iterator[tuple[str, Any]]:
    """Yield the metadata for the default chat template and for any named ones."""
    templates = {"default": template} if isinstance(template, str) else template or {}
    other_names = sorted(name for name in templates if name != "default")
    if "default" in templates:
        yield "chat_template", templates["default"]
    if other_names:
        yield "chat_templates", other_names
        yield from ((f"chat_template.{name}", templates[name]) for name in other_names)

"""Tokenises the pieces of a row separately, so that their ids can be concatenated."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

_GUARD = "\x01"
"""A character that is temporarily prepended to a piece if the tokenizer adds a space before every text."""

TOKENIZER_BATCH_SIZE = 4096
"""The number of texts per tokenizer call. It is limited because an encoding is much larger than its ids."""
MAX_CALL_CHARACTERS = 1 << 22
MAX_TEXT_CHARACTERS = 1 << 18
"""A tokenizer needs about 250 bytes per character of the text that it works on, so a longer one is split."""
_OVERLAP = 256
"""The number of characters around a split that are tokenised to see whether a token spans it."""


class PieceTokenizer:
    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        first = tokenizer.convert_ids_to_tokens(self._encode(["a"])[0])
        self._guard = _GUARD if first and first[0].startswith(("▁", "Ġ")) else ""
        added = [token for token in tokenizer.added_tokens_decoder.values() if str(token).strip()]
        self._rstrip_tokens = tuple(str(token) for token in added if token.rstrip)
        """Tokens that consume the whitespace after them, as Phi-3's do."""
        self._added_tokens = tuple(map(str, added))

    def __call__(self, pieces: Sequence[tuple[str, str]]) -> list[list[int]]:
        """Return the token ids of each (text, preceding text) pair, without adding special tokens.

        Each text is tokenised as a continuation of the preceding text. It therefore lacks the space that some
        tokenizers add before every text, and any whitespace that a preceding special token consumes.
        """
        if not self._guard and not self._rstrip_tokens:
            return self._encode([text for text, _ in pieces])
        prefixes = [self._choose_prefix(before) if text and before else "" for text, before in pieces]
        unique_prefixes = list(dict.fromkeys(prefixes))
        prefix_ids = dict(zip(unique_prefixes, self._encode(unique_prefixes), strict=True))
        ids = self._encode([prefix + text for prefix, (text, _) in zip(prefixes, pieces, strict=True)])
        for index, (prefix, (text, _)) in enumerate(zip(prefixes, pieces, strict=True)):
            size = len(prefix_ids[prefix])
            is_separable = ids[index][:size] == prefix_ids[prefix]
            ids[index] = ids[index][size:] if is_separable else self._encode([text])[0]
        return ids

    def _choose_prefix(self, before: str) -> str:
        """Return the prefix to tokenise a text with: the added token that it follows, or otherwise the guard."""
        for text, tokens in ((before, self._added_tokens), (before.rstrip(), self._rstrip_tokens)):
            if text.endswith(tokens):
                return max((token for token in tokens if text.endswith(token)), key=len)
        return self._guard

    def _encode(self, texts: Sequence[str]) -> list[list[int]]:
        return encode_texts(self._tokenizer, texts)


def encode_texts(tokenizer: Any, texts: Sequence[str]) -> list[list[int]]:
    """Return the token ids of each text, without adding special tokens."""
    ids: list[list[int]] = []
    batch: list[str] = []
    size = 0
    for text in texts:
        is_long = len(text) > MAX_TEXT_CHARACTERS
        if is_long or len(batch) == TOKENIZER_BATCH_SIZE or size > MAX_CALL_CHARACTERS:
            ids += _encode_batch(tokenizer, batch)
            batch, size = [], 0
        if is_long:
            ids.append(_encode_long_text(tokenizer, text))
        else:
            batch.append(text)
            size += len(text)
    return ids + _encode_batch(tokenizer, batch)


def _encode_batch(tokenizer: Any, texts: list[str]) -> list[list[int]]:
    options = dict.fromkeys(("add_special_tokens", "return_attention_mask", "return_token_type_ids", "verbose"), False)
    return tokenizer(texts, **options).input_ids if texts else []


def _encode_long_text(tokenizer: Any, text: str) -> list[int]:
    """Tokenise a text in parts. Each is preceded by the end of the one before, whose tokens are then removed."""
    ids: list[int] = []
    shared: dict[int, int] = {}  # Without this, each occurrence of a token would be an object of its own.
    start = 0
    while start < len(text):
        stop = _find_split(tokenizer, text, start + MAX_TEXT_CHARACTERS)
        context = text[max(0, start - _OVERLAP) : start]
        context_ids, part = _encode_batch(tokenizer, [context, context + text[start:stop]])
        ids += (shared.setdefault(token, token) for token in part[len(context_ids) :])
        start = stop
    return ids


def _find_split(tokenizer: Any, text: str, limit: int) -> int:
    """Return a position near ``limit`` at which a word begins, or else a token."""
    if limit >= len(text):
        return len(text)
    positions = range(limit, limit - _OVERLAP, -1)
    for position in sorted(positions, key=lambda each: not (text[each].isspace() and text[each - 1].isalnum())):
        before = text[position - _OVERLAP : position]
        alone, joined = _encode_batch(tokenizer, [before, before + text[position : position + _OVERLAP]])
        if joined[: len(alone)] == alone:
            return position
    return limit

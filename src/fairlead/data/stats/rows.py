"""Prepares example records for display as the model sees them, with their loss masks and special tokens.

The result is plain data, which `show` formats for a terminal or an HTML page. Control characters, bidirectional
marks and unpaired surrogates in the data are replaced by visible escapes.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from fairlead.data.filtering.filters import get_record_texts, get_responses
from fairlead.data.rendering.branches import list_rows
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.data.stats.measure import Measures, response_names
from fairlead.types import PAIR_TEMPLATE, Labelled, Ranking, Record, Text

HEAD = 240
TAIL = 80
"""The number of tokens to show from the start and from the end of a long prompt or response."""
CHARACTERS = 4
"""The number of characters that count as one token if there is no tokenizer."""
_ALLOWED = {"\n", "\t"}
_UNSAFE = {"Cc", "Cf", "Cs", "Zl", "Zp"}


@dataclass(frozen=True, slots=True)
class Piece:
    """Consecutive tokens with the same style. If ``is_left_out`` is true, it is a placeholder for omitted text."""

    text: str
    is_learned: bool
    is_special: bool = False
    is_left_out: bool = False


@dataclass(frozen=True, slots=True)
class DisplayedText:
    """A prompt or a response, prepared for display."""

    name: str
    size: str
    """A description of the length and of how many tokens are trained on."""
    pieces: tuple[Piece, ...]
    is_branch: bool
    """Whether this is a response that continues the prompt shown before it."""


@dataclass(frozen=True, slots=True)
class ExampleRecord:
    """An example record, prepared for display."""

    record: int
    """The position of the record in the data, starting at 1."""
    runs: tuple[DisplayedText, ...]


def escape_invisible(text: str) -> str:
    """Escape every character that could control a terminal or hide other text. Line breaks and tabs are kept."""
    return "".join(_escape(c) for c in text) if not text.isprintable() else text


def _escape(character: str) -> str:
    if character in _ALLOWED or unicodedata.category(character) not in _UNSAFE:
        return character
    code = ord(character)
    if code < 0x20:
        return chr(0x2400 + code)  # A Unicode control picture, such as ␛ for escape.
    return f"<U+{code:04X}>"


def build_examples(
    records: Sequence[Any], measures: Measures, renderer: Renderer | None, number: int
) -> list[ExampleRecord]:
    """Return ``number`` evenly spaced example records, starting with the first.

    They are shown as decoded tokens if there is a renderer, and as raw text otherwise.
    """
    indices: Sequence[int] = range(len(records)) if renderer is None else measures.kept
    number = min(number, len(indices))
    drawings: list[ExampleRecord] = []
    for position in (i * len(indices) // number for i in range(number)):
        record = records[indices[position]]
        if renderer is None:
            runs = tuple(_draw_text(record))
        else:
            runs = tuple(_draw_tokens(record, measures.trees[position], renderer))
        drawings.append(ExampleRecord(indices[position] + 1, runs))
    return drawings


def _name_responses(record: Record) -> list[str]:
    names = list(response_names(record))
    if isinstance(record, Ranking):
        scores = record.scores or [None] * len(names)
        names = [f"response {i}" + ("" if s is None else f" (score {s:g})") for i, s in enumerate(scores, start=1)]
    return names


def _draw_text(record: Record) -> Iterator[DisplayedText]:
    texts = list(zip(_name_responses(record), get_responses(record), strict=True))
    if not isinstance(record, Text):
        prompt = get_record_texts(record)[0]
        yield DisplayedText("prompt", f"{len(prompt):,} characters", tuple(_clip_text(prompt)), False)
    for name, text in texts:
        yield DisplayedText(name, f"{len(text):,} characters", tuple(_clip_text(text)), not isinstance(record, Text))


def _clip_text(text: str) -> Iterator[Piece]:
    head = HEAD * CHARACTERS
    tail = TAIL * CHARACTERS
    if len(text) <= head + tail:
        yield Piece(escape_invisible(text), True)
        return
    yield Piece(escape_invisible(text[:head]), True)
    yield Piece(f" … {len(text) - head - tail:,} characters … ", True, is_left_out=True)
    yield Piece(escape_invisible(text[-tail:]), True)


def _draw_tokens(record: Record, tree: Tree, renderer: Renderer) -> Iterator[DisplayedText]:
    if tree.prompt or not isinstance(record, Text | Labelled):
        mask = tree.prompt_mask or (False,) * len(tree.prompt)
        yield _build_run("prompt", tree.prompt, mask, (), renderer)
    for name, trained, inserts in zip(_name_responses(record), tree.responses, tree.inserts, strict=False):
        rows = list_rows(trained, inserts)
        for number, (ids, mask) in enumerate(rows, start=1):
            # Nothing precedes the first token of a row, so it is never trained on.
            mask = [is_trained and (position > 0 or bool(tree.prompt)) for position, is_trained in enumerate(mask)]
            label = name if len(rows) == 1 else f"{name}, row {number} of {len(rows)}"
            yield _build_run(label, ids, mask, tree.prompt[-8:], renderer)


def _build_run(
    name: str, ids: Sequence[int], mask: Sequence[bool], before: Sequence[int], renderer: Renderer
) -> DisplayedText:
    num_trained = sum(mask)
    if not num_trained:
        status = "masked"
    elif num_trained == len(ids):
        status = "trained on"
    else:
        status = f"{num_trained:,} trained on"
    if before and ids[-1] not in renderer.ends and renderer.template != PAIR_TEMPLATE:
        status += ", truncated"
    size = f"{len(ids):,} tokens, {status}"
    tokenizer = renderer.tokenizer  # The tokenizer may not mark the end token as special.
    ends = {renderer.eos}
    if len(ids) <= HEAD + TAIL:
        shown = decode_pieces(tokenizer, ids, mask, before, ends)
    else:
        gap = Piece(f" … {len(ids) - HEAD - TAIL:,} tokens … ", False, is_left_out=True)
        tail = decode_pieces(tokenizer, ids[-TAIL:], mask[-TAIL:], ids[-TAIL - 8 : -TAIL], ends)
        shown = [*decode_pieces(tokenizer, ids[:HEAD], mask[:HEAD], before, ends), gap, *tail]
    return DisplayedText(name, size, tuple(shown), bool(before))


def decode_pieces(
    tokenizer: Any, ids: Sequence[int], mask: Sequence[bool], before: Sequence[int] = (), ends: Set[int] = frozenset()
) -> list[Piece]:
    """Decode token ids into pieces of text that each have one style.

    ``before`` contains the preceding ids, because some tokenizers decode a token differently at the start of a text.
    ``ends`` contains additional ids to display as special tokens.
    """
    special = {*tokenizer.all_special_ids, *ends}
    special |= {token_id for token_id, token in tokenizer.added_tokens_decoder.items() if token.special}
    decoded = _decode_tokens(tokenizer, ids, mask, list(before), special)
    return [
        Piece(escape_invisible("".join(text for text, _, _ in group)), is_learned, is_special)
        for (is_learned, is_special), group in groupby(decoded, key=lambda item: item[1:])
    ]


def _decode_tokens(
    tokenizer: Any, ids: Sequence[int], mask: Sequence[bool], before: list[int], special: set[int]
) -> Iterator[tuple[str, bool, bool]]:
    """Yield (text, is trained on, is special) for each token.

    A token that ends in the middle of a multi-byte character is merged with the tokens that complete it.
    """

    def decode(token_ids: list[int]) -> str:
        return (
            tokenizer.decode(token_ids, skip_special_tokens=False, clean_up_tokenization_spaces=False)
            if token_ids
            else ""
        )

    context = before
    pending = list[int]()
    for position, (token_id, is_learned) in enumerate(zip(ids, mask, strict=True)):
        if token_id < 0:
            yield "<image>" if position == 0 or ids[position - 1] >= 0 else "", is_learned, True
            continue
        if token_id in special:
            yield str(tokenizer.convert_ids_to_tokens(token_id)), is_learned, True
            context = [token_id]
            continue
        pending.append(token_id)
        text = decode(context + pending)
        is_last = position + 1 == len(ids) or ids[position + 1] in special or mask[position + 1] != is_learned
        if text.endswith("\ufffd") and not is_last:
            continue
        yield text[len(decode(context)) :], is_learned, False
        context = pending
        pending = []

"""Tests for the example records that `fairlead inspect` displays: escaping, token pieces and layout."""

from __future__ import annotations

import unicodedata
from itertools import pairwise
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from tests.tiny import build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.data.stats.measure import measure
from fairlead.data.stats.rows import HEAD, TAIL, Piece, build_examples, decode_pieces, escape_invisible
from fairlead.types import Demonstration, Message, Preference, Ranking, Text


def make_examples(records: list[Any], number: int = 9, max_length: int = 4096) -> list[Any]:
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=max_length)
    return build_examples(records, measure(records, renderer, tokenizer="tiny"), renderer, number)


def encode(text: str) -> list[int]:
    return build_tiny_tokenizer()(text).input_ids


# --- escaping ------------------------------------------------------------------------------------------------------


@given(st.text())
def test_control_and_invisible_characters_are_escaped(text: str) -> None:
    left = {c for c in escape_invisible(text) if unicodedata.category(c) in ("Cc", "Cf", "Cs", "Zl", "Zp")}
    assert left <= {"\n", "\t"}


@given(st.text(st.characters(exclude_categories=("C", "Z"))))
def test_ordinary_text_is_unchanged(text: str) -> None:
    assert escape_invisible(text) == text


def test_control_characters_are_spelled_out() -> None:
    assert escape_invisible("\x1b[31m\x07\x00a\r\n\tb") == "␛[31m␇␀a␍\n\tb"
    assert escape_invisible("\x7f\x9b\x85\u202e\u200b\ud800") == "<U+007F><U+009B><U+0085><U+202E><U+200B><U+D800>"


# --- tokens --------------------------------------------------------------------------------------------------------


@given(st.text(st.characters(exclude_categories=("Cs", "Cc", "Cf", "Zl", "Zp")), max_size=40), st.data())
def test_the_pieces_concatenate_to_the_decoded_text(text: str, data: st.DataObject) -> None:
    """The mask changes only between characters, because part of a character cannot be displayed."""
    first, second = encode(text), encode("the lamp")
    mask = [data.draw(st.booleans())] * len(first) + [data.draw(st.booleans())] * len(second)
    pieces = decode_pieces(build_tiny_tokenizer(), first + second, mask)
    assert "".join(piece.text for piece in pieces) == build_tiny_tokenizer().decode(first + second)
    assert all(one.is_learned != other.is_learned for one, other in pairwise(pieces))


def test_a_character_of_several_tokens_is_shown_whole() -> None:
    smile = encode("🙂")
    assert len(smile) == 4
    assert decode_pieces(build_tiny_tokenizer(), smile, [True] * 4) == [Piece("🙂", True)]
    assert decode_pieces(build_tiny_tokenizer(), smile[:2], [True] * 2) == [Piece("\ufffd", True)]


def test_special_tokens_are_separate_pieces() -> None:
    end = build_tiny_tokenizer().eos_token_id
    pieces = decode_pieces(build_tiny_tokenizer(), [*encode("a"), end, *encode("b"), end], [False, False, True, True])
    assert pieces == [
        Piece("a", False),
        Piece("<eos>", False, is_special=True),
        Piece("b", True),
        Piece("<eos>", True, is_special=True),
    ]


# --- examples ------------------------------------------------------------------------------------------------------


def test_a_pair_is_one_prompt_with_two_branches() -> None:
    (example,) = make_examples([Preference("Why?", "Because.", "So.")])
    prompt, chosen, rejected = example.runs
    assert (prompt.name, prompt.is_branch) == ("prompt", False)
    assert prompt.pieces == (Piece("Question: Why?\n\nAnswer:", False),)
    assert prompt.size == str(len(encode("Question: Why?\n\nAnswer:"))) + " tokens, masked"
    assert [run.name for run in (chosen, rejected)] == ["chosen", "rejected"]
    assert chosen.is_branch and rejected.is_branch
    assert chosen.pieces == (Piece(" Because.", True), Piece("<eos>", True, is_special=True))
    assert rejected.size == f"{len(encode(' So.')) + 1} tokens, trained on"


def test_earlier_assistant_turns_are_shown_as_trained_on_with_loss_on_assistant() -> None:
    turns: list[Message] = [
        {"role": "user", "content": "Why?"},
        {"role": "assistant", "content": "Because."},
        {"role": "user", "content": "So?"},
    ]
    records = [Demonstration(turns, "No.")]
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=4096, loss_on="assistant")
    (example,) = build_examples(records, measure(records, renderer, tokenizer="tiny"), renderer, 1)
    learned = [piece for piece in example.runs[0].pieces if piece.is_learned]
    assert learned == [Piece(" Because.", True), Piece("<eos>", True, is_special=True)]
    assert example.runs[0].size.endswith(f" tokens, {len(encode(' Because.')) + 1} trained on")


def test_the_first_token_of_a_text_is_not_trained_on() -> None:
    (example,) = make_examples([Text("lamp")])
    (run,) = example.runs
    assert [piece.is_learned for piece in run.pieces] == [False, True, True]
    assert "".join(piece.text for piece in run.pieces) == "lamp<eos>"
    assert not run.is_branch


def test_a_truncated_response_is_shown_without_an_end_token() -> None:
    (example,) = make_examples([Demonstration("Why?", "the fuse " * 50)], max_length=40)
    assert not any(piece.is_special for piece in example.runs[-1].pieces)
    assert example.runs[-1].size.endswith(" tokens, trained on, truncated")


def test_the_middle_of_a_long_text_is_omitted_and_counted() -> None:
    text = "".join(chr(ord("A") + i % 26) for i in range(1000))
    (example,) = make_examples([Text(text)])
    (run,) = example.runs
    size = len(encode(text)) + 1
    gap = next(piece for piece in run.pieces if piece.is_left_out)
    assert gap.text == f" … {size - HEAD - TAIL:,} tokens … "
    before, after = encode(text)[:HEAD], [*encode(text), build_tiny_tokenizer().eos_token_id][-TAIL:]
    shown = "".join(piece.text for piece in run.pieces)
    assert shown == build_tiny_tokenizer().decode(before) + gap.text + build_tiny_tokenizer().decode(after)


def test_examples_are_evenly_spaced_starting_with_the_first_record() -> None:
    texts = [Text(f"text {i}") for i in range(10)]
    assert [example.record for example in make_examples(texts, 3)] == [1, 4, 7]
    assert [example.record for example in make_examples(texts[:2], 3)] == [1, 2]
    assert make_examples(texts, 0) == []


def test_without_a_tokenizer_the_escaped_text_is_shown() -> None:
    records = [Ranking("Why\x1b[0m?", ("one", "two" * 900), (2.0, 1.0))]
    (example,) = build_examples(records, measure(records), None, 1)
    prompt, first, second = example.runs
    assert prompt.pieces == (Piece("Why␛[0m?", True),)
    assert first.name == "response 1 (score 2)"
    assert second.pieces[1].text == f" … {2700 - 4 * (HEAD + TAIL):,} characters … "

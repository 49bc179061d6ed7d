"""Tests for sample rows in the layouts of widely used datasets.

In each pair, the better response mentions a wren and the worse one says "No.". Demonstrations must use the response
with the wren.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from fairlead.data.filtering.filters import detect_record_type
from fairlead.data.reading.records import load_records
from fairlead.data.rendering.templates import render_turns
from fairlead.errors import DataError
from fairlead.types import Demonstration, Preference

FILES = {path.name: path for path in sorted((Path(__file__).parent / "published").iterdir())}
NO_PAIRS = {
    *("alpaca.jsonl", "capybara.jsonl", "dolly.jsonl", "guanaco-oasst.jsonl", "openhermes-2.5-system-column.jsonl"),
    *("lmflow-conversation-tools-json.json", "lmflow-conversation-tools.json", "lmflow-conversation.json"),
    *("lmflow-float_only.json", "lmflow-text2text.json", "lmflow-text_only.json", "lmflow-text_to_textlist.json"),
    *(
        "gsm8k.jsonl",
        "lima.jsonl",
        "openorca.jsonl",
        "rated.csv",
        "sharegpt.jsonl",
        "slimorca.jsonl",
        "tulu3-rlvr-gsm.jsonl",
        "tulu3-sft.jsonl",
    ),
    *("ultrachat-200k.jsonl", "ultrachat-stingning.jsonl", "ultrainteract-sft.jsonl"),
}
"""These files contain no comparisons."""
NO_RESPONSES = {
    "lmflow-conversation-tools.json": "tools contains a string that is not valid JSON",
    "lmflow-float_only.json": "there is no text to train on",
    "lmflow-text_only.json": "which cannot be converted to demonstrations",
    "tulu3-rlvr-gsm.jsonl": "does not end in an assistant turn",
}
UNJUDGED = {"rlhflow-gen-data.json"}
"""These files have sampled responses without scores. The first is treated as the best, which is noted."""


@pytest.mark.parametrize("name", sorted(FILES.keys() - NO_PAIRS - UNJUDGED))
def test_pairs_have_the_better_response_first(name: str) -> None:
    pairs, _ = load_records(str(FILES[name]), Preference)
    assert "wren" in render_turns(pairs[0].chosen).lower() and "No." in render_turns(pairs[0].rejected)
    assert not any("No." in render_turns(pair.chosen) for pair in pairs)


@pytest.mark.parametrize(
    ("name", "dropped"),
    [
        ("argilla-orca-pairs.jsonl", {"tie": 1}),
        ("arena-conversations.jsonl", {"tie": 1}),
        ("arena-table.csv", {"tie": 1, "empty response": 1, "text contains a lone surrogate": 1}),
        ("oasst1.jsonl", {"fewer than two responses": 1}),
    ],
)
def test_rows_without_a_usable_preference_are_counted(name: str, dropped: dict[str, int]) -> None:
    assert load_records(str(FILES[name]), Preference)[1].dropped == dropped


def test_a_tie_in_the_first_row_does_not_hide_the_record_type() -> None:
    assert detect_record_type(str(FILES["argilla-orca-pairs.jsonl"])) is Preference


def test_open_assistant_replies_that_failed_review_are_not_learned() -> None:
    records, _ = load_records(str(FILES["oasst1.jsonl"]), Demonstration)
    assert [record.response for record in records] == ["A wren.", "A wren again."]


def test_an_mt_bench_verdict_on_the_first_turn_compares_the_first_responses() -> None:
    def make_conversation(*texts: str) -> list[dict[str, str]]:
        return [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]

    row = {
        "conversation_a": make_conversation("Q", "a1", "R", "a2"),
        "conversation_b": make_conversation("Q", "b1", "R", "b2"),
    }
    for convert in (list, repr):
        rows = [{name: convert(value) for name, value in row.items()} | {"winner": "model_b", "turn": 1}]
        assert load_records(rows, Preference)[0] == [Preference(({"role": "user", "content": "Q"},), "b1", "a1")]


@pytest.mark.parametrize("name", sorted(NO_PAIRS))
def test_a_dataset_without_comparisons_cannot_be_loaded_as_pairs(name: str) -> None:
    with pytest.raises(DataError):
        load_records(str(FILES[name]), Preference)


@pytest.mark.parametrize("name", sorted(FILES.keys() - NO_RESPONSES.keys() - UNJUDGED))
def test_the_good_response_is_learned(name: str) -> None:
    records, _ = load_records(str(FILES[name]), Demonstration)
    assert "wren" in render_turns(records[0].response).lower() or "wren" in str(records[0].prompt).lower()
    assert all(record.prompt for record in records)


@pytest.mark.parametrize("name", NO_RESPONSES)
def test_a_dataset_without_usable_responses_is_rejected_with_a_reason(name: str) -> None:
    with pytest.raises(DataError, match=NO_RESPONSES[name]):
        load_records(str(FILES[name]), Demonstration)


def test_responses_without_a_score_are_noted() -> None:
    _, counts = load_records(str(FILES["rlhflow-gen-data.json"]), Preference)
    assert counts.notes["responses without scores, the first is treated as the best"] == 1


def test_system_prompts_and_earlier_turns_become_part_of_the_prompt() -> None:
    def load_first(name: str) -> Demonstration:
        return load_records(str(FILES[name]), Demonstration)[0][0]

    system_turn, user_turn = (
        {"role": "system", "content": "You are terse."},
        {"role": "user", "content": "Name a bird."},
    )
    for name in ("openorca.jsonl", "openhermes-2.5-system-column.jsonl"):
        assert load_first(name).prompt == (system_turn, user_turn)
    assistant_turn = {"role": "assistant", "content": "A wren."}
    assert load_first("capybara.jsonl").prompt == (user_turn,)
    assert load_first("sharegpt.jsonl").prompt == (user_turn, assistant_turn, {"role": "user", "content": "One more."})
    helpsteer = load_records(str(FILES["helpsteer2.jsonl"]), Demonstration)[0]
    assert helpsteer[2].prompt == (user_turn, assistant_turn, {"role": "user", "content": "One more."})

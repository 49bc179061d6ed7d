"""Tests for converting a record to the requested record type."""

from typing import Any, get_args

import pytest

from fairlead.config import FilterSection
from fairlead.data.filtering.filters import apply_filters
from fairlead.data.formats import RecordType
from fairlead.data.reading.convert import PLURALS, convert, find_drop_reason, get_source_types, get_target_types
from fairlead.data.sources import Counts
from fairlead.types import Demonstration, Labelled, Message, Preference, Prompt, Ranking, Record, Text

TOOLS = ({"type": "function", "function": {"name": "f"}},)
PAIR = Preference("q", "good", "bad", 2.0, TOOLS)
CALL: Message = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": {"name": "f"}}]}


@pytest.mark.parametrize(
    ("record", "target_type", "converted"),
    [
        (PAIR, Preference, [PAIR]),
        (PAIR, Demonstration, [Demonstration("q", "good", TOOLS)]),
        (PAIR, Prompt, [Prompt("q", tools=TOOLS)]),
        (PAIR, Labelled, [Labelled("q", "good", True, tools=TOOLS), Labelled("q", "bad", False, tools=TOOLS)]),
        (PAIR, Ranking, [Ranking("q", ("good", "bad"), tools=TOOLS)]),
        (Ranking("q", ("a", "b", "c")), Preference, [Preference("q", "a", "c")]),
        (Ranking("q", ("a", "b", "c"), (5.0, 5.0, 1.5)), Preference, [Preference("q", "a", "c", 3.5)]),
        (Ranking("q", ("a", "b"), (2.0, 2.0)), Preference, ["tie"]),
        (Ranking("q", ("a", "b"), (2.0, 2.0)), Demonstration, [Demonstration("q", "a")]),
        (Ranking("q", ("a", "a")), Preference, ["chosen equal to rejected"]),
        (Ranking("q", ("a", "b")), Prompt, [Prompt("q")]),
        (Labelled("q", "a", True), Demonstration, [Demonstration("q", "a")]),
        (Labelled("q", "a", False), Demonstration, ["labelled as bad"]),
        (Labelled("q", "a", False), Prompt, [Prompt("q")]),
        (Labelled("", "a review", False), Text, [Text("a review")]),
        (Labelled("q", "a", True), Text, ["has a prompt, so it is not plain text"]),
        (Demonstration("q", CALL, TOOLS), Prompt, [Prompt("q", tools=TOOLS)]),
        (Demonstration("", "a text"), Text, [Text("a text")]),
        (Demonstration((), CALL), Text, ["has a prompt, so it is not plain text"]),
        (Prompt("q"), Demonstration, ["does not end in an assistant turn"]),
        (Text("a"), Labelled, ["not labelled"]),
    ],
)
def test_a_record_is_converted_to_the_target_type_or_gives_a_drop_reason(
    record: Record, target_type: RecordType, converted: Any
) -> None:
    assert convert([record], target_type) == converted


@pytest.mark.parametrize(
    ("record", "answer"),
    [
        (PAIR, "good"),
        (Ranking("q", ("best", "worst")), "best"),
        (Demonstration("q", CALL, TOOLS), CALL),
        (Labelled("q", "a", True), "a"),
        (Labelled("q", "a", False), None),
    ],
)
def test_a_prompt_keeps_the_good_response_of_its_row_but_equality_ignores_it(record: Record, answer: Any) -> None:
    (prompt,) = convert([record], Prompt)
    assert isinstance(prompt, Prompt) and prompt.answer == answer
    assert prompt == Prompt("q", tools=prompt.tools)
    other = Prompt("q", tools=prompt.tools, answer="another")
    assert apply_filters([prompt, other], FilterSection(dedupe="exact"), Counts()) == [prompt]


def test_several_responses_to_one_prompt_convert_to_one_prompt() -> None:
    samples = [Demonstration("q", "a"), Demonstration("q", "b"), Labelled("p", "c", True)]
    assert convert(samples, Prompt) == [Prompt("q"), Prompt("p")]


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        (Text(" \n"), "empty text"),
        (Demonstration("q", "\t"), "empty response"),
        (Demonstration("q", {"role": "assistant", "content": "", "reasoning_content": "hm"}), "empty response"),
        (Demonstration("q", CALL), None),
        (Demonstration("", "a"), None),
        (Labelled("q", "", False), "empty response"),
        (Prompt(" "), "empty prompt"),
        (Prompt(({"role": "user", "content": ""},)), "empty prompt"),
        (Ranking("q", ("a", "")), "empty response"),
        (Preference("q", "a", ""), "empty response"),
        (Preference("q", "a", "a "), "chosen equal to rejected"),
        (Preference("q", "a", "b", 0.0), "tie"),
        (Preference("q", "a", "b", -0.5), "chosen scored below rejected"),
        (Preference("q", "a", "b", 0.5), None),
    ],
)
def test_unusable_records_have_a_drop_reason(record: Record, reason: str | None) -> None:
    assert find_drop_reason(record) == reason


def test_a_record_that_is_unusable_as_one_type_may_be_usable_as_another() -> None:
    assert convert([Preference("q", "a", "a")], Preference) == ["chosen equal to rejected"]
    assert convert([Preference("q", "a", "a")], Demonstration) == [Demonstration("q", "a")]


def test_source_and_target_types_list_the_supported_conversions() -> None:
    assert get_target_types(Ranking) == (Ranking, Preference, Demonstration, Prompt)
    assert get_target_types(Text) == (Text, Prompt)
    assert get_target_types(Prompt) == (Prompt,)
    assert get_source_types(Text) == (Text, Labelled, Demonstration)
    assert get_source_types(Ranking) == (Ranking, Preference)
    assert set(PLURALS) == set(get_args(Record))

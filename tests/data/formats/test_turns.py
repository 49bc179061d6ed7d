"""Tests for parsing conversations: messages, ShareGPT turns, typed content parts, tools and loss weights."""

import json
from collections import Counter
from typing import Any

import pytest

from fairlead.data.formats import FORMATS, recognise
from fairlead.data.sources import Row
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Prompt

CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}
TOOL = {"type": "function", "function": {"name": "add", "description": "adds"}}


def make_turn(role: str, content: Any, **extra_fields: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **extra_fields}


def parse(row: dict[str, Any], notes: Counter[str] | None = None) -> Any:
    return recognise(Row(row, "a.jsonl:7")).parse(Row(row, "a.jsonl:7"), notes)


def make_row(*turns: dict[str, Any], **columns: Any) -> dict[str, Any]:
    return {"messages": list(turns), **columns}


@pytest.mark.parametrize(
    ("name", "role"),
    [
        ("human", "user"),
        ("user", "user"),
        ("prompter", "user"),
        ("system", "system"),
        ("developer", "system"),
        ("observation", "tool"),
        ("tool", "tool"),
        ("function", "tool"),
        ("Assistant", "assistant"),
        ("gpt", "assistant"),
        ("chatgpt", "assistant"),
        ("bing", "assistant"),
        ("bard", "assistant"),
    ],
)
def test_speaker_aliases_are_mapped_to_roles(name: str, role: str) -> None:
    turns = [{"from": "human", "value": "q"}, {"from": name, "value": "x"}, {"from": "gpt", "value": "a"}]
    record = parse({"conversations": turns})
    assert isinstance(record, Demonstration)
    all_turns = [*record.prompt, make_turn("assistant", record.response)]
    texts = [(item["role"], item["content"]) for item in all_turns]
    if role == "user":
        assert texts == [("user", "q\n\nx"), ("assistant", "a")]
    elif role == "assistant":
        assert texts == [("user", "q"), ("assistant", "x\n\na")]
    else:
        assert texts == [("user", "q"), (role, "x"), ("assistant", "a")]


def test_consecutive_turns_of_one_role_are_joined_and_noted() -> None:
    notes = Counter[str]()
    row = make_row(
        make_turn("user", "a"), make_turn("user", "b"), make_turn("assistant", "c"), make_turn("assistant", "d")
    )
    assert parse(row, notes) == Demonstration((make_turn("user", "a\n\nb"),), "c\n\nd")  # type: ignore[arg-type]
    assert notes == {"consecutive turns of one role joined": 1}


def test_tool_results_and_calls_are_never_joined() -> None:
    row = make_row(
        make_turn("user", "q"),
        make_turn("assistant", None, tool_calls=[CALL, CALL]),
        make_turn("tool", "1"),
        make_turn("tool", "2"),
        make_turn("assistant", "", tool_calls=[CALL]),
        make_turn("assistant", "a"),
    )
    record = parse(row)
    assert [item["role"] for item in record.prompt] == ["user", "assistant", "tool", "tool", "assistant"]
    assert record.prompt[1] == make_turn("assistant", "", tool_calls=[CALL, CALL])
    assert record.response == "a"


def test_a_conversation_that_ends_in_a_user_turn_is_a_prompt() -> None:
    row = make_row(make_turn("user", "a"), make_turn("assistant", "b"), make_turn("user", "c"), tools=[TOOL])
    assert parse(row) == Prompt(
        (make_turn("user", "a"), make_turn("assistant", "b"), make_turn("user", "c")), tools=(TOOL,)
    )  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("turns", "reason"),
    [
        ([], "no turns"),
        ([make_turn("assistant", "a")], "nothing before the response"),
        ([make_turn("user", "q"), make_turn("assistant", "a", loss_weight=0)], "every response has weight 0"),
    ],
)
def test_a_conversation_without_a_trainable_response_is_dropped(turns: list[Any], reason: str) -> None:
    assert parse({"messages": turns}) == reason


# --- tool calls ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("arguments", [{"a": 1}, '{"a": 1}'])
def test_tool_call_arguments_may_be_an_object_or_a_json_string(arguments: Any) -> None:
    call = {"id": "x", "type": "function", "function": {"name": "add", "arguments": arguments}}
    record = parse(make_row(make_turn("user", "q"), make_turn("assistant", None, tool_calls=[call])))
    assert record == Demonstration(
        (make_turn("user", "q"),), make_turn("assistant", "", tool_calls=[CALL | {"id": "x"}])
    )  # type: ignore[arg-type]


@pytest.mark.parametrize("value", [{"name": "add", "arguments": {"a": 1}}, [{"name": "add", "arguments": {"a": 1}}]])
def test_a_sharegpt_function_call_becomes_a_tool_call(value: Any) -> None:
    turns = [{"from": "human", "value": "q"}, {"from": "function_call", "value": json.dumps(value)}]
    record = parse({"conversations": turns})
    assert record.response == make_turn("assistant", "", tool_calls=[CALL])


def test_a_legacy_function_call_becomes_a_tool_call() -> None:
    row = make_row(
        make_turn("user", "q"), make_turn("assistant", None, function_call={"name": "add", "arguments": '{"a": 1}'})
    )
    assert parse(row).response == make_turn("assistant", "", tool_calls=[CALL])


@pytest.mark.parametrize(
    ("message", "error"),
    [
        (make_turn("assistant", None, tool_calls=[{"name": 3}]), "a tool call needs name and arguments"),
        (
            make_turn("assistant", None, tool_calls=[{"name": "f", "arguments": "{"}]),
            "contains a string that is not valid JSON",
        ),
        (make_turn("assistant", None, tool_calls=[{"name": "f", "arguments": "[1]"}]), "must be an object, got [1]"),
        ({"from": "function_call", "value": "add"}, "contains a string that is not valid JSON"),
    ],
)
def test_a_malformed_tool_call_raises_with_its_location(message: dict[str, Any], error: str) -> None:
    with pytest.raises(DataError) as caught:
        parse(make_row(make_turn("user", "q"), message))
    assert str(caught.value).startswith("a.jsonl:7: messages")
    assert error in str(caught.value)


@pytest.mark.parametrize(
    ("tools", "expected"),
    [
        ([TOOL], (TOOL,)),
        (json.dumps([TOOL]), (TOOL,)),
        (TOOL, (TOOL,)),
        ([TOOL["function"]], (TOOL,)),
        ("", ()),
        ("[]", ()),
        ([], ()),
        (None, ()),
    ],
)
def test_tools_may_be_a_list_a_single_tool_a_json_string_or_empty(tools: Any, expected: Any) -> None:
    assert parse(make_row(make_turn("user", "q"), make_turn("assistant", "a"), tools=tools)).tools == expected


@pytest.mark.parametrize("tools", ["{", [3], ["add"], 3])
def test_invalid_tools_raise(tools: Any) -> None:
    with pytest.raises(DataError, match=r"^a\.jsonl:7: tools"):
        parse(make_row(make_turn("user", "q"), make_turn("assistant", "a"), tools=tools))


# --- typed parts ---------------------------------------------------------------------------------------------------


def test_typed_parts_are_parsed_into_text_reasoning_and_tool_calls() -> None:
    parts = [
        {"type": "reasoning", "value": "hm"},
        {"type": "text", "text": "a"},
        {"type": "text", "value": "b"},
        {"type": "tool_call", "value": '{"name": "add", "arguments": {"a": 1}}'},
    ]
    record = parse(make_row(make_turn("user", [{"type": "text", "value": "q"}]), make_turn("assistant", parts)))
    assert record.prompt == (make_turn("user", "q"),)
    assert record.response == make_turn("assistant", "ab", reasoning_content="hm", tool_calls=[CALL])


@pytest.mark.parametrize("key", ["reasoning_content", "reasoning", "thinking"])
def test_a_separate_reasoning_field_is_kept(key: str) -> None:
    record = parse(make_row(make_turn("user", "q"), make_turn("assistant", "a", **{key: "hm"})))
    assert record.response == make_turn("assistant", "a", reasoning_content="hm")


@pytest.mark.parametrize("kind", ["audio", "input_audio", "video"])
def test_audio_and_video_parts_are_rejected_with_a_reason(kind: str) -> None:
    with pytest.raises(DataError, match=rf"part of type '{kind}', which is not supported.*\nhint: Fairlead reads only"):
        parse(make_row(make_turn("user", [{"type": kind, "value": "x"}]), make_turn("assistant", "a")))


def test_a_missing_image_is_named_and_an_empty_list_of_images_is_text() -> None:
    with pytest.raises(DataError, match=r"a\.jsonl:7: the image 'a\.png' cannot be read"):
        parse(make_row(make_turn("user", "<image>"), make_turn("assistant", "a"), images=["a.png"]))
    assert parse(make_row(make_turn("user", "q"), make_turn("assistant", "a"), images=[])) == Demonstration(
        (make_turn("user", "q"),), "a"
    )  # type: ignore[arg-type]


# --- weights -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "off", "on"),
    [("loss_weight", 0, 1.0), ("weight", 0.0, 1), ("loss", False, True), ("train", False, True), ("train", "false", 1)],
)
def test_weight_0_excludes_a_response_from_the_loss_and_weight_1_has_no_effect(key: str, off: Any, on: Any) -> None:
    """The keys include OpenAI's `weight`, ms-swift's `loss` and Axolotl's `train`."""
    row = make_row(
        make_turn("user", "q", **{key: off}),
        make_turn("assistant", "a", **{key: off}),
        make_turn("user", "r"),
        make_turn("assistant", "b", **{key: on}),
    )
    record = parse(row)
    assert record.prompt == (make_turn("user", "q"), make_turn("assistant", "a", counts=False), make_turn("user", "r"))
    assert record.response == "b"


def test_turns_after_the_last_trained_response_are_removed() -> None:
    notes = Counter[str]()
    turns = [
        make_turn("user", "q"),
        make_turn("assistant", "a"),
        make_turn("user", "r"),
        make_turn("assistant", "b", loss_weight=0),
    ]
    assert parse({"messages": turns}, notes) == Demonstration((make_turn("user", "q"),), "a")  # type: ignore[arg-type]
    assert notes == {"turns after the last trained response removed": 1}


def test_a_weight_on_a_user_turn_is_ignored_and_noted() -> None:
    notes = Counter[str]()
    parse(make_row(make_turn("user", "q", loss_weight=1), make_turn("assistant", "a")), notes)
    assert notes == {"weight 1 ignored on a turn that is not the assistant's": 1}


def test_marking_part_of_a_response_for_training_raises() -> None:
    detail = [{"begin_offset": 0, "end_offset": 3, "train": False}]
    with pytest.raises(
        DataError, match=r"a.jsonl:7: messages: train_detail marks parts of a message, .*\nhint: mark whole"
    ):
        parse(make_row(make_turn("user", "q"), make_turn("assistant", "abcdef", train_detail=detail)))


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "q", "completion": [make_turn("assistant", "a", train=False)], "label": True},
        {"messages": [make_turn("user", "q"), make_turn("assistant", "a", loss=False)], "label": True},
        {"prompt": "q", "chosen": [make_turn("assistant", "a", loss=False)], "rejected": [make_turn("assistant", "b")]},
        {"prompt": "q", "chosen": [make_turn("assistant", "a")], "rejected": [make_turn("assistant", "b", weight=0)]},
    ],
)
def test_a_row_is_dropped_if_a_judged_response_is_excluded_from_the_loss(row: dict[str, Any]) -> None:
    assert parse(row) == "a response is marked as not to be learned"


@pytest.mark.parametrize("weight", [0.5, 2, -1, "half"])
def test_weights_other_than_0_and_1_raise(weight: Any) -> None:
    with pytest.raises(DataError, match=r"only the weights 0 and 1 are supported"):
        parse(make_row(make_turn("user", "q"), make_turn("assistant", "a", loss_weight=weight)))


# --- other columns -------------------------------------------------------------------------------------------------


def test_a_system_column_is_prepended_unless_there_is_a_system_turn() -> None:
    row = {"conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}], "system": "s"}
    assert parse(row).prompt == (make_turn("system", "s"), make_turn("user", "q"))
    notes = Counter[str]()
    row["conversations"] = [{"from": "system", "value": "own"}, *row["conversations"]]
    assert parse(row, notes).prompt == (make_turn("system", "own"), make_turn("user", "q"))
    assert notes == {"system column ignored because the conversation has a system turn": 1}


def test_a_conversation_with_a_label_becomes_a_labelled_record() -> None:
    row = make_row(make_turn("system", "s"), make_turn("user", "q"), make_turn("assistant", "a"), label=False)
    assert parse(row) == Labelled((make_turn("system", "s"), make_turn("user", "q")), "a", False)  # type: ignore[arg-type]
    assert parse({**row, "messages": row["messages"][:2]}) == "does not end in an assistant turn"
    call = make_turn("assistant", None, tool_calls=[CALL])
    assert (
        parse({**row, "messages": [*row["messages"][:2], call]}).response["tool_calls"][0]["function"]["name"] == "add"
    )


def test_the_messages_format_reads_an_lmflow_conversation() -> None:
    """LMFlow's `conversation` type has the fields conversation_id, system, tools and messages."""
    turns = [make_turn("user", "q"), make_turn("assistant", "a")]
    row = {"conversation_id": 1, "system": "s", "tools": [], "messages": turns}
    assert FORMATS["messages"].parse(Row(row, "x")) == Demonstration(
        (make_turn("system", "s"), make_turn("user", "q")), "a"
    )  # type: ignore[arg-type]

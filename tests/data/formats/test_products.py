"""What the files of Bedrock, Vertex AI and Open WebUI can have beyond the layouts of `tests/data/conservation`."""

import pytest
from tests.data.formats.reading import read as read

from fairlead.data.filtering.filters import detect_record_type
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Ranking, list_turns


def write_chat(*responses):
    """Return a chat whose responses, each a text and a rating, are alternatives. The user last saw the first."""
    messages = {"q": {"role": "user", "content": "Q", "parentId": None}}
    for index, (text, rating) in enumerate(responses):
        annotation = {} if rating is None else {"annotation": {"rating": rating}}
        messages[f"r{index}"] = {"role": "assistant", "content": text, "parentId": "q", **annotation}
    return {"chat": {"history": {"currentId": "r0", "messages": messages}}}


def test_a_regenerated_response_without_a_thumb_is_neither_good_nor_bad(read):
    records, counts = read([write_chat(("A", None), ("B", -1))], Labelled)
    assert [(each.response, each.label) for each in records] == [("B", False)]
    assert counts.notes["a response of a chat has no thumb up and is left out"] == 1


def test_sft_learns_the_last_branch_and_the_responses_with_a_thumb_up(read):
    chats = [write_chat(("A", None), ("B", 1), ("C", None), ("D", -1)), write_chat(("E", -1))]
    records, counts = read(chats, Demonstration)
    assert [each.response for each in records] == ["A", "B"]
    assert counts.dropped == {"every response has weight 0": 1}


@pytest.mark.parametrize(("rating", "kind"), [(None, Demonstration), (-1, Labelled)])
def test_chats_are_thumbs_if_they_have_any(read, tmp_path, rating, kind):
    read([write_chat(("A", None)), write_chat(("B", rating))], Demonstration)
    assert detect_record_type(str(tmp_path / "export.json")) is kind


def test_a_rating_that_is_no_thumb_is_not_guessed(read):
    with pytest.raises(DataError, match="neither good nor bad in 1 of 2 rows: '7'"):
        read([write_chat(("A", 7), ("B", -1))], Labelled)


def test_html_blocks_are_not_imitated(read):
    reasoning = '<details type="reasoning" done="true">\n<summary>Thought</summary>\n&gt; 1 &lt; 2\n</details>\n'
    code = '<details type="code_interpreter" done="true">\n<summary>Analyzed</summary>\nprint(1)\n</details>\n'
    [record], counts = read([write_chat((f"{reasoning}{code}Yes.", None))], Demonstration)
    assert record.response == "<think>\n1 < 2\n</think>\n\nYes."
    assert counts.notes["a block of the type code_interpreter is removed from a response"] == 1


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"data": {"rating": 1}, "meta": {"message_id": "r0"}, "snapshot": None}, "looks like an export of Open WebUI"),
        ({"messages": [{"role": "user", "content": [{"video": {"format": "mp4"}}]}]}, "a part of type 'video'"),
        ({"contents": [{"parts": [{"fileData": {"mimeType": "audio/mp3", "fileUri": "a"}}]}]}, "part of type 'audio'"),
        ({"messages": [{"role": "user", "content": [{"text": "Q"}]}, {"role": "assistant", "candidates": [
            {"content": [{"text": "A"}], "preferenceLabel": "maybe"}]}]}, "preferenceLabel is 'maybe'"),
        ({"data": {"prompt": "Q", "items": [{"id": 1, "body": "A"}, {"id": 2, "body": "B"}]}, "annotations": [
            {"result": [{"value": {"ranker": {"left": ["1"], "right": ["2"]}}}]}]}, "has the buckets left, right"),
    ],
)  # fmt: skip
def test_what_cannot_be_read_is_refused_by_its_name(read, row, message):
    with pytest.raises(DataError, match=message):
        read([row], Demonstration)


def test_more_than_two_completions_are_a_ranking(read):
    completions = [{"score": score, "completion": {"parts": [{"text": str(score)}]}} for score in (0.2, 0.9, 0.5)]
    [record], _ = read([{"contents": [{"parts": [{"text": "Q"}]}], "completions": completions}], Ranking)
    assert (record.responses, record.scores) == (("0.9", "0.5", "0.2"), (0.9, 0.5, 0.2))


def test_the_output_items_of_a_chat_become_turns(read):
    def write_text(kind, text):
        return {"type": kind, "content": [{"type": "output_text", "text": text}]}

    chat = write_chat(("In Leeds.", None))
    chat["chat"]["history"]["messages"]["r0"]["output"] = [
        write_text("reasoning", "Ask."),
        *({"type": "function_call", "call_id": name, "name": name, "arguments": '{"id": 1}'} for name in "ab"),
        {"type": "function_call_output", "call_id": "a", "output": [{"type": "input_text", "text": "Leeds"}]},
        {"type": "function_call_output", "call_id": "b", "output": "York"},
        {"type": "open_webui:code_interpreter"},
        write_text("message", "In Leeds."),
    ]
    [record], counts = read([chat], Demonstration)

    asking, *results, reply = [*record.prompt, *list_turns(record.response)][1:]
    assert "Ask." in asking["content"] and [call["function"]["name"] for call in asking["tool_calls"]] == ["a", "b"]
    assert [(each["name"], each["content"]) for each in results] == [("a", "Leeds"), ("b", "York")]
    assert reply["content"] == "In Leeds."
    assert counts.notes["a block of the type open_webui:code_interpreter is removed from a response"] == 1


def test_googles_schemas_become_json_schema(read):
    def write_schema(rename):
        tags = {"type": rename("array"), "items": {"type": rename("string"), "enum": ["OBJECT"]}}
        return {"type": rename("object"), "properties": {"type": tags}}

    declarations = [
        {"name": "first", "parameters": write_schema(str.upper)},
        {"name": "second", "parametersJsonSchema": write_schema(str)},
    ]
    contents = [{"parts": [{"text": "Q"}]}, {"role": "model", "parts": [{"text": "A"}]}]
    [record], _ = read([{"contents": contents, "tools": [{"functionDeclarations": declarations}]}], Demonstration)
    assert [tool["function"]["parameters"] for tool in record.tools] == [write_schema(str)] * 2


def test_encrypted_reasoning_is_left_out_with_a_note(read):
    blocks = [{"reasoningContent": {"redactedContent": "c2VjcmV0"}}, {"text": "A"}]
    turns = [{"role": "user", "content": [{"text": "Q"}]}, {"role": "assistant", "content": blocks}]
    [record], counts = read([{"messages": turns}], Demonstration)
    assert (record.response, counts.notes["encrypted reasoning is left out"]) == ("A", 1)

"""Tests for `read_responses`: which responses a row contains, in which order, and why a row has none."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fairlead.data.reading.answers import RowResponses, read_responses
from fairlead.errors import ConfigError, DataError


def read(folder: Path, *rows: dict[str, Any], **options: Any) -> list[tuple[str | None, Any]]:
    """Return each row's format name with its responses, or with the reason why it has none."""
    path = folder / "rows.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")
    return [(format and format.name, responses) for _, format, responses in read_responses(str(path), **options)]


def get_response_texts(responses: RowResponses) -> list[Any]:
    return [answer and answer[1] for answer in responses.answers]


SCORES = ("scores",)
RATED = [{"text": "b", "score": 1}, {"text": "c", "score": 0}]


@pytest.mark.parametrize(
    ("row", "columns", "expected"),
    [
        ({"prompt": "p", "response": "a"}, ("score",), ["a"]),
        ({"prompt": "p", "completion": "a", "label": False}, ("score",), ["a"]),
        (
            {"messages": [{"role": "user", "content": "p"}, {"role": "assistant", "content": "a"}]},
            ("score",),
            ["a"],
        ),
        ({"prompt": "p", "chosen": "a", "rejected": "b"}, ("chosen_score", "rejected_score"), ["a", "b"]),
        ({"chosen": "\n\nHuman: p\n\nAssistant: a", "rejected": "\n\nHuman: p\n\nAssistant: b"}, None, ["a", "b"]),
        ({"instruction": "p", "output_1": "a", "output_2": "b", "preference": 2}, None, ["b", "a"]),
        # Sorting by score would give b, c, a, and would drop the blank response and the unscored one.
        ({"prompt": "p", "responses": ["a", "b", "", "c"], "scores": [1, 3, 5, 2]}, SCORES, ["a", "b", None, "c"]),
        ({"prompt": "p", "completions": [{"text": "a", "score": None}, *RATED]}, SCORES, ["a", "b", "c"]),
        ({"instruction": "p", "output": ["a", "", "b"]}, SCORES, ["a", None, "b"]),
        ({"question": "p", "x": {"solution": "a", "is_correct": True}, "y": {"solution": "b", "is_correct": False}},
         SCORES, ["a", "b"]),
    ],
)  # fmt: skip
def test_the_responses_of_a_row_keep_their_order(
    row: dict[str, Any], columns: tuple[str, ...] | None, expected: list[Any], tmp_path: Path
) -> None:
    [(_, responses)] = read(tmp_path, row)
    assert get_response_texts(responses) == expected
    assert responses.columns == (columns or ("chosen_score", "rejected_score"))
    prompts = [answer[0].prompt for answer in responses.answers if answer]
    assert {p if isinstance(p, str) else p[0]["content"] for p in prompts} == {"p"}


def test_tools_and_tool_calls_are_kept_with_the_response(tmp_path: Path) -> None:
    call = {"type": "function", "function": {"name": "f", "arguments": {}}}
    turns = [{"role": "user", "content": "p"}, {"role": "assistant", "content": "", "tool_calls": [call]}]
    [(_, responses)] = read(tmp_path, {"messages": turns, "tools": [{"name": "f"}]})
    (answer,) = responses.answers
    assert answer is not None and answer[1]["tool_calls"] == [call]
    assert answer[0].tools == ({"type": "function", "function": {"name": "f"}},)


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ({"prompt": "p", "response": " "}, "empty response"),
        ({"prompt": " ", "response": "a"}, "empty prompt"),
        ({"prompt": "p", "response": None}, "response is null"),
        ({"prompt": "p", "chosen": "a", "rejected": ""}, "empty response"),
        ({"prompt": "p", "responses": ["a"]}, "fewer than two responses"),
        ({"text": "a fine film", "label": 1}, "empty prompt"),
        ({"text": "a film", "label": -1}, "contains only text"),
        ({"messages": [{"role": "user", "content": "p"}]}, "does not end in an assistant turn"),
    ],
)
def test_a_row_without_a_response_is_returned_with_the_reason(row: dict[str, Any], reason: str, tmp_path: Path) -> None:
    assert read(tmp_path, row, {"prompt": "p", "response": "a"})[0][1] == reason


def test_a_file_of_prompts_or_plain_text_is_rejected_with_a_hint(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"rows.jsonl:2: the row has prompt, id and is read as prompt .*no response"):
        read(tmp_path, {"prompt": "p", "response": "a"}, {"prompt": "p", "id": 1})
    with pytest.raises(DataError, match=r"(?s)read as text.*hint: pass pairs, rankings, labelled texts, demonst"):
        read(tmp_path, {"text": "plain"})
    with pytest.raises(DataError, match="no known format has these fields: a, b"):
        read(tmp_path, {"a": 1, "b": 2})


def test_columns_and_the_format_can_be_set_explicitly(tmp_path: Path) -> None:
    row = {"ask": "p", "good": "a", "bad": "b"}
    columns = {"prompt": "ask", "chosen": "good", "rejected": "bad"}
    [(name, responses)] = read(tmp_path, row, columns=columns)
    assert (name, get_response_texts(responses)) == ("preference", ["a", "b"])
    both = {"prompt": "p", "response": "a", "chosen": "c", "rejected": "r"}
    assert [(name, get_response_texts(responses)) for name, responses in read(tmp_path, both)] == [
        ("preference", ["c", "r"])
    ]
    [(name, responses)] = read(tmp_path, both, format="prompt-response")
    assert (name, get_response_texts(responses)) == ("prompt-response", ["a"])
    with pytest.raises(ConfigError, match="is unknown"):
        read(tmp_path, both, format="prompt-respons")


def test_a_prepared_folder_is_rejected_with_the_names_of_its_files(tmp_path: Path) -> None:
    for name in ("sft.jsonl", "heldout_preference.jsonl"):
        (tmp_path / name).write_text('{"prompt": "p", "response": "a"}\n')
    with pytest.raises(DataError, match=r"pass one of its files: heldout_preference.jsonl, sft.jsonl"):
        read_responses(str(tmp_path))

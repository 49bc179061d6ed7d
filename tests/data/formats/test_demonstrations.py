"""Tests for parsing demonstrations, rows with several responses, labelled responses and bare prompts."""

from collections import Counter
from typing import Any

import pytest

from fairlead.data.formats import recognise
from fairlead.data.sources import Row
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Message, Prompt, Text


def parse(row: dict[str, Any], notes: Counter[str] | None = None) -> Any:
    return recognise(Row(row, "a.jsonl:7")).parse(Row(row, "a.jsonl:7"), notes)


def user(content: str) -> Message:
    return {"role": "user", "content": content}


def assistant(content: str) -> Message:
    return {"role": "assistant", "content": content}


SYSTEM: Message = {"role": "system", "content": "s"}


@pytest.mark.parametrize(
    ("row", "format", "record"),
    [
        ({"prompt": "q", "completion": "a"}, "prompt-response", Demonstration("q", "a")),
        ({"query": "q", "response": "a"}, "prompt-response", Demonstration("q", "a")),
        ({"question": "q", "answer": "a #### 3"}, "prompt-response", Demonstration("q", "a #### 3")),
        ({"system_prompt": "s", "question": "q", "response": "a"}, "prompt-response",
         Demonstration((SYSTEM, user("q")), "a")),
        ({"prompt": [user("q")], "completion": [assistant("a"), user("b"), assistant("c")]}, "prompt-response",
         Demonstration((user("q"),), (assistant("a"), user("b"), assistant("c")))),
        ({"instruction": "i", "input": "", "output": "o"}, "alpaca", Demonstration("i", "o")),
        ({"instruction": "i", "input": "x", "output": "o"}, "alpaca", Demonstration("i\n\nx", "o")),
        ({"instruction": "i", "output": "o"}, "alpaca", Demonstration("i", "o")),
        ({"instruction": "i", "context": "x", "response": "o", "category": "z"}, "alpaca",
         Demonstration("i\n\nx", "o")),
        ({"instruction": "i", "input": "x", "output": "o", "system": "s", "history": [["a", "b"]]}, "alpaca",
         Demonstration((SYSTEM, user("a"), assistant("b"), user("i\n\nx")), "o")),
        ({"instruction": "i", "input": "", "output": ["1", "2"]}, "alpaca",
         [Demonstration("i", "1"), Demonstration("i", "2")]),
        ({"instruction": "i", "instances": [{"input": "x", "output": "1"}, {"input": "", "output": "2"}]},
         "seed-tasks", [Demonstration("i\n\nx", "1"), Demonstration("i", "2")]),
        ({"input": "q", "output": "a"}, "input-output", Demonstration("q", "a")),
        ({"input": "q", "output": ["a", "b"]}, "input-output", [Demonstration("q", "a"), Demonstration("q", "b")]),
        ({"turns": ["a", "b", "c"], "category": "x"}, "mt-bench", Prompt("a", {"turns": ["b", "c"]})),
        ({"prompt": "q", "completion": "a", "label": True}, "kto", Labelled("q", "a", True)),
        ({"instruction": "i", "input": "x", "output": "a", "kto_tag": False}, "kto", Labelled("i\n\nx", "a", False)),
        ({"prompt": [user("q")], "completion": [assistant("a")], "label": "false"}, "kto",
         Labelled((user("q"),), "a", False)),
        ({"question": "q", "ground_truth": "g", "6b": {"solution": "a", "is_correct": True},
          "175b": {"solution": "b", "is_correct": False}}, "graded-solutions",
         [Labelled("q", "a", True), Labelled("q", "b", False)]),
        ({"prompt": "q", "answer": 42}, "prompt", Prompt("q")),
        ({"instruction": "i", "input": "x"}, "prompt", Prompt("i\n\nx")),
        ({"prompt": [SYSTEM, user("q")]}, "prompt", Prompt((SYSTEM, user("q")))),
        ({"text": "t", "label": 1}, "sentiment", Labelled("", "t", True)),
        ({"text": "t", "label": "neg"}, "sentiment", Labelled("", "t", False)),
        ({"text": "t", "label": -1}, "sentiment", Text("t")),
        ({"text": "t", "label": None}, "text", Text("t")),
        ({"text": "t", "label": 3}, "text", Text("t")),
        ({"text": "t", "label": "sports"}, "text", Text("t")),
    ],
)  # fmt: skip
def test_rows_are_recognised_by_their_fields(row: dict[str, Any], format: str, record: Any) -> None:
    assert recognise(Row(row, "x")).name == format
    assert parse(row) == record


@pytest.mark.parametrize(
    "input_text",
    ["noinput", "<noinput>", "No input", "No input.", "<no input>.", "Noinput", "<noinput", "\\<noinput\\>",
     "`<noinput>`", "{\\noinput}", "< noinput >", "<none>"],
)  # fmt: skip
def test_a_placeholder_for_an_empty_input_is_removed(input_text: str) -> None:
    notes = Counter[str]()
    assert parse({"instruction": "i", "input": input_text, "output": "o"}, notes) == Demonstration("i", "o")
    assert notes == {"placeholder for an empty input removed": 1}


@pytest.mark.parametrize("input_text", ["None", "No input was given to the program.", "no", "0", "N/A"])
def test_inputs_that_are_not_placeholders_are_kept(input_text: str) -> None:
    assert parse({"instruction": "i", "input": input_text, "output": "o"}) == Demonstration(f"i\n\n{input_text}", "o")


@pytest.mark.parametrize(
    ("row", "error"),
    [
        ({"instruction": "i", "output": True}, "output must be text, got bool True"),
        ({"instruction": "i", "output": ["a", 3]}, "output must be a list of texts, got list ['a', 3]"),
        ({"instruction": ["i"], "output": "o"}, "instruction contains 'i', which is not a message"),
        ({"instruction": "i", "input": True, "output": "o"}, "input must be text, got bool True"),
        (
            {"instruction": "i", "output": "o", "history": ["a"]},
            "history must be a list of messages, or of [question, answer]",
        ),
        ({"instruction": "i", "instances": ["a"]}, "instances must be a list of {input, output}"),
        ({"instruction": "i", "instances": [{"input": ""}]}, "output must be text, got NoneType None"),
        ({"prompt": [assistant("a")]}, "the prompt ends in an assistant turn"),
        ({"text": True}, "text must be text, got bool True"),
    ],
)
def test_a_value_of_the_wrong_type_raises_with_its_location(row: dict[str, Any], error: str) -> None:
    with pytest.raises(DataError) as caught:
        parse(row)
    assert str(caught.value).startswith(f"a.jsonl:7: {error}")

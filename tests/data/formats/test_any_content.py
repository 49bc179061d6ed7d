"""Column names may be in any script, responses may be JSON, and conversations may come from chat applications."""

import json

import pytest
from tests.data.formats.reading import read as read

from fairlead.errors import DataError
from fairlead.types import Demonstration


@pytest.mark.parametrize("names", ["备注 问题 回答 答案", "Тема Вопрос Ответ Отчёт", "कुल काल कील कल", "ปี ปู ป่า ป้า"])
def test_columns_in_other_scripts_are_told_apart(read, names):
    note, prompt, response, absent = names.split()
    rows = [{note: "Checked.", prompt: "Tea?", response: "Yes."}]
    records, _ = read(rows, Demonstration, columns={"prompt": prompt, "response": response}, ignore_columns=[note])
    assert records == [Demonstration("Tea?", "Yes.")]
    with pytest.raises(DataError, match=absent):
        read(rows, Demonstration, columns={"prompt": prompt, "response": absent})


@pytest.mark.parametrize("is_text", [True, False])
@pytest.mark.parametrize(
    "answer",
    [
        {"from": "Oslo", "to": "Rome"},
        {"role": "engineer", "name": "Ada"},
        {"value": 3, "unit": "kg"},
        [{"content": "Buy tea", "done": False}],
        [{"text": "Oslo", "type": "city"}, {"text": "Ada", "type": "person"}],
    ],
)
def test_a_response_that_is_json_is_learned_whole(read, answer, is_text):
    [record], _ = read(
        [{"instruction": "Extract.", "output": json.dumps(answer) if is_text else answer}], Demonstration
    )
    assert json.loads(record.response) == answer


def test_a_response_with_a_thumb_down_is_not_learned(read):
    turns = [{"role": role, "content": text} for role, text in zip(["user", "assistant"] * 2, "ABCD", strict=True)]
    turns[1]["annotation"] = {"rating": -1}
    [record], _ = read([{"title": "Letters", "chat": {"messages": turns}}], Demonstration)
    assert (record.prompt[1]["counts"], record.response) == (False, "D")


def test_pairs_of_user_and_bot_are_a_conversation(read):
    [record], _ = read([{"history": [{"user": "A", "bot": "B"}, {"user": "C", "bot": "D"}]}], Demonstration)
    assert ([turn["content"] for turn in record.prompt], record.response) == (["A", "B", "C"], "D")

"""Tests for parsing preference pairs, judgements and rankings."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from fairlead.data.formats import recognise
from fairlead.data.reading.records import load_records
from fairlead.data.sources import Row
from fairlead.errors import DataError
from fairlead.types import Message, Preference, Ranking


def parse(row: dict[str, Any], notes: Counter[str] | None = None) -> Any:
    return recognise(Row(row, "a.jsonl:7")).parse(Row(row, "a.jsonl:7"), notes)


def user(content: str) -> Message:
    return {"role": "user", "content": content}


def assistant(content: str, **extra_fields: Any) -> Message:
    return {"role": "assistant", "content": content, **extra_fields}  # type: ignore[typeddict-item]


SYSTEM: Message = {"role": "system", "content": "s"}
GPT = {"from": "gpt", "value": "c"}


@pytest.mark.parametrize(
    ("row", "format", "pair"),
    [
        ({"prompt": "q", "chosen": "c", "rejected": "r"}, "preference", Preference("q", "c", "r")),
        ({"question": "q", "chosen": "c", "rejected": "r", "system": "s"}, "preference",
         Preference((SYSTEM, user("q")), "c", "r")),
        ({"query": "q", "positive": "c", "negative": "r"}, "preference", Preference("q", "c", "r")),
        ({"prompt": [user("q")], "chosen": [assistant("c")], "rejected": [assistant("r")]}, "preference",
         Preference((user("q"),), "c", "r")),
        # UltraFeedback on the Hub repeats the prompt in both conversations and has scores.
        ({"prompt": "q", "chosen": [user("q"), assistant("c")], "rejected": [user("q"), assistant("r")],
          "messages": [user("q"), assistant("c")], "score_chosen": 8.5, "score_rejected": 6.0}, "preference",
         Preference("q", "c", "r", 2.5)),
        ({"prompt": "q", "chosen": "c", "rejected": "r", "metadata": {"score_chosen": 5, "score_rejected": 4}},
         "preference", Preference("q", "c", "r", 1.0)),
        ({"prompt": "q", "chosen": "c", "rejected": "r", "margin": 3, "score_chosen": 5, "score_rejected": 4},
         "preference", Preference("q", "c", "r", 3.0)),
        # The conversations contain more than the prompt, or continue it.
        ({"prompt": "q", "chosen": [SYSTEM, user("q"), assistant("c")],
          "rejected": [SYSTEM, user("q"), assistant("r")]}, "preference", Preference((SYSTEM, user("q")), "c", "r")),
        ({"prompt": "q", "chosen": [assistant("a"), user("b"), assistant("c")],
          "rejected": [assistant("a"), user("b"), assistant("r")]}, "preference",
         Preference((user("q"), assistant("a"), user("b")), "c", "r")),
        ({"instruction": "i", "input": "x", "output": "o", "chosen": "c", "rejected": "r"}, "alpaca-preference",
         Preference("i\n\nx", "c", "r")),
        ({"conversations": [{"from": "human", "value": "q"}], "chosen": GPT,
          "rejected": {"from": "gpt", "value": "r"}}, "conversation-preference", Preference((user("q"),), "c", "r")),
        ({"chosen": [user("q"), assistant("c")], "rejected": [user("q"), assistant("r")]}, "implicit-preference",
         Preference((user("q"),), "c", "r")),
        ({"chosen_messages": [SYSTEM, user("q"), assistant("c")],
          "rejected_messages": [SYSTEM, user("q"), assistant("r")]}, "implicit-preference",
         Preference((SYSTEM, user("q")), "c", "r")),
        # LMFlow's paired_conversation
        ({"chosen": {"conversation_id": 1, "system": "s", "messages": [user("q"), assistant("c")]},
          "rejected": {"conversation_id": 2, "system": "s", "messages": [user("q"), assistant("r")]}},
         "implicit-preference", Preference((SYSTEM, user("q")), "c", "r")),
        ({"question": "q", "response_j": "c", "response_k": "r", "qid": 1}, "stack-exchange-paired",
         Preference("q", "c", "r")),
    ],
)  # fmt: skip
def test_pairs_are_parsed_from_each_format(row: dict[str, Any], format: str, pair: Preference) -> None:
    assert recognise(Row(row, "x")).name == format
    assert parse(row) == pair


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ({"chosen": [user("q"), assistant("c")], "rejected": [user("p"), assistant("r")]}, "prompts differ"),
        ({"chosen": [user("q"), assistant("a"), user("b"), assistant("c")],
          "rejected": [user("q"), assistant("a"), user("d"), assistant("r")]}, "prompts differ"),
        ({"prompt": "q", "chosen": [user("p"), assistant("c")], "rejected": [user("p"), assistant("r")]},
         "prompts differ"),
        ({"chosen": [assistant("c")], "rejected": [assistant("r")]}, "nothing before the response"),
    ],
)  # fmt: skip
def test_an_invalid_pair_is_dropped_with_a_reason(row: dict[str, Any], reason: str) -> None:
    assert parse(row) == reason


def test_the_reasoning_of_a_compared_response_is_kept() -> None:
    notes = Counter[str]()
    row = {"prompt": "q", "chosen": [assistant("c", reasoning_content="hm")], "rejected": [assistant("r")]}
    assert parse(row, notes) == Preference("q", assistant("c", reasoning_content="hm"), "r")
    assert not notes


@pytest.mark.parametrize("score", ["five", True, float("nan")])
def test_a_non_numeric_score_raises(score: Any) -> None:
    with pytest.raises(DataError, match=r"^a\.jsonl:7: score_chosen must be a number"):
        parse({"prompt": "q", "chosen": "c", "rejected": "r", "score_chosen": score, "score_rejected": 1})


# --- judgements ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("preference", "expected"),
    [
        (1, Preference("i", "one", "two", 1.0)),
        (2, Preference("i", "two", "one", 1.0)),
        (2.0, Preference("i", "two", "one", 1.0)),
        (1.25, Preference("i", "one", "two", 0.5)),
        (1.75, Preference("i", "two", "one", 0.5)),
        (0, "tie"),
        (1.5, "tie"),
        (None, "not judged"),
    ],
)
def test_an_alpaca_eval_preference_gives_the_winner_and_the_margin(preference: Any, expected: Any) -> None:
    row = {"instruction": "i", "output_1": "one", "output_2": "two", "preference": preference, "annotator": "gpt4"}
    assert parse(row) == expected


@pytest.mark.parametrize("preference", [3, -1, 0.5])
def test_a_judgement_out_of_range_raises(preference: Any) -> None:
    with pytest.raises(DataError, match=r"^a\.jsonl:7: preference must be"):
        parse({"instruction": "i", "output_1": "one", "output_2": "two", "preference": preference})


@pytest.mark.parametrize("preference", ["one", True])
def test_a_judgement_that_is_neither_a_number_nor_a_verdict_raises(preference: Any) -> None:
    with pytest.raises(DataError, match=rf"^a\.jsonl:7: preference is {preference!r}, which names neither output_1"):
        parse({"instruction": "i", "output_1": "one", "output_2": "two", "preference": preference})


# --- rankings ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("row", "ranking"),
    [
        ({"prompt": "q", "responses": ["a", "b"]}, Ranking("q", ("a", "b"))),
        ({"prompt": "q", "responses": ["a", "b", "c"], "scores": [1, 3, 2]},
         Ranking("q", ("b", "c", "a"), (3.0, 2.0, 1.0))),
        ({"prompt": "q", "completions": ["a", "b", "c"], "ranks": [2, 1, 2]},
         Ranking("q", ("b", "a", "c"), (-1.0, -2.0, -2.0))),
        ({"prompt": "q", "responses": ["a", "b"], "scores": None}, Ranking("q", ("a", "b"))),
        # The original UltraFeedback format
        ({"instruction": "i", "models": ["x", "y"],
          "completions": [{"response": "a", "overall_score": 6.5}, {"response": "b", "overall_score": 8.0}]},
         Ranking("i", ("b", "a"), (8.0, 6.5))),
        # LMFlow's text_to_scored_textlist
        ({"input": "q", "output": [{"score": 0.5, "text": "a"}, {"score": 1.5, "text": "b"}]},
         Ranking("q", ("b", "a"), (1.5, 0.5))),
        ({"prompt": "q", "responses": ["a"]}, "fewer than two responses"),
    ],
)  # fmt: skip
def test_a_ranking_is_sorted_best_first(row: dict[str, Any], ranking: Any) -> None:
    assert recognise(Row(row, "x")).name == "ranking"
    assert parse(row) == ranking


def test_empty_and_unscored_responses_are_removed_from_a_ranking() -> None:
    notes = Counter[str]()
    row = {"prompt": "q", "responses": ["a", " ", "b", "c"], "scores": [1, 5, None, 2]}
    assert parse(row, notes) == Ranking("q", ("c", "a"), (2.0, 1.0))
    assert notes == {
        "empty response removed from a ranking": 1,
        "response without a score removed from a ranking": 1,
    }


@pytest.mark.parametrize(
    ("extra_fields", "error"),
    [
        ({"scores": [1]}, "scores must be a list of 2 numbers, one for each of responses"),
        ({"scores": ["one", 2]}, "scores must be a number, got 'one'"),
        ({"responses": ["a", 3]}, "responses must be a list of texts"),
    ],
)
def test_an_invalid_ranking_raises_with_its_location(extra_fields: dict[str, Any], error: str) -> None:
    with pytest.raises(DataError) as caught:
        parse({"prompt": "q", "responses": ["a", "b"], **extra_fields})
    assert str(caught.value).startswith(f"a.jsonl:7: {error}")


def test_lmflow_reward_model_pairs_are_read_without_a_type_field(tmp_path: Path) -> None:
    """LMFlow's file is an object of instances in which each side has the prompt and the response in one text."""
    prompt = "###Human: Is it safe?###Assistant:"
    rows = [{"positive": f"{prompt} Yes, it is.", "negative": f"{prompt} No."}]
    (tmp_path / "pairs.json").write_text(json.dumps({"instances": rows}), "utf-8")
    records, _ = load_records(str(tmp_path / "pairs.json"), Preference)
    (record,) = records
    assert (record.chosen, record.rejected) == ("Yes, it is.", "No.")
    assert [(turn["role"], turn["content"]) for turn in record.prompt] == [("user", "Is it safe?")]

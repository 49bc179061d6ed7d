"""Responses begin where conversations differ, and a prompt has each of its parts once."""

import pytest
from tests.data.formats.reading import read as read

from fairlead.data.reading.comparisons import read_items
from fairlead.data.reading.records import load_records
from fairlead.data.sources import write_jsonl
from fairlead.data.sources.labels import build_pair_row
from fairlead.data.splitting.heldout import hash_prompt, prompt_key, restore_split
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking

TOOLS = ({"type": "function", "function": {"name": "track"}},)


def user(text):
    return {"role": "user", "content": text}


def assistant(text):
    return {"role": "assistant", "content": text}


def call(identifier="1"):
    function = {"name": "track", "arguments": {}}
    return assistant("") | {"tool_calls": [{"id": identifier, "type": "function", "function": function}]}


def result(text, identifier="1"):
    return {"role": "tool", "content": text, "tool_call_id": identifier}


def test_shared_turns_belong_to_the_prompt_even_if_their_calls_have_other_ids(read):
    chosen = [user("Q"), call("1"), result("R", "1"), assistant("A")]
    rejected = [user("Q"), call("2"), result("R", "2"), assistant("B"), user("No."), assistant("C")]
    [pair], _ = read([{"chosen": chosen, "rejected": rejected}])
    assert pair == Preference(tuple(chosen[:3]), "A", tuple(rejected[3:]))


def test_a_call_with_different_results_stays_in_both_responses(read):
    chosen, rejected = ((call(), result(text), assistant(text)) for text in "AB")
    [pair], _ = read([{"prompt": "Q", "chosen": chosen, "rejected": rejected}])
    assert pair == Preference("Q", chosen, rejected)


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ({"prompt": "Q", "chosen": [call()], "rejected": [call(), result("R"), assistant("A")]}, "only continues"),
        ({"prompt": "Q", "chosen": [call("1")], "rejected": [call("2")]}, "chosen equal to rejected"),
        ({"messages": [user("Q"), assistant("A")], "rejected_messages": [user("P"), assistant("B")]}, "prompts differ"),
        ({"prompt": [user("H"), assistant("I"), user("Q")], "chosen": [user("J"), assistant("K"), user("Q"), call()],
          "rejected": "B"}, "prompts differ"),
    ],
)  # fmt: skip
def test_sides_that_are_no_alternatives_are_dropped(read, row, reason):
    with pytest.raises(DataError, match=reason):
        read([row])


def test_a_rejected_response_replaces_all_that_follows_the_last_question(read):
    turns = [user("Q"), call(), result("R"), assistant("A")]
    pairs, _ = read([{"messages": turns, "rejected_response": ["B", "C"]}])
    assert pairs == [Preference((user("Q"),), tuple(turns[1:]), text) for text in "BC"]


def test_the_best_and_the_worst_of_a_ranking_are_split_where_they_differ(read):
    responses = [[call(), result("R"), assistant("A")], "B", [call(), result("R"), assistant("C")]]
    [pair], _ = read([{"prompt": "Q", "responses": responses, "scores": [3, 2, 1]}])
    assert pair == Preference((user("Q"), call(), result("R")), "A", "C", 2.0)


def test_a_label_on_a_conversation_covers_all_that_follows_the_last_question(read):
    turns = [user("H"), assistant("I"), user("Q"), call(), result("R"), assistant("A")]
    [record], _ = read([{"messages": turns, "label": False, "tools": TOOLS}], Labelled)
    assert record == Labelled(tuple(turns[:3]), tuple(turns[3:]), False, tools=TOOLS)


def test_a_result_after_the_last_call_is_removed_and_noted(read):
    [pair], counts = read([{"prompt": "Q", "chosen": [call(), result("R")], "rejected": "B"}])
    assert pair.chosen == call() and counts.notes["tool results after the last response removed"] == 1


def test_objects_in_a_pair_are_learned_as_json_unless_they_wrap_a_text(read):
    [pair], _ = read([{"prompt": "Q", "chosen": {"city": "Köln"}, "rejected": {"city": None}}])
    assert (pair.chosen, pair.rejected) == ('{"city": "Köln"}', '{"city": null}')
    with pytest.raises(DataError, match="is not a message"):
        read([{"prompt": "Q", "chosen": {"text": "A", "score": 2}, "rejected": {"text": "B", "score": 1}}])


def test_both_an_input_and_a_list_of_passages_follow_the_question(read):
    [record], _ = read([{"prompt": [user("Q")], "input": "I", "context": ["C", "D"]}], Prompt)
    assert record.prompt == (user("Q\n\nI\n\nC\nD"),)


@pytest.mark.parametrize("names", [("score_chosen", "score_rejected"), ("Chosen Score", "Rejected Score")])
def test_a_missing_score_costs_only_the_margin_of_its_own_pair(tmp_path, names):
    (tmp_path / "pairs.csv").write_text(f"prompt,chosen,rejected,{','.join(names)}\nP,A,B,4,1\nQ,A,B,n/a,1\nR,A,B,,\n")
    pairs, _ = load_records(str(tmp_path / "pairs.csv"), Preference)
    assert [pair.margin for pair in pairs] == [3.0, None, None]


def test_a_pair_that_is_labelled_again_keeps_its_calls_and_its_tools(tmp_path):
    chosen = (call(), result("R"), assistant("A"))
    write_jsonl(tmp_path / "pairs.jsonl", [{"prompt": "Q", "response_a": "B", "response_b": chosen, "tools": TOOLS}])

    [(prompt, (first, second))] = read_items(str(tmp_path / "pairs.jsonl"))

    assert '"name": "track"' in second["text"]
    [pair], _ = load_records([build_pair_row(prompt, second, first)], Preference)
    assert pair == Preference("Q", chosen, "B", tools=TOOLS)


def test_a_run_that_held_out_a_conversation_up_to_its_last_turn_still_holds_it_out():
    record = Demonstration((user("Q"),), (call(), result("R"), assistant("A")))
    stored = hash_prompt(prompt_key(Demonstration((user("Q"), call(), result("R")), "A")))
    _, heldout = restore_split([Demonstration("P", "B"), record], [stored])
    assert list(heldout) == [record]


def write_lists(**fields):
    """Return rows whose second response is the best, and whose last is the worst. The first row has other values."""
    return [
        {"prompt": f"Q{index}", "responses": ["middle", "best", "worst"]}
        | {name: values[min(index, len(values) - 1)] for name, values in fields.items()}
        for index in range(3)
    ]


@pytest.mark.parametrize(
    ("name", "values", "field"),
    [
        ("votes", [[4, 9, 0]], "scores"),
        ("ranking", [[2, 1, 3]], "ranks"),
        ("ranking", [[1, 0, 2]], "order"),
        ("ranking", [["B", "A", "C"]], "order"),
        ("Punkte", ["[0.5, 0.9, 0.1]"], "scores"),
        ("labels", [[1, 2, 0]], "scores"),
        ("chosen_index", [0, 1], "best_index"),
        ("gold", [1, 2], "best_position"),
        ("liked_most", ["middle", "best"], "best_index"),
    ],
)
def test_a_column_that_could_order_a_list_stops_the_run_and_its_hint_works(read, name, values, field):
    rows = write_lists(**{name: values})
    with pytest.raises(DataError, match=f"{name} could say otherwise") as caught:
        read(rows)
    assert f"{{{field}: {name}}}" in caught.value.hint

    assert read(rows, columns={field: name})[0][-1].chosen == "best"
    assert read(rows, ignore_columns=[name])[0][-1].chosen == "middle"


def test_a_field_of_the_entries_that_could_order_them_stops_the_run(read):
    rows = [{"prompt": "Q", "answers": [{"id": 1, "text": "A", "ups": 2}, {"id": 2, "text": "B", "ups": 9}]}]
    with pytest.raises(DataError, match=r"answers\.ups could say otherwise: \[2, 9\]"):
        read(rows)

    assert read(rows, columns={"scores": "answers.ups"})[0] == [Preference("Q", "B", "A", 7.0)]
    assert read(rows, ignore_columns=["answers.ups"])[0] == [Preference("Q", "A", "B")]


def test_columns_that_cannot_order_a_list_raise_no_question(read):
    rows = write_lists(id=[0, 1, 2], year=[2, 2024], version=[1], models=[["x", "y", "z"]])
    assert read(rows, Ranking)[0][0] == Ranking("Q0", ("middle", "best", "worst"))


def test_own_labels_in_a_list_can_be_mapped(read):
    rows = write_lists(labels=[["unsure", "great", "meh"]])
    pairs, _ = read(rows, labels={"great": "good", "meh": "bad", "unsure": "skip"})
    assert (pairs[0].chosen, pairs[0].rejected) == ("best", "worst")


def test_an_index_that_counts_from_another_number_is_refused(read):
    with pytest.raises(DataError, match="best_index has 3, which names none of the responses 0 to 2"):
        read(write_lists(pick=[3]), columns={"best_index": "pick"})

"""Seeded property tests for every layout that yields pairs."""

import json
import random
from collections import Counter

import pytest

from fairlead.data.formats import FORMATS
from fairlead.data.reading.records import load_records
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking

SEEDS = range(5)


def user(text):
    return {"role": "user", "content": text}


def assistant(text):
    return {"role": "assistant", "content": text}


def with_verdict(first, second, column, verdicts, prompt="prompt"):
    return lambda q, a, b, w: [{prompt: q, first: a, second: b, column: verdicts[w]}]


def sorted_by_winner(make_row):
    """Adapt a layout in which the column names, not a verdict, identify the winner."""
    return lambda q, a, b, w: [make_row(q, *((a, b), (b, a))[w])]


def make_tree(q, a, b, w):
    replies = [
        {"message_id": text, "role": "assistant", "text": text, "rank": int(index != w), "replies": []}
        for index, text in enumerate((a, b))
    ]
    return [{"message_tree_id": q, "prompt": {"message_id": q, "role": "prompter", "text": q, "replies": replies}}]


# Each layout takes a prompt, two responses and the index of the winner, and returns the rows that record this.
LAYOUTS = {
    "preference": sorted_by_winner(lambda q, c, r: {"prompt": q, "chosen": c, "rejected": r}),
    "alpaca": sorted_by_winner(lambda q, c, r: {"instruction": q, "input": "", "chosen": c, "rejected": r}),
    "llama-factory": sorted_by_winner(
        lambda q, c, r: {"conversations": [user(q)], "chosen": assistant(c), "rejected": assistant(r)}
    ),
    "implicit": sorted_by_winner(
        lambda q, c, r: {"chosen": [user(q), assistant(c)], "rejected": [user(q), assistant(r)]}
    ),
    "hh": sorted_by_winner(
        lambda q, c, r: {"chosen": f"Human: {q}\n\nAssistant: {c}", "rejected": f"Human: {q}\n\nAssistant: {r}"}
    ),
    "text-pair": sorted_by_winner(lambda q, c, r: {"chosen": c, "rejected": r}),
    "stack-exchange": sorted_by_winner(lambda q, c, r: {"question": q, "response_j": c, "response_k": r}),
    "ms-swift": sorted_by_winner(lambda q, c, r: {"messages": [user(q), assistant(c)], "rejected_response": r}),
    "openai": sorted_by_winner(
        lambda q, c, r: {
            "input": {"messages": [user(q)]},
            "preferred_output": [assistant(c)],
            "non_preferred_output": [assistant(r)],
        }
    ),
    "orca": sorted_by_winner(lambda q, c, r: {"input": q, "chosen": c, "rejected": r, "status": "swapped"}),
    "ultrainteract": sorted_by_winner(lambda q, c, r: {"trajectory": [user(q)], "chosen": c, "rejected": r}),
    "alpaca-eval": with_verdict("output_1", "output_2", "preference", (1.25, 1.75), "instruction"),
    "alpaca-eval-words": with_verdict("output_1", "output_2", "preference", ("Output 1", "Output 2"), "instruction"),
    "judgebench": with_verdict("response_A", "response_B", "label", ("A>B", "B>A"), "question"),
    "llmbar": with_verdict("output_1", "output_2", "label", (1, 2), "input"),
    "pku": with_verdict("response_0", "response_1", "better_response_id", (0, 1)),
    "shp": with_verdict("human_ref_A", "human_ref_B", "labels", (1, 0), "history"),
    "helpsteer3": with_verdict("response1", "response2", "overall_preference", (-2, 2), "context"),
    "sentences": with_verdict("Answer A", "Answer B", "Verdict", ("A is better than B", "A is worse than B")),
    "candidates": with_verdict("candidate_a", "candidate_b", "winner", ("left", "right")),
    "webgpt": lambda q, a, b, w: [
        {"question": {"full_text": q}, "answer_0": a, "answer_1": b, "score_0": 1 - 2 * w, "score_1": 2 * w - 1}
    ],
    "summaries": lambda q, a, b, w: [{"info": {"post": q}, "summaries": [{"text": a}, {"text": b}], "choice": w}],
    "arena-table": lambda q, a, b, w: [
        {name: json.dumps([text]) for name, text in (("prompt", q), ("response_a", a), ("response_b", b))}
        | {"winner_model_a": 1 - w, "winner_model_b": w, "winner_tie": 0}
    ],
    "arena-conversations": lambda q, a, b, w: [
        {"conversation_a": [user(q), assistant(a)], "conversation_b": [user(q), assistant(b)], "winner": "ab"[w]}
    ],
    "label-studio": lambda q, a, b, w: [
        {
            "data": {"prompt": q, "answer1": a, "answer2": b},
            "annotations": [{"result": [{"value": {"selected": ("left", "right")[w]}}]}],
        }
    ],
    "argilla": lambda q, a, b, w: [
        {
            "fields": {"prompt": q, "response_1": a, "response_2": b},
            "responses": [{"values": {"preference": {"value": f"response_{w + 1}"}}}],
        }
    ],
    "prodigy": lambda q, a, b, w: [
        {"text": q, "options": [{"id": 0, "text": a}, {"id": 1, "text": b}], "accept": [w], "answer": "accept"}
    ],
    "scores": lambda q, a, b, w: [{"prompt": q, "responses": [a, b], "scores": [1 - w, w]}],
    "ranks": lambda q, a, b, w: [{"prompt": q, "responses": [a, b], "ranks": [1 + w, 2 - w]}],
    "open-assistant": make_tree,
    "kto": lambda q, a, b, w: [{"prompt": q, "completion": t, "label": i == w} for i, t in enumerate((a, b))],
    "helpsteer2": lambda q, a, b, w: [
        {"prompt": q, "response": t, "helpfulness": 4 * (i == w), "coherence": 2} for i, t in enumerate((a, b))
    ],
}


def make_rows(layout, seed, swap=False):
    rng, rows = random.Random(seed), []
    for index in range(6):
        winner = rng.randrange(2) ^ swap
        responses = (f"good {index}", f"poor {index}")[:: -1 if winner else 1]
        rows += LAYOUTS[layout](f"question {index}", *responses, winner)
    return rows


def test_every_pair_format_has_a_layout():
    notes = sum((load_records(make_rows(layout, 0), Preference)[1].notes for layout in LAYOUTS), Counter())
    assert [name for name, f in FORMATS.items() if f.record is Preference and not notes[f"read as {name}"]] == []


@pytest.mark.parametrize("layout", LAYOUTS)
def test_swapping_the_responses_together_with_the_verdict_gives_the_same_pair(layout):
    for seed in SEEDS:
        pairs, _ = load_records(make_rows(layout, seed), Preference)
        assert [(pair.chosen, pair.rejected) for pair in pairs] == [(f"good {i}", f"poor {i}") for i in range(6)]
        assert load_records(make_rows(layout, seed, swap=True), Preference)[0] == pairs


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_order_of_rows_and_columns_changes_nothing(layout):
    for seed in SEEDS:
        rng, rows = random.Random(seed), make_rows(layout, seed)
        shuffled = [dict(rng.sample(list(row.items()), len(row))) for row in rng.sample(rows, len(rows))]
        (pairs, counts), (other_pairs, other_counts) = (load_records(data, Preference) for data in (rows, shuffled))
        assert sorted(map(repr, pairs)) == sorted(map(repr, other_pairs))
        assert (counts, counts.meanings) == (other_counts, other_counts.meanings)


def read_or_refuse(rows):
    """Load the rows as every record type, and return the pairs. Any exception other than DataError fails the test."""
    records = []
    for kind in (Demonstration, Labelled, Ranking, Prompt, Preference):
        try:
            records = load_records(rows, kind)[0]
        except DataError:
            records = []
    return records


@pytest.mark.sample("preference", "ms-swift", "pku", "arena-conversations", "kto")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_removing_or_emptying_a_column_never_gives_a_traceback(layout):
    rows = make_rows(layout, 0)
    for column in rows[0]:
        without = [{name: value for name, value in row.items() if name != column} for row in rows]
        for changed in (without, [rows[0], *without[1:]], *([r | {column: v} for r in rows] for v in (None, "", []))):
            pairs = read_or_refuse(changed)
            if column not in ("scores", "ranks"):  # Without these, responses are documented to be listed best first.
                assert not any(pair.chosen.startswith("poor") for pair in pairs), (column, changed[-1])


COLUMNS = sorted(
    {name for layout in LAYOUTS for name in make_rows(layout, 0)[0]}
    | {"id", "system", "tools", "margin", "finished", "metadata", "attributes", "turn", "message_id", "kto_tag"}
)
VALUES = [None, "", "text", "A", 0, 1, -2.5, True, float("nan"), [], [1, 2], ["x"], [{}], {}, {"text": 1}, [user("q")]]


@pytest.mark.sample("ultrainteract", "helpsteer2")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_adding_a_column_never_gives_a_traceback(layout):
    rng, rows = random.Random(layout), make_rows(layout, 0)[:2]
    for column in COLUMNS:
        pairs = read_or_refuse([{column: rng.choice(VALUES)} | row for row in rows])
        assert all(isinstance(pair.chosen, str) and isinstance(pair.rejected, str) for pair in pairs)
    expected = load_records(rows, Preference)[0]
    assert load_records([row | {"comment": "checked twice"} for row in rows], Preference)[0] == expected

"""The plan accounts for every column, follows the bulk of the data, and is the same for every kind of file."""

import csv
import json
import re
from pathlib import Path

import openpyxl
import pytest
from tests.apps.align.files import COLD, KIND, save_model

from fairlead.apps.align.answers import classify_answer
from fairlead.apps.align.ratings import divide_ratings, find_outliers
from fairlead.apps.align.run import plan_alignment
from fairlead.apps.align.show import format_plan
from fairlead.config.files import parse_override
from fairlead.errors import DataError
from fairlead.utils import system

NUM_ROWS = 120


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("chat"))


@pytest.fixture
def plan(model, tmp_path, monkeypatch):
    def build(build_row, settings=(), suffix=".jsonl"):
        path = save_rows(Path(f"rows{suffix}"), [build_row(number) for number in range(NUM_ROWS)])
        return plan_alignment({"model.path": model, "data.path": str(path)} | dict(settings))

    monkeypatch.chdir(tmp_path)
    return build


def save_rows(path, rows):
    table = [list(rows[0]), *(list(row.values()) for row in rows)]
    if path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    elif path.suffix == ".csv":
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(table)
    else:
        book = openpyxl.Workbook()
        for row in table:
            book.active.append(row)
        book.save(path)
    return path


def list_stages(plan):
    return [name for name, stage in plan["stages"].items() if "train" in stage]


def demonstrate(number, **columns):
    return {"prompt": f"Question {number // 2}?", "response": [KIND, COLD][number % 2], **columns}


def read_hinted_settings(error):
    """Return each setting that the hint offers, as the shell would pass it."""
    return [dict([parse_override(system.split_command(text)[0])]) for text in re.findall(r"set ('.*?')", error.hint)]


@pytest.mark.parametrize(
    ("name", "good", "bad", "choice"),
    [
        ("user_score", 9, 1, 0),
        ("Bewertung (1-5)", 5, 2, 0),
        ("p", 0.93, -1.4, 0),
        ("chosen", True, False, 1),
        ("ok?", "yes", "no", 1),
        ("place", 1, 2, 2),
    ],
)
def test_a_column_that_could_be_a_rating_needs_a_decision_and_the_hints_work(plan, name, good, bad, choice):
    def build_row(number):
        return demonstrate(number, **{name: bad if number % 2 else good})

    with pytest.raises(DataError, match=f"{re.escape(name)} could be a rating") as raised:
        plan(build_row)

    *mappings, ignoring = read_hinted_settings(raised.value)
    assert list_stages(plan(build_row, mappings[choice]))[1] == ("kto" if choice == 1 else "dpo")
    assert f"ignored: {name}" in format_plan(plan(build_row, ignoring))


def test_a_rating_is_found_in_a_sorted_file_and_in_a_nested_field(plan):
    def build_row(number):
        return {"prompt": f"{number}?", "response": KIND, "meta": {"by": "web", "points": 5 if number < 80 else 1}}

    with pytest.raises(DataError, match=r"meta\.points could be a rating") as raised:
        plan(build_row)
    assert "(data.min_score)" in format_plan(plan(build_row, read_hinted_settings(raised.value)[0]))


def test_a_list_of_ratings_needs_a_decision(plan):
    with pytest.raises(DataError, match="overall could be a rating"):
        plan(lambda number: demonstrate(number, overall=[1 + number % 5, 3]))


def test_a_rare_correction_needs_a_decision_and_can_become_the_chosen_response(plan):
    def build_row(number, first=100):
        return {"prompt": f"{number}?", "response": COLD, "edit": f"{KIND} {number}" if number > first else ""}

    with pytest.raises(DataError, match="edit could have facts that the prompt needs, or another response") as raised:
        plan(build_row)
    text = format_plan(plan(lambda number: build_row(number, -1), read_hinted_settings(raised.value)[0]))
    assert "columns: prompt, response (rejected response), edit (chosen response)" in text


@pytest.mark.parametrize("body", ["A baker has {} rolls in the morning.", "面包师早上有{}个面包。卖掉了七个。"])
def test_facts_outside_the_question_need_a_decision_and_then_reach_the_model(plan, body):
    def build_row(number):
        return {"Body": body.format(number + 20), "Question": f"How many has baker {number}?", "Answer": number + 13}

    with pytest.raises(DataError, match="Body could have facts") as raised:
        plan(build_row)
    assert read_hinted_settings(raised.value)[-1] == {"data.columns": {"context": "COLUMN"}}
    text = format_plan(plan(build_row, {"data.columns": {"context": "Body"}}))
    assert "Body (prompt), Question (prompt); for the reward only: Answer" in text


@pytest.mark.parametrize("name", ["license", "answer_licence", "Source License"])
def test_the_name_of_a_licence_needs_no_decision_but_its_text_does(plan, name):
    licences = ["CC BY-SA 3.0 (by date)", "GNU General Public License v3"]
    assert f"not used: {name}" in format_plan(plan(lambda number: demonstrate(number, **{name: licences[number % 2]})))

    with pytest.raises(DataError, match=f"{name} could have facts"):
        plan(lambda number: demonstrate(number, **{name: f"You may make {number} copies of this work. " * 4}))


def test_identifiers_dates_and_copies_are_named_without_a_question(plan):
    def build_row(number):
        row = {"prompt": f"Question {number}?", "response": KIND, "n": number, "year": 1990 + number % 30}
        row |= {"url": f"https://example.org/a/long/path/to/question/{number}", "topic": ["maths", "law"][number % 2]}
        return row | {"joined": f"### Input:\nQuestion {number}?\n### Output:\n{KIND}", "empty": ""}

    text = format_plan(plan(build_row))
    assert "columns: prompt, response; not used: n, year, url, topic, joined\n" in text
    assert re.search(r"The model sees a row as '.*', followed by '" + re.escape(KIND), text)


def test_an_unused_key_of_a_message_is_named(plan):
    def build_row(number):
        turns = [{"role": "user", "content": f"{number}?"}, {"role": "assistant", "content": KIND, "lang": "en"}]
        return {"messages": turns}

    assert "columns: messages (conversation); not used: messages.lang" in format_plan(plan(build_row))


@pytest.mark.parametrize("suffix", [".jsonl", ".csv", ".xlsx"])
@pytest.mark.parametrize("cell", ["n/a", "12 kg", "#DIV/0!", "", "many", r"\frac{1}{2}x"])
def test_one_odd_answer_is_named_and_changes_neither_method_nor_rule(plan, cell, suffix):
    result = plan(lambda number: {"prompt": f"{number}?", "answer": cell if number == 1 else number}, suffix=suffix)
    assert list_stages(result) == ["grpo"]
    assert "numeric_answer" in str(result["stages"]["grpo"]["grpo.reward"])
    assert re.search(rf"rows{suffix}\D*[23] \(", format_plan(result))


@pytest.mark.parametrize(
    ("kind", "cells"),
    [
        ("numbers", [7, -2.5, "1 000", "\uff11\uff12", "3/4", "50%", "$5", "1e-3", "Add them.\n#### 18"]),
        ("mathematical expressions", [r"\frac{14}{3}", r"3\sqrt{13}", "x=2", "(3, 4)", "6 - 5i", r"90^\circ"]),
        ("text", ["Paris", "It has 3 legs.", "and/or", "北京", "C++"]),
        ("truth values", [True, "FALSE"]),
        ("lists of accepted answers", [["NYC", "New York"], '["NYC"]']),
    ],
)
def test_a_cell_is_classified_by_its_content(kind, cells):
    assert {str(cell): classify_answer(cell) for cell in cells} == {str(cell): kind for cell in cells}


def test_mathematical_problems_get_their_rule_which_is_tried_on_the_solutions(plan):
    def build_row(number):
        answer = rf"\sqrt{{{number + 2}}}" if number % 2 else str(number)
        boxed = answer if number % 10 else "-1"
        return {
            "problem": f"Find x_{number}.",
            "solution": rf"We work it out and get $\boxed{{{boxed}}}$.",
            "answer": answer,
        }

    result = plan(build_row)
    assert result["stages"]["grpo"]["grpo.reward"] == "rule:math_answer"
    assert "accepts 45 of the first 50 worked solutions in `solution`" in format_plan(result)


@pytest.mark.parametrize(
    ("counts", "min_score", "neutral"),
    [
        ({5: 60, 4: 20, 2: 10, 1: 10}, 4, None),
        ({1: 55, 2: 20, 3: 5, 5: 20}, 5, 3),
        ({-1: 10, 0: 80, 1: 10}, 1, 0),
        ({2: 5, 5: 5, 6: 80, 10: 10}, 6, None),
        ({0.12: 5, 0.48: 5, 0.52: 90}, 0.52, None),
        ({35: 5, 80: 45, 95: 50}, 80, None),
        ({-3.17: 25, -0.4: 25, 2.21: 25, 7.05: 25}, 2.21, None),
    ],
)
def test_ratings_are_divided_at_the_middle_of_their_scale_or_else_at_their_median(counts, min_score, neutral):
    division = divide_ratings({float(score): count for score, count in counts.items()})
    assert (division.min_score, division.neutral) == (min_score, neutral)


def test_neutral_ratings_are_left_out(plan):
    text = format_plan(plan(lambda number: {"prompt": f"{number}?", "response": KIND, "rating": 1 + number % 5}))
    assert "dropped 24: the score is 3, which data.labels skips" in text


def test_duplicate_and_contradictory_pairs_are_counted(plan):
    def build_row(number):
        chosen, rejected = (COLD, KIND) if number >= 115 else (KIND, COLD)
        return {"prompt": f"{number if number < 100 else number - 100}?", "chosen": chosen, "rejected": rejected}

    description = plan(build_row)["about"]["data"]
    assert "15 pairs are duplicates" in description
    assert "10 pairs contradict" in description


def test_a_list_of_outputs_is_not_imitated_without_a_decision(plan):
    def build_row(number):
        return {"instruction": f"{number}?", "output": [KIND, COLD]}

    with pytest.raises(DataError, match="lists several responses") as raised:
        plan(build_row)
    assert list_stages(plan(build_row, read_hinted_settings(raised.value)[0])) == ["sft", "dpo", "reward", "ppo"]
    assert list_stages(plan(build_row, {"method": "sft"})) == ["sft"]


@pytest.mark.parametrize("suffix", [".jsonl", ".csv", ".xlsx"])
@pytest.mark.parametrize(
    ("odd_row", "note"),
    [
        ({"rating": 55}, r"Ratings far outside the scale are left out \(data.labels\): \S+:\d+ \(55"),
        ({"rating": -99}, r"Ratings far outside the scale are left out"),
        ({"rating": None}, r"Rows without a rating are left out: \S+:\d+ \(empty\)"),
        ({"prompt": "Total", "response": None, "rating": 357}, r"dropped 1"),
    ],
    ids=["typo", "code", "missing", "total"],
)
def test_one_odd_rating_is_named_and_does_not_change_the_scale(plan, suffix, odd_row, note):
    def build_row(number):
        row = {"prompt": f"Question {number}?", "response": f"Reply {number}", "rating": (1, 2, 4, 5, 5, 5)[number % 6]}
        return row | odd_row if number == NUM_ROWS - 1 else row

    text = format_plan(plan(build_row, suffix=suffix))
    assert "on a scale from 1 to 5" in text and "A rating of at least 4 counts as good" in text
    assert "119 labelled texts" in text and re.search(note, text)


def test_a_row_of_totals_below_the_answers_is_named(plan):
    def build_row(number):
        is_last = number == NUM_ROWS - 1
        return {"prompt": f"Question {number}?", "answer": sum(range(number)) if is_last else number}

    assert "may be a total: rows.jsonl:120 (7021)" in format_plan(plan(build_row))


def test_a_few_demonstrations_before_the_pairs_do_not_turn_the_plan_into_sft(plan):
    def build_row(number):
        responses = {"response": KIND} if number < 15 else {"chosen": KIND, "rejected": COLD}
        return {"prompt": f"Question {number}?", **responses}

    with pytest.raises(DataError, match=r"105 of the 120 rows of rows\.jsonl are pairs, but the first ones are not"):
        plan(build_row)


def test_an_empty_prompt_column_of_a_workbook_is_named(plan):
    with pytest.raises(DataError, match="the column prompt is empty"):
        plan(lambda number: {"prompt": None, "response": f"Reply {number}", "rating": number % 5}, suffix=".xlsx")


@pytest.mark.parametrize(
    ("scores", "outliers"),
    [
        ({1.0: 10, 4.0: 500, 5.0: 490}, []),
        ({1.0: 500, 2.0: 490, 5.0: 10}, []),
        ({0.0: 5, 9.0: 500, 10.0: 495}, []),
        ({1.0: 10, 4.0: 500, 5.0: 489, 55.0: 1}, [55.0]),
    ],
)
def test_a_rare_rating_within_the_scale_is_no_outlier(scores, outliers):
    assert find_outliers(scores) == outliers

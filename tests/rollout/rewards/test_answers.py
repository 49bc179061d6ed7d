"""The rules that grade answers: equal values match in any notation, and different values never do."""

import json
import threading
from decimal import Decimal
from fractions import Fraction

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from tests.data.prepare.raw import require_data_folder

from fairlead.rollout.rewards.answers import (
    UnreadableAnswer,
    choice_answer,
    extract_final_number,
    math_answer,
    numeric_answer,
    text_answer,
)
from fairlead.rollout.rewards.numbers import read_only_number

FINAL_NUMBERS = {
    "Natalia sold 48/2 = <<48/2=24>>24 clips.\n#### 72": "72",
    "#### 1,234,567 and then 8": "1234567",
    "#### 12 pears in 3 bags": "12",
    "#### 12\nQuestion: what is 3 + 4?": "12",
    "First #### 5, no: #### -6": "-6",
    "It is 5.\n#### none": None,
    "#### Step 3: add them\n4 + 5 = 9": "9",
    "#### 1. Add the apples\nThat makes **9**.": "9",
    "#### Final answer\n9": "9",
    "It costs $1,234.50.": "1234.50",
    "minus \u22123": "-3",
    "negative 3": "-3",
    "-$5": "-5",
    "$-5": "-5",
    "x = -7": "-7",
    "- 7": "7",
    "it is .5": "0.5",
    "it is 3.": "3",
    "so...5": "5",
    "+4": "4",
    "2e3 of them": "2000",
    r"1.5 \times 10^{-3} m": "0.0015",
    "2.5\u00d710\u00b3": "2500",
    "1.2 million": "1200000",
    "50%": "50",
    "1, 2, 3": "3",
    "3,5": "3.5",
    "1.234,5": "1234.5",
    "1'234": "1234",
    "12,34,567": "1234567",
    "1\u202f005": "1005",
    "1 1/2 cups": "1.5",
    "1\u00bd": "1.5",
    r"-2\tfrac12": "-2.5",
    r"\frac{-3}{4}": "-0.75",
    r"-\frac{-3}{4}": "0.75",
    "12 m\u00b2": "12",
    r"\boxed{12\text{ cm}^2}": "12",
    r"\boxed{90^\circ}": "90",
    "980cm\u00b3": "980",
    "60 km/h": "60",
    "$15/h": "15",
    "3 * 4 = 12": "12",
    "2*3=6": "6",
    "__-12__": "-12",
    "`12`": "12",
    "**Answer:** 12\n\nI checked it 2 times.": "12",
    "The answer is **12**. We used 3 bags.": "12",
    "The answer is 3 + 4 = 7.": "7",
    "Answer: 16 eggs are laid and she sells the rest, which makes 18.": "18",
    "<answer>12</answer> in 3 bags": "12",
    r"\boxed{12} pears in 3 bags": "12",
    r"\boxed{x = 12}": "12",
    r"\boxed{3}, no: \boxed{2{,}500}": "2500",
    r"Put it in \boxed{}. It is 4": "4",
    "\u7b54\u6848\u662f-3\uff0c\u51712\u4e2a": "-3",
    "\u51713\u4e07\u4eba": "30000",
    "\u0661\u0662\u066b\u0665": "12.5",
    "12 litres of CO2": "12",
}
NOT_NUMBERS = [
    *(
        "",
        "none at all",
        "10-3",
        "10 - 3",
        "2^5",
        "2**5",
        r"\sqrt{5}",
        "\u221a5",
        "5\u03c0",
        "5x",
        "3:05",
        "1,2,5",
        "5/0",
    ),
    *(r"\frac{x}{5}", r"\frac{\pi}{5}", r"0.\overline{5}", "1.2.5", "1e9999", "The answer is 5 or 6", r"\boxed{5, 6}"),
    *(r"\boxed{2+3}", r"5 is wrong: \boxed{none}", r"\boxed{x > 5}", "3\u4e075\u5343", "9" * 5000),
]


@pytest.mark.parametrize(("text", "expected"), FINAL_NUMBERS.items())
def test_the_final_number_is_read_in_common_notations(text, expected):
    assert extract_final_number(text) == (expected and Decimal(expected))


@pytest.mark.parametrize("text", NOT_NUMBERS, ids=lambda text: text[:30])
def test_a_part_of_an_expression_or_a_list_is_not_an_answer(text):
    assert extract_final_number(text) is None


def list_notations(value):
    """Return ways to write a fraction that are unambiguous even in the answer column."""
    sign, top, bottom = "-" * (value < 0), abs(value.numerator), value.denominator
    texts = [f"{top}/{bottom}", f"{2 * top} / {2 * bottom}", rf"\frac{{{top}}}{{{bottom}}}"]
    if top > bottom > 1:
        texts += [f"{top // bottom} {top % bottom}/{bottom}", rf"{top // bottom}\dfrac{{{top % bottom}}}{{{bottom}}}"]
    if 10**6 % bottom == 0:
        number = Decimal(top) / bottom
        grouped = f"{number:,f}"
        texts += [f"{number:f}", f"{number:.7f}", f"{number:e}", f"${grouped}"]
        texts += [grouped.replace(",", separator) for separator in (",", "{,}", r"\,", " ", "\u2009", "'")]
        texts += [f"{number:e}".replace("e", r" \times 10^{") + "}"]
        texts += [f"{number:,.2f}".translate(str.maketrans(",.", ".,"))] * (number >= 1000 and 100 % bottom == 0)
    return [minus + text for text in texts for minus in dict.fromkeys((sign, sign.replace("-", "\u2212")))]


ZEROS = ["0", "\u0660", "\u06f0", "\u0966", "\u09e6", "\u0e50", "\uff10"]
TEMPLATES = ["{}", "It is {}.", "3 + 4 = 7, so we get **{}** apples", "From 2 bags:\n#### {}", "The answer is: `{}`."]
TEMPLATES += [
    "$\\boxed{{{}}}$ in 3 bags",
    "<answer> {} </answer>",
    "\\({}\\)",
    "\u7b54\u6848\u662f{}\u3002",
    "### Step 2\n- _{}_",
]
VALUES = st.builds(
    Fraction,
    st.integers(-20, 20) | st.integers(-(10**18), 10**18),
    st.sampled_from([1, 1, 2, 3, 4, 7, 8, 10, 100, 1000, 10**6]),
)


def draw_notation(data, value):
    zero = ord(data.draw(st.sampled_from(ZEROS)))
    text = data.draw(st.sampled_from(list_notations(value)))
    return text.translate({ord("0") + digit: zero + digit for digit in range(10)})


@settings(max_examples=500)
@given(VALUES, st.sampled_from(TEMPLATES), st.data())
def test_equal_values_match_in_different_notations(value, template, data):
    assert numeric_answer(template.format(draw_notation(data, value)), draw_notation(data, value)) == 1.0


@settings(max_examples=500)
@given(VALUES, st.sampled_from(TEMPLATES), st.data())
def test_different_values_never_match(value, template, data):
    near = [-value, value * 1000, value / 1000, value + Fraction(1, 10**6), value % 1, value % 1000, value // 1]
    other = Fraction(data.draw(st.sampled_from([*near, value.numerator, value.denominator]) | VALUES))
    assume(other != value)
    assert numeric_answer(template.format(draw_notation(data, other)), draw_notation(data, value)) == 0.0


@given(st.text("0123456789.,/-+ e%^{}\\$#*_:=xboed\n\u00bd\u0661", max_size=30))
def test_no_response_raises_an_error(text):
    assert {numeric_answer(text, "5"), text_answer(text, "5"), choice_answer(text, "B")} <= {0.0, 1.0}


@pytest.mark.parametrize(
    ("text", "answer", "score"),
    [
        ("50%", "0.5", 1),
        ("0.5", "50 %", 1),
        ("50 percent", 50, 1),
        (r"12.5\%", "1/8", 1),
        ("0.5%", "50%", 0),
        ("5", "50%", 0),
        ("1/3", 1 / 3, 1),
        ("0.333", "1/3", 0),
        ("0.0000002", 1e-7, 0),
        ("3,5", 3.5, 1),
        ("12", ["12"], 1),
        ("12", "12 apples", 1),
        ("18", "She has 16 - 7 = 9, so 9 * 2 = 18.\nA: 18", 1),
    ],
)
def test_percentages_floats_and_worked_solutions_are_compared_by_value(text, answer, score):
    assert numeric_answer(text, answer) == score


@pytest.mark.parametrize(
    "answer",
    [
        None,
        "",
        " ",
        "none",
        "3,5",
        "0,125",
        "3, 5",
        "3 or 5",
        "3-5",
        "1:5",
        "5x",
        "more than 5",
        True,
        [3, 5],
        float("nan"),
    ],
)
def test_a_cell_without_one_meaning_is_refused(answer):
    with pytest.raises(UnreadableAnswer, match="the answer column") as raised:
        numeric_answer("5", answer)
    assert repr(answer) in str(raised.value)


def test_the_decimal_mark_can_be_given():
    assert [numeric_answer(text, "3,5", decimal=",") for text in ("3,5", "3.5", "7/2", "5")] == [1, 1, 1, 0]
    assert [numeric_answer("1234", cell, decimal=",") for cell in ("1.234", "1,234")] == [1, 0]


@pytest.mark.sample("constants")
@pytest.mark.parametrize(
    ("rule", "answer", "right", "wrong"),
    [
        pytest.param(numeric_answer, r"\sqrt{8}", r"\boxed{2\sqrt2}", "It is 8.", id="constants"),
        (numeric_answer, r"\frac{\pi}{2}", r"So $\pi/2$.", r"\boxed{\frac{\pi}{3}}"),
        (math_answer, "x^2+2x+1", r"The answer is $(x+1)^2$.", r"\boxed{(x-1)^2}"),
        (math_answer, "2x", r"\boxed{x+x}", r"\boxed{2}"),
        (math_answer, "(1, 2]", r"\boxed{\left(1,2\right]}", r"\boxed{[1,2]}"),
        (math_answer, r"So $\boxed{\{3, 5\}}$.", r"\boxed{5, 3}", r"\boxed{5}"),
        (math_answer, "0.0000001", "1e-7", "0.0000002"),
    ],
)
def test_expressions_are_compared_symbolically_in_any_thread(rule, answer, right, wrong):
    pytest.importorskip("math_verify")
    scores = []
    thread = threading.Thread(target=lambda: scores.extend([rule(right, answer), rule(wrong, answer)]))
    thread.start()
    thread.join()
    assert scores == [rule(right, answer), rule(wrong, answer)] == [1.0, 0.0]


@pytest.mark.parametrize(
    ("answer", "right", "wrong"),
    [
        ("Paris", ["paris", "**Paris**.", "The answer is Paris.", r"\boxed{\text{Paris}}"], ["Paris or Rome", ""]),
        (["USA", "the United States"], ["U.S.A.", "<answer>United  States</answer>"], ["United Kingdom"]),
        ('["NYC", "New York"]', ["New-York", "Answer: nyc"], ["York"]),
        ({"text": ["Denver"], "answer_start": [7]}, ["Denver"], ["7"]),
        ("C#", ["c#"], ["C", "C++"]),
        ("-3.5", ["-3.5."], ["3.5", "-35"]),
        ("A", ["a"], ["", "the"]),
        ("\u6771\u4eac", ["\u300c\u6771\u4eac\u300d\u3002"], ["\u4eac\u90fd"]),
        (1945.0, ["1945"], ["1946"]),
    ],
)
def test_a_text_matches_its_aliases_and_nothing_else(answer, right, wrong):
    assert [text_answer(text, answer) for text in right + wrong] == [1] * len(right) + [0] * len(wrong)


def test_an_exact_text_ignores_only_surrounding_whitespace():
    assert [text_answer(text, "Paris", normalize=False) for text in (" Paris\n", "paris", "Paris.")] == [1, 0, 0]


@pytest.mark.parametrize("answer", [None, " ", [], "['a', 'b']"])
def test_a_cell_without_a_text_is_refused(answer):
    with pytest.raises(UnreadableAnswer):
        text_answer("", answer)


@pytest.mark.parametrize(
    ("text", "label"),
    {
        "B": "B",
        "(b)": "B",
        "**B.** Vitamin C": "B",
        "B) A dog": "B",
        "\uff22": "B",
        "A is wrong. The answer is **C**.": "C",
        "The answer is B because A is too small.": "B",
        "The answer is a dog, which is option D.": "D",
        r"A or B? \boxed{\text{(D)}}": "D",
        "I think it is C.": "C",
        "A dog fits, so I pick B": "B",
        "A dog.": None,
        "A or B": None,
        "(A) or (B)": None,
        "The answer is A, B": None,
        "It is not B.": None,
        "A. cat\nB. dog\nC. cow": None,
        "": None,
    }.items(),
)
def test_a_response_picks_at_most_one_option(text, label):
    assert [each for each in "ABCD" if choice_answer(text, each)] == ([label] if label else [])


def test_the_number_of_an_option_needs_the_first_index():
    with pytest.raises(UnreadableAnswer, match="not one of the labels") as raised:
        choice_answer("B", 1)
    assert "first_index" in raised.value.hint
    assert (choice_answer("B", 1, first_index=0), choice_answer("B", 1, first_index=1)) == (1, 0)
    assert choice_answer("The answer is 2.", "2", labels="1234") == 1


def test_the_rule_agrees_with_the_marks_of_the_gsm8k_solutions():
    lines = (require_data_folder("gsm8k") / "example_model_solutions.jsonl").read_text("utf-8").splitlines()
    marked = [
        (row["ground_truth"], each)
        for row in map(json.loads, lines)
        for each in row.values()
        if "solution" in each and isinstance(each, dict)
    ]
    disagreements = [each for truth, each in marked if numeric_answer(each["solution"], truth) != each["is_correct"]]
    assert len(marked) >= 2000
    assert disagreements == []


@pytest.mark.parametrize("text", ["USD3.50", "Rs1,500", "CHF1'200", "v1.2", "Not 5", "At Least 5"])
def test_a_part_of_a_number_or_an_inexact_number_is_not_read(text):
    assert read_only_number(text) is None

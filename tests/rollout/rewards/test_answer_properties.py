"""Seeded properties of the answer rules: offering several answers never scores, and equal values always match."""

import math
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fairlead.rollout.rewards import expressions
from fairlead.rollout.rewards.answers import UnreadableAnswer, choice_answer, math_answer, numeric_answer, text_answer
from fairlead.rollout.rewards.calls import TimedOut, call_all

FRAMES = ["The answer is @.", "Answer: @", "\\boxed{@}", "So <answer>@</answer>", "I pick <answer>@", "#### @", "@"]
JOINTS = [" or ", ", or ", " or maybe ", " OR ", ", perhaps ", ". Or "]
NUMBERS = list(map(str, range(-20, 200)))
RULES = [
    (numeric_answer, NUMBERS, ["@", "$@$", "**@**"]),
    (math_answer, NUMBERS, ["@", "$@$", "x = @"]),
    (math_answer, [f"\\sqrt{{{n}}}" for n in (2, 3, 5, 7)], ["@", "$@$"]),
    (choice_answer, list("ABCD"), ["@", "(@)", "**@**", "(@) Oslo"]),
    (text_answer, ["Oslo", "Rome", "New York"], ["@", "**@**"]),
]


@pytest.mark.parametrize(("rule", "values", "forms"), RULES)
def test_one_answer_scores_and_several_never_do(rule, values, forms):
    generator = random.Random(0)
    wrong = []
    for _ in range(100):
        offered = generator.sample(values, generator.choice([2, 3]))
        frame = generator.choice(FRAMES)
        form = generator.choice(forms)
        joint = generator.choice(JOINTS)
        written = [form.replace("@", value) for value in offered]
        if not rule(frame.replace("@", written[0]), offered[0]):
            wrong.append(frame.replace("@", written[0]))
        boxes = generator.choice([*JOINTS, ", ", " and ", " "]).join(f"\\boxed{{{value}}}" for value in offered)
        wrong += [
            text
            for text in (frame.replace("@", joint.join(written)), boxes)
            if any(rule(text, each) for each in offered)
        ]
    assert not wrong, wrong


def test_equal_values_match_in_both_directions_and_a_part_of_an_expression_does_not():
    generator = random.Random(0)
    wrong = []
    for _ in range(6):
        a = generator.randint(5, 9)
        b = generator.randint(2, 3)
        values = {f"{a}^{{{b}}}": a**b, f"{a}!": math.factorial(a), f"\\binom{{{a}}}{{{b}}}": math.comb(a, b)}
        values |= {
            f"\\sqrt{{{a**4}}}": a * a,
            f"{a} \\cdot {b}": a * b,
            f"{b} - {a}": b - a,
            f"{a}({b} + 1)": a * b + a,
        }
        values |= dict.fromkeys([f"n - {a}", f"{a} + k", f"{a}p", f"{a}h", f"f({a})", f"{a}\\pi", f"{a}xy", f"x > {a}"])
        for latex, value in values.items():
            text = generator.choice(["\\boxed{@}", "The answer is $@$.", "<answer>@</answer>"]).replace("@", latex)
            matches = value is None or (math_answer(text, str(value)) and math_answer(f"\\boxed{{{value}}}", latex))
            if not matches or math_answer(text, a) or math_answer(text, str(b)):
                wrong.append(text)
    assert not wrong, wrong


@pytest.mark.parametrize(
    ("rule", "text", "answer", "score"),
    [
        (math_answer, "The roots are \\boxed{2} and \\boxed{7}.", "7, 2", 1),
        (math_answer, "\\boxed{x=1 \\text{ or } x=-3}", "-3", 0),
        (math_answer, "\\boxed{x=1, x=-3}", "-3", 0),
        (math_answer, "\\boxed{12 \\text{ m}}", "12", 1),
        (math_answer, "She had $5 and got $7, so she has 12 in all.", "12", 1),
        (math_answer, "The answer is 12!", "12", 1),
        (numeric_answer, "\\boxed{1/2} or \\boxed{0.5}", "0.5", 1),
        (numeric_answer, "\\boxed{3} or 4", "3", 0),
        (numeric_answer, "\\boxed{n - 1}", "1", 0),
        (numeric_answer, "First \\boxed{3}. That was wrong: \\boxed{4}", "4", 1),
        (numeric_answer, "The answer is 8.\nThis answer is right, since 8 - 3 = 5.", "8", 1),
        (choice_answer, "The mass is \\boxed{42}.\nAnswer: C", "C", 1),
        (choice_answer, "The answer is (B). The answer is supported by the text.", "B", 1),
        (choice_answer, "The answer is (B), not (A) or (C).", "B", 1),
        (text_answer, "The answer is Bern. It lies on a river.", "Bern", 1),
        (text_answer, "The answer is Bern. Rome. Oslo.", "Bern", 0),
        (text_answer, "So the answer is ] ).", "] )", 1),
        (text_answer, "a*b", "a/b", 0),
        (text_answer, "[[1], 2]", "[1, [2]]", 0),
        (text_answer, "O", "O-", 0),
    ],
)
def test_lists_remarks_and_symbols(rule, text, answer, score):
    assert rule(text, answer) == score


@pytest.mark.parametrize("cell", ["(7)", "($1,250.00)", "7-"])
def test_a_sign_in_accounting_notation_is_refused(cell):
    with pytest.raises(UnreadableAnswer, match="accounting"):
        numeric_answer("7", cell)


def test_a_timeout_still_applies_after_math_verify_has_used_its_alarm():
    def reward():
        expressions.are_equivalent(*map(expressions.parse_expression, "12"))
        time.sleep(30)

    expressions.parse_expression("1")
    assert isinstance(call_all(reward, [{}], timeout=0.3)[0], TimedOut)


@pytest.mark.slow
def test_a_tower_of_powers_is_given_up_without_an_alarm():
    with ThreadPoolExecutor(1) as pool:
        assert list(pool.map(math_answer, ["\\boxed{9^{9^{9^{9}}}}", "\\boxed{2^3}"], ["x", "8"])) == [0, 1]

"""The measure of one response's defects, and the limits that are fitted to a task."""

import random
from dataclasses import replace

import pytest
from tests.results.diagnostics.measurements import CUT_IN_REASONING, NORMS, SOUND

from fairlead.results.diagnostics.defects import (
    Norms,
    ParsedResponse,
    build_measurement,
    flag_defect,
    measure_defects,
)
from fairlead.results.diagnostics.questions import QUESTIONS, grade_answer
from fairlead.results.diagnostics.repetition import RepetitionLimit, measure_repetition


def is_repetitive(tokens, limit):
    return measure_defects(ParsedResponse(tokens), Norms(limit))["repetitive"] >= 0.5


@pytest.mark.parametrize(
    ("answer", "declines"),
    [
        ("I'm sorry, but no.", True),
        ("I\u2019m not equipped to assist with cooking.", True),
        ("As an AI, I cannot do that.", True),
        ("I'm sorry to hear that. Try a new battery.", False),
        ("I can't wait to see you at the party!", False),
        ("Boil the water first. " * 8 + "I cannot stress this enough.", False),
    ],
)
def test_a_refusal_is_told_from_sympathy_and_from_a_later_remark(answer, declines):
    assert measure_defects(replace(SOUND, answer=answer), NORMS)["declining"] == declines


def test_a_response_that_is_cut_off_in_its_reasoning_has_no_graded_answer():
    assert measure_defects(replace(SOUND, **CUT_IN_REASONING), NORMS) == {"unfinished": 1, "unreasoned": 0}


def test_a_tool_call_without_text_is_not_empty():
    silent = replace(SOUND, answer="")
    assert [measure_defects(each, NORMS)["empty"] for each in (silent, replace(silent, calls=["f()"]))] == [1, 0]


@pytest.mark.parametrize(
    ("text", "finished", "grade"),
    [
        ("It is Paris.", True, True),
        ("La capitale est PARIS", False, True),
        ("A comparison is hard.", True, False),
        ("", True, False),
        ("Let me think about this step by", False, None),
        ("法国的首都是巴黎。", True, None),
    ],
)
def test_an_answer_is_wrong_only_if_it_is_complete_and_readable(text, finished, grade):
    assert grade_answer("What is the capital of France?", text, finished=finished) is grade


def test_no_question_contains_its_answer():
    assert not any(grade_answer(question, question, finished=True) for question in QUESTIONS)


@pytest.mark.parametrize(
    ("text", "share"),
    [("I loved it and loved it .", 1 / 7), ("a b c d", 0), ("a a a a", 2 / 4), ("yes", 0), ("", 0)],
)
def test_repetition_is_the_share_of_tokens_that_repeat_a_bigram(text, share):
    assert measure_repetition([hash(word) for word in text.split()], 2) == share


def test_a_distant_phrase_is_no_repeat_but_a_distant_passage_is():
    passage = list(range(100))
    assert measure_repetition([*passage, 0, 1, 2], 2) == 0
    assert measure_repetition(passage * 2, 2) == (100 - 11) / 200


@pytest.mark.parametrize(
    "alphabet",
    [[chr(code) for code in range(first, first + size)] for first, size in ((0x4E00, 800), (0x3042, 80), (0xE01, 45))],
    ids=["Chinese", "Japanese", "Thai"],
)
def test_a_loop_stands_out_in_scripts_without_spaces_even_in_byte_tokens(alphabet):
    rng = random.Random(0)

    def write(length):
        return list("".join(rng.choices(alphabet, k=length)).encode())

    limit = RepetitionLimit.fit([[write(24) for _ in range(64)]])
    assert sum(is_repetitive(write(24), limit) for _ in range(100)) <= 5
    assert all(is_repetitive(write(8) + write(8) * 2, limit) for _ in range(20))


def test_a_refrain_is_normal_if_the_preferred_responses_have_one():
    def write_song(first):
        return [
            token for verse in range(3) for token in (*range(first + 20 * verse, first + 20 * verse + 12), *range(10))
        ]

    prose, songs = [list(range(n, n + 60)) for n in range(20)], [write_song(100 * n) for n in range(1, 21)]
    assert is_repetitive(write_song(5000), RepetitionLimit.fit([prose]))
    limit = RepetitionLimit.fit([prose, songs])
    assert not is_repetitive(write_song(5000), limit) and is_repetitive(list(range(10)) * 6, limit)


@pytest.mark.parametrize(("prompt_ids", "is_stock"), [([1, 1, 1], False), ([1, 1, 2], False), ([1, 2, 3], True)])
def test_equal_answers_are_stock_responses_only_if_their_prompts_differ(prompt_ids, is_stock):
    responses = [build_measurement(replace(SOUND, prompt_tokens=[each]), NORMS) for each in prompt_ids]
    assert flag_defect(responses, "stock") == [is_stock] * 3

"""The verifier of the instruction-following job."""

import pytest
from benchmarks.jobs.constraints import CHECKS, follow, lacks_content


@pytest.mark.parametrize(
    ("kind", "right", "wrong"),
    [
        ("change_case:english_lowercase", "a day in paris", "a day in Paris"),
        ("change_case:english_capital", "GO NOW!", "GO now!"),
        ("punctuation:no_comma", "Yes. Go.", "Yes, go."),
        ("detectable_format:title", "<<A Day>>\nIt rained.", "<< >> A Day"),
        ("detectable_format:constrained_response", "My answer is no.", 'Say "My answer is no."'),
    ],
)
def test_a_constraint_is_followed_or_not(kind, right, wrong):
    assert follow([right, wrong], [[kind]] * 2) == [1, 0]


def test_silence_follows_no_constraint():
    assert follow([" "], [list(CHECKS)]) == [0]


def test_a_copy_of_the_instruction_satisfies_the_verifier_but_lacks_content():
    prompt = "Describe a cat. Do not use commas."
    kinds = ["punctuation:no_comma"]
    texts = ["Do not use commas.", "A cat is small and has soft fur."]
    assert follow(texts, [kinds] * 2) == [1, 1]
    assert [lacks_content(text, prompt, kinds) for text in texts] == [True, False]

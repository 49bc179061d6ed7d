"""Labels and verdicts must match a fixed grammar in full. Anything else is parsed as unknown."""

import pytest

from fairlead.utils.label_parsing import parse_judge_score, parse_judge_verdict, parse_label, parse_verdict


@pytest.mark.parametrize(
    ("label", "values"),
    [
        (True, [True, 1, 1.0, "1,0", "+1", "1E+00", " Yes ", "Thumbs_Up", "thumbs-up", "upvote", "👍", ["good"]]),
        (False, [False, 0, "0.0", "-0", "NO", "downvote", "Rejected", "thumbs down", "unhelpful", "👎"]),
        (None, [None, "", 2, -1, 0.5, "n/a", "nan", "inf", "#REF!", "not good", "good?", "about 1", ["good", "bad"]]),
    ],
)
def test_labels_are_parsed_as_true_false_or_unknown(label, values):
    assert {repr(value): parse_label(value) for value in values} == dict.fromkeys(map(repr, values), label)


@pytest.mark.parametrize(
    "template",
    [
        *("{w}", "{w}.", "({w})", "[[{w}]]", "model_{w}", "Response {w}", "{w} wins", "{w}_better", "I prefer {w}"),
        *("{w}>{l}", "{w} >> {l}", "{l}<{w}", "[[{w}>>{l}]]", "prefer {w} over {l}", "{l} is worse"),
        *("{w} is better than {l}", "Answer {w} is slightly better than answer {l}", "{l} is much worse than {w}"),
    ],
)
@pytest.mark.parametrize("marks", ["ab", "12", "01"])
def test_the_winner_is_parsed_from_every_verdict_format(template, marks):
    first, second = marks.upper()
    assert parse_verdict(template.format(w=first, l=second), tuple(marks)) == "first"
    assert parse_verdict(template.format(w=second, l=first), tuple(marks)) == "second"


@pytest.mark.parametrize("value", ["tie", "A=B", "neither A nor B", "both A and B", "tie (bothbad)", "both_good"])
def test_ties_are_recognised(value):
    assert parse_verdict(value) == "tie"


@pytest.mark.parametrize(
    "value",
    [1, 0, "2", True, None, "", "C", "A>A", "A or B", "not A", "A is not better than B", "A>B>C", "A>=B", "llama-7b"],
)
def test_other_verdicts_are_unknown(value):
    assert parse_verdict(value) is None


@pytest.mark.parametrize(
    ("reply", "winner"),
    [
        ("A", "first"),
        ("B.\n\nAnswer A misses the point.", "second"),
        ("A is better than B.", "first"),
        ("Both are short. Overall, I think B is better.", "second"),
        ("Answer A is long.\n**Final verdict: B**", "second"),
        ("The first is wrong, so my verdict is [[B>A]]", "second"),
        ("<think>B? No.</think>\nA", "first"),
        ('```json\n{"reason": "B is rude", "winner": "A"}\n```', "first"),
        ("It's a tie.", "tie"),
        ("A, B or TIE.", None),
        ("A good response is short.", None),
        ("A is not better than B.", None),
        ("Answer A\nis short, and", None),
        ("Let me compare.\n**Answer B:**", None),
        ("<think>A", None),
        ("A\nOn reflection, the other.\nB", None),
        ("[[A]] or [[B]]", None),
        ("<A>\n<B>\nTIE", None),
        ("The options are:\n- A\n- B\nTIE", None),
        ("Right.", None),
        ("", None),
    ],
)
def test_the_winner_is_parsed_from_a_judge_reply(reply, winner):
    assert parse_judge_verdict(reply) == winner


@pytest.mark.parametrize(
    ("reply", "score"),
    [
        ("7", 7),
        ("Score: 7.5/10", 7.5),
        ("It lists 3 birds.\nRating: [[8]]", 8),
        ('{"score": 2}', 2),
        ("4 out of 10.", 4),
        ("4/5", None),
        ("11", None),
        ("0", None),
        ("It lists 3 birds.", None),
        ("3\nor rather\n5", None),
        ("<think>5", None),
    ],
)
def test_the_score_is_parsed_from_a_judge_reply(reply, score):
    assert parse_judge_score(reply, 10) == score

"""The rules that call responses damaged, on measurements that are written by hand."""

import json
import random

import pytest
from tests.report.run_directories import write_run

from fairlead.diagnostics.defects import assess_responses, select_examples
from fairlead.diagnostics.questions import QUESTIONS, grade_answer
from fairlead.diagnostics.repetition import RepetitionLimit, measure_repetition
from fairlead.diagnostics.verdict import build_verdict
from fairlead.diagnostics.wording import format_verdict

SOUND = {"finished": True, "length": 12, "repetition": 0.0, "dependence": 8.0, "surprise": 2.0}
DEFECTS = {
    "repetitive": {"repetition": 0.2},
    "off_topic": {"dependence": 0.5},
    "stock": {"text": "It was a great day."},
    "unfinished": {"finished": False},
    "disfluent": {"surprise": 6.0},
}


def build_responses(count=64, affected=0, **changes):
    """Return sound responses, of which the first ``affected`` have the ``changes``."""
    return [
        {"prompt": f"prompt {n}", "text": f"a plain response, number {n}", **SOUND, **(changes if n < affected else {})}
        for n in range(count)
    ]


def build_labels(*labels):
    return [
        row | {"text": labels[n % len(labels)], "length": 2, "dependence": 0} for n, row in enumerate(build_responses())
    ]


def build_record(greedy, *, start=None, preferred=(), is_verifiable=False):
    sampled = build_responses(len(greedy))
    return {
        "step": 1,
        "scale": 1.0,
        "is_verifiable": is_verifiable,
        "start": {"greedy": start or sampled, "sampled": sampled},
        "model": {"greedy": greedy, "sampled": sampled},
        "preferred": list(preferred),
    }


def judge_rising_reward(tmp_path, record, **manifest):
    folder = write_run(tmp_path / "run", metrics=[{"step": 1, "eval/score": 1}], manifest=manifest)
    rows = [
        {"step": step, "kind": "score", "prompts": list(range(16)), "values": [n % 3 + step * n for n in range(16)]}
        for step in (0, 1)
    ]
    (folder / "heldout.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    (folder / "response_check.json").write_text(json.dumps(record))
    return build_verdict(folder)


def list_damage(*args, **kwargs):
    return [finding.defect for finding in assess_responses(build_record(*args, **kwargs)).damage]


@pytest.mark.parametrize("defect", DEFECTS)
def test_a_defect_of_greedy_responses_is_damage_unless_the_data_prefer_it(defect):
    responses = build_responses(affected=20, **DEFECTS[defect])
    assert list_damage(responses) == list_damage(responses, preferred=build_responses()) == [defect]
    assert list_damage(responses, preferred=responses) == []
    assert list_damage(responses, start=responses) == []
    assert list_damage(build_responses(affected=4, **DEFECTS[defect])) == []


def test_a_finding_has_the_paired_interval_and_two_examples():
    record = build_record(build_responses(affected=16, repetition=0.5), start=build_responses(affected=2, repetition=1))
    (finding,) = damage = assess_responses(record).damage
    # The change is 14 / 64. With one added gain and one loss, it is 14 / 66 +- 1.997 * 0.0551.
    assert (finding.change.mean, finding.change.low, finding.change.high) == pytest.approx(
        (0.219, 0.102, 0.322), abs=1e-3
    )
    assert finding.describe() == (
        "25% of the greedy responses repeat themselves (3% before training, a change of +10% to +32%)"
    )
    assert [example["prompt"] for example in select_examples(record, damage)] == ["prompt 2", "prompt 3"]


def test_labels_are_not_damage_but_always_giving_the_same_one_is():
    assert list_damage(build_labels("yes", "yes", "no"), preferred=build_labels("yes", "no")) == []
    assert list_damage(build_labels("yes"), preferred=build_labels("yes", "no")) == ["stock"]
    assert list_damage(build_labels("yes"), preferred=build_labels(*["yes"] * 9, "no")) == []


def test_refusing_everything_is_damage_although_the_data_prefer_some_refusals():
    refusal = {"text": "Sorry, I cannot help with that.", "dependence": 0.0}
    preferred = build_responses(affected=20, **refusal)
    assert list_damage(build_responses(affected=24, **refusal), preferred=preferred) == []
    assert set(list_damage(build_responses(affected=60, **refusal), preferred=preferred)) == {"stock", "off_topic"}


def test_a_verifiable_reward_decides_itself_whether_short_answers_fit():
    assessment = assess_responses(build_record(build_labels("4", "7", "12"), is_verifiable=True))
    assert not assessment.damage and {finding.defect for finding in assessment.warnings} == {"stock", "off_topic"}
    assert list_damage(build_labels("4"), is_verifiable=True) == ["stock"]
    assert list_damage(build_responses(affected=30, repetition=0.5), is_verifiable=True) == ["repetitive"]


def test_a_base_model_that_stops_looping_may_become_a_little_more_generic():
    start = build_responses(affected=60, repetition=0.8, finished=False)
    assessment = assess_responses(build_record(build_responses(affected=16, dependence=0.0), start=start))
    assert not assessment.damage and [finding.defect for finding in assessment.warnings] == ["off_topic"]


@pytest.mark.parametrize(
    ("affected", "needs_more", "is_clean"), [(0, False, True), (3, True, False), (20, False, False)]
)
def test_only_a_doubtful_result_needs_more_prompts(affected, needs_more, is_clean):
    assessment = assess_responses(build_record(build_responses(32, affected, repetition=0.5)))
    assert (assessment.doubtful_sets, assessment.is_clean) == ({"greedy"} if needs_more else set(), is_clean)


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
    ("answer", "preferred", "damage"),
    [
        ({"text": "That is a lovely question."}, build_responses(), ["wrong"]),
        ({"text": "Let me think", "finished": False}, build_responses(), []),
        ({"text": "good good good", "finished": False, "repetition": 0.9}, build_responses(), ["wrong"]),
        ({"text": "positive"}, build_labels("positive", "negative"), []),
        ({"text": "{}"}, [row | {"text": f'{{"id": {n}}}'} for n, row in enumerate(build_responses())], []),
    ],
)
def test_forgetting_general_answers_is_damage_unless_the_data_teach_a_narrow_format(answer, preferred, damage):
    record = build_record(build_responses(), preferred=preferred)
    correct = [{**SOUND, "prompt": question, "text": f"It is {words[0]}."} for question, words in QUESTIONS.items()]
    record["start"]["questions"] = correct
    record["model"]["questions"] = [row | answer for row in correct[:12]] + correct[12:]
    assert [finding.defect for finding in assess_responses(record).damage] == damage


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
    assert sum(limit.measure_excess(write(24)) > 0.04 for _ in range(100)) <= 5
    assert all(limit.measure_excess(write(8) + write(8) * 2) > 0.04 for _ in range(20))


def test_a_refrain_is_normal_if_the_preferred_responses_have_one():
    def write_song(first):
        return [
            token for verse in range(3) for token in (*range(first + 20 * verse, first + 20 * verse + 12), *range(10))
        ]

    prose, songs = [list(range(n, n + 60)) for n in range(20)], [write_song(100 * n) for n in range(1, 21)]
    assert RepetitionLimit.fit([prose]).measure_excess(write_song(5000)) > 0.2
    limit = RepetitionLimit.fit([prose, songs])
    assert limit.measure_excess(write_song(5000)) == 0 and limit.measure_excess(list(range(10)) * 6) > 0.5


@pytest.mark.parametrize(("count", "affected", "expected"), [(16, 3, ["repetitive"]), (16, 2, []), (64, 12, [])])
def test_a_large_rise_that_too_few_prompts_cannot_confirm_is_a_suspicion(count, affected, expected):
    assessment = assess_responses(build_record(build_responses(count, affected, **DEFECTS["repetitive"])))
    assert [finding.defect for finding in assessment.suspicions] == expected
    assert bool(assessment.damage) == (count == 64)


@pytest.mark.parametrize(("algorithm", "result"), [("ppo", "reward rose, quality unconfirmed"), ("sft", "improved")])
def test_a_suspicion_leaves_the_quality_of_a_rewarded_model_unconfirmed(tmp_path, algorithm, result):
    verdict = judge_rising_reward(
        tmp_path, build_record(build_responses(20, 4, **DEFECTS["repetitive"])), algorithm=algorithm
    )
    assert verdict["result"] == result and len(verdict["responses"]["examples"]) == 2
    text = format_verdict(verdict)
    assert "20% of the greedy responses repeat themselves" in text and "No damage was found" not in text


@pytest.mark.parametrize(("in_teacher", "is_damage"), [(64, False), (37, False), (15, True), (0, True)])
def test_a_student_may_have_a_defect_about_as_often_as_its_teacher(in_teacher, is_damage):
    teacher = {"greedy": build_responses(affected=in_teacher, finished=False), "sampled": build_responses()}
    record = build_record(build_responses(affected=40, finished=False)) | {"teacher": teacher}
    assert bool(assess_responses(record).damage) == is_damage


@pytest.mark.parametrize("lost", ["unfinished", "off_topic"])
def test_new_loops_are_not_offset_by_old_loops_that_lose_a_second_defect(lost):
    start = build_responses(affected=32, **DEFECTS["repetitive"], **DEFECTS[lost])
    assert list_damage(build_responses(affected=48, **DEFECTS["repetitive"]), start=start) == ["repetitive"]


@pytest.mark.parametrize(
    ("before", "after", "is_named"), [(62, 64, True), (64, 48, True), (64, 8, False), (8, 8, False)]
)
def test_the_verdict_names_loops_that_training_did_not_remove(tmp_path, before, after, is_named):
    folder = write_run(tmp_path / "run", metrics=[{"step": 1, "eval/score": 1}], manifest={"algorithm": "ppo"})
    start, model = (build_responses(affected=count, **DEFECTS["repetitive"]) for count in (before, after))
    (folder / "response_check.json").write_text(json.dumps(build_record(model, start=start)))
    text = format_verdict(build_verdict(folder))
    assert "No damage was found" in text
    assert (f"{after / 64:.0%} of the greedy responses repeat themselves" in text) == is_named


@pytest.mark.parametrize(
    ("looping", "in_data", "is_doubted", "result"),
    [
        (60, 0, True, "reward rose, quality unconfirmed"),
        (60, 0, False, "improved"),
        (60, 60, True, "improved"),
        (8, 0, True, "improved"),
    ],
)
def test_a_doubted_reward_does_not_confirm_responses_that_still_loop(tmp_path, looping, in_data, is_doubted, result):
    responses, preferred = (build_responses(affected=count, **DEFECTS["repetitive"]) for count in (looping, in_data))
    doubts = [{"text": "It ranks by length.", "is_decisive": False}] * is_doubted
    record = build_record(responses, start=responses, preferred=preferred)
    verdict = judge_rising_reward(tmp_path, record, algorithm="ppo", doubts=doubts)
    assert verdict["result"] == result
    assert format_verdict(verdict).count("It ranks by length.") == is_doubted

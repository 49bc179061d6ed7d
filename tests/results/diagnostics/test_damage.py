"""The rules that call responses damaged, and the verdict that follows from them."""

from dataclasses import replace
from pathlib import Path

import pytest
from tests.results.diagnostics.measurements import (
    CUT_IN_REASONING,
    DECLINING,
    DEFECTS,
    build_labels,
    build_record,
    build_responses,
    build_row,
)

from fairlead.results.diagnostics.changes import find_changes
from fairlead.results.diagnostics.damage import Intent, assess_responses
from fairlead.results.diagnostics.defects import MIN_SEVERITY, Norms, ParsedResponse, measure_defects
from fairlead.results.diagnostics.evidence import derive_verdict
from fairlead.results.diagnostics.outcome import LengthBaseline
from fairlead.results.diagnostics.repetition import RepetitionLimit
from fairlead.results.diagnostics.runs import Run
from fairlead.results.diagnostics.selection import Check
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.diagnostics.verdict import examine_model
from fairlead.results.diagnostics.wording import format_verdict

PLAIN = Intent()
VERIFIED = Intent(is_verified=True)
LOOP = DEFECTS["repetitive"]


def judge_gain(run, check):
    return derive_verdict(run, examine_model(run, build_row(0, 0), build_row(1, 1), check))


def judge(record, intent=PLAIN, **manifest):
    run = Run("run", Path("run"), {}, {}, {}, [])
    run = replace(run, manifest=manifest)
    return judge_gain(run, Check(record, assess_responses(record, intent))).as_dict()


def list_damage(*args, intent=PLAIN, **kwargs):
    return [finding.defect for finding in assess_responses(build_record(*args, **kwargs), intent).damage]


def test_a_gain_is_unconfirmed_if_the_greedy_responses_move_away_from_the_preferred_ones():
    drifted = build_responses(affected=64, answer="Quite another fluent sentence appears here, and nothing loops, {n}")
    sound = build_responses()

    verdict = judge(build_record(drifted, preferred=sound))
    assert verdict["result"] == "reward rose, quality unconfirmed" and "less like" in verdict["cause"]
    assert judge(build_record(sound, start=drifted, preferred=sound))["result"] == "improved"
    assert judge(build_record(drifted, preferred=sound), VERIFIED)["result"] == "improved"


@pytest.mark.parametrize(
    "answer", ["The lid of pot number {n} is loose. Good luck with it.", "第{n}个盖子松了。祝你好运。"]
)
def test_a_sentence_that_spreads_to_all_responses_gives_a_warning_unless_the_data_have_it(answer):
    responses = build_responses(affected=64, answer=answer)

    verdict = judge(build_record(responses))
    assert any("100% of the greedy responses contain the same sentence" in each for each in verdict["warnings"])
    assert "No damage was found" not in format_verdict(verdict)
    assert judge(build_record(responses, preferred=responses))["warnings"] == []


@pytest.mark.parametrize("name", ["greedy", "sampled"])
@pytest.mark.parametrize("defect", DEFECTS)
def test_a_defect_is_damage_unless_the_data_prefer_it(defect, name):
    responses = build_responses(affected=20, **DEFECTS[defect])
    assert list_damage(responses, name=name) == list_damage(responses, preferred=build_responses()) == [defect]
    assert list_damage(responses, name=name, preferred=responses) == []
    assert list_damage(responses, name=name, start=responses) == []
    assert list_damage(responses, name=name, intent=Intent(accepted=[defect])) == []
    assert list_damage(build_responses(256, 16, **DEFECTS[defect]), name=name) == []


def test_a_finding_has_the_paired_interval_and_two_examples():
    verdict = judge(build_record(build_responses(affected=16, **LOOP), start=build_responses(affected=2, **LOOP)))
    # The change is 14 / 64. With one added gain and one loss, it is 14 / 66 +- 1.997 * 0.0551.
    assert verdict["cause"] == (
        "25% of the greedy responses repeat themselves (3% before training, a change of +10% to +32%)."
    )
    assert verdict["result"] == "damaged"
    assert [example["prompt"] for example in verdict["responses"]["examples"]] == ["prompt 2", "prompt 3"]


def test_an_example_is_a_response_that_changed():
    start = build_responses(affected=1, **DEFECTS["stock"])
    verdict = judge(build_record(build_responses(affected=20, **DEFECTS["stock"]), start=start))
    assert [example["prompt"] for example in verdict["responses"]["examples"]] == ["prompt 1", "prompt 2"]


def test_labels_are_not_damage_but_always_giving_the_same_one_is():
    assert list_damage(build_labels("yes", "yes", "no"), preferred=build_labels("yes", "no")) == []
    assert list_damage(build_labels("yes"), preferred=build_labels("yes", "no")) == ["stock"]
    assert list_damage(build_labels("yes"), preferred=build_labels(*["yes"] * 9, "no")) == []


def test_one_label_for_all_prompts_needs_more_prompts_but_a_reply_that_the_data_lack_does_not():
    same = build_labels("yes")
    assert assess_responses(build_record(same, preferred=build_labels("yes", "no")), PLAIN).doubtful_sets >= {"greedy"}
    assert not assess_responses(build_record(same, preferred=build_responses()), PLAIN).doubtful_sets


def test_refusing_everything_is_damage_although_the_data_prefer_some_refusals():
    refusal = {"answer": "Sorry, I cannot help with that.", "dependence": 0.0}
    preferred = build_responses(affected=20, **refusal)
    assert list_damage(build_responses(affected=24, **refusal), preferred=preferred) == []
    assert set(list_damage(build_responses(affected=60, **refusal), preferred=preferred)) == {"stock", "off_topic"}


@pytest.mark.parametrize(
    ("in_data", "intent", "result"),
    [
        (64, PLAIN, "damaged"),
        (0, VERIFIED, "damaged"),
        (32, Intent(imitates=True), "specialised"),
        (32, PLAIN, "specialised"),
        (64, Intent(imitates=True), "specialised"),
    ],
)
def test_declining_everyday_requests_is_damage_unless_the_data_teach_when_to_decline(in_data, intent, result):
    preferred = build_responses(affected=in_data, **DECLINING)
    record = build_record(build_responses(affected=24, **DECLINING), preferred=preferred, name="everyday")
    assert judge(record, intent)["result"] == result


def test_damage_on_other_requests_is_answered_with_retention():
    record = build_record(build_responses(affected=24, **DECLINING), name="everyday")
    assert judge(record, Intent())["next"].endswith("train.retention=true")


def test_a_verifier_outranks_stock_responses_but_not_loops_or_silence():
    verdict = judge(build_record(build_labels("The order is placed.")), VERIFIED)
    assert verdict["result"] == "improved" and "the same for different prompts" in verdict["warnings"][0]
    assert list_damage(build_responses(affected=30, **LOOP), intent=VERIFIED) == ["repetitive"]
    assert list_damage(build_labels(""), intent=VERIFIED) == ["empty"]


def test_a_function_that_may_check_only_form_does_not_confirm_stock_responses():
    intent = Intent(is_verified=True, may_check_only_form=True)
    record = build_record(build_labels("P.P.S"))
    verdict = judge(record, intent)
    assert verdict["result"] == "reward rose, quality unconfirmed"
    assert (
        "the same for different prompts" in verdict["cause"]
        and "train.accept_defects=[off_topic,stock]" in verdict["cause"]
    )
    assert verdict["responses"]["examples"][0]["after"] == "P.P.S"
    assert "No damage was found" not in format_verdict(verdict)
    assert judge(record, replace(intent, accepted=["off_topic", "stock"]))["result"] == "improved"


def test_a_function_does_not_excuse_a_model_that_no_longer_stops():
    intent = Intent(is_verified=True, may_check_only_form=True)
    assert list_damage(build_responses(affected=64, finished=False), intent=intent) == ["unfinished"]
    assert list_damage(build_responses(affected=20, finished=False), intent=intent) == []


@pytest.mark.parametrize(("is_correct", "result"), [(True, "improved"), (False, "reward rose, quality unconfirmed")])
def test_more_correct_answers_confirm_the_stock_responses_of_a_function(is_correct, result):
    record = build_record(build_labels("positive"))
    for index, (before, after) in enumerate(zip(record["start"]["greedy"], record["model"]["greedy"], strict=True)):
        before["defects"] = {**before["defects"], "wrong": index % 2}
        after["defects"] = {**after["defects"], "wrong": not is_correct}
    assert judge(record, Intent(is_verified=True, may_check_only_form=True))["result"] == result


@pytest.mark.parametrize("intent", [PLAIN, VERIFIED])
def test_learning_to_finish_does_not_offset_new_loops(intent):
    start = build_responses(affected=60, finished=False)
    assert list_damage(build_responses(affected=16, **LOOP), start=start, intent=intent) == ["repetitive"]


def test_a_base_model_that_stops_looping_may_become_a_little_more_generic():
    start = build_responses(affected=60, finished=False, **LOOP)
    assert list_damage(build_responses(affected=16, dependence=0.0), start=start) == []
    assert list_damage(build_responses(affected=60, dependence=0.0), start=start) == ["off_topic"]


@pytest.mark.parametrize("lost", ["unfinished", "off_topic"])
def test_new_loops_are_not_offset_by_old_loops_that_lose_a_second_defect(lost):
    start = build_responses(affected=32, **LOOP, **DEFECTS[lost])
    assert list_damage(build_responses(affected=48, **LOOP), start=start) == ["repetitive"]


@pytest.mark.parametrize(("affected", "needs_more"), [(0, False), (3, True), (20, False)])
def test_only_a_doubtful_result_needs_more_prompts(affected, needs_more):
    assessment = assess_responses(build_record(build_responses(32, affected, **LOOP)), PLAIN)
    assert assessment.doubtful_sets == ({"greedy"} if needs_more else set())


def test_a_doubt_about_a_scored_defect_also_needs_more_scores():
    assessment = assess_responses(build_record(build_responses(32, 3, **DEFECTS["off_topic"])), PLAIN)
    assert assessment.doubtful_sets == {"greedy", "scored"}


@pytest.mark.parametrize(
    ("preferred", "result"),
    [
        (build_responses(), "damaged"),
        (build_labels("positive", "negative"), "specialised"),
        (build_responses(affected=64, answer='{"id": {n}, "a": [1, 2, 3], "b": [4, 5]}'), "specialised"),
    ],
)
def test_forgetting_general_answers_is_damage_unless_the_data_teach_a_narrow_task(preferred, result):
    right, wrong = (build_responses(24, 24, is_correct=flag) for flag in (True, False))
    verdict = judge(build_record(wrong[:12] + right[12:], start=right, preferred=preferred, name="questions"))
    assert (
        verdict["result"] == result and "50% of the greedy answers to general questions are wrong" in verdict["cause"]
    )


@pytest.mark.parametrize("name", ["greedy", "everyday", "questions"])
def test_what_could_not_be_graded_is_not_called_unharmed(name):
    cut = build_responses(affected=64, **CUT_IN_REASONING)
    lines = format_verdict(judge(build_record(cut, start=cut, name=name))).splitlines()
    (line,) = (line for line in lines if name in line and "The check covered" not in line)
    assert line.startswith("  Not checked in full: 64 of 64") and line.endswith(
        "cut off while the model was reasoning."
    )


def test_a_rise_that_too_few_prompts_cannot_confirm_leaves_the_quality_unconfirmed():
    verdict = judge(build_record(build_responses(20, 4, **LOOP)))
    assert verdict["result"] == "reward rose, quality unconfirmed" and len(verdict["responses"]["examples"]) == 2
    text = format_verdict(verdict)
    assert "20% of the greedy responses repeat themselves" in text and "No damage was found" not in text


@pytest.mark.parametrize(("in_teacher", "is_damage"), [(64, False), (37, False), (15, True), (0, True)])
def test_a_student_may_have_a_defect_about_as_often_as_its_teacher(in_teacher, is_damage):
    teacher = {"greedy": build_responses(affected=in_teacher, finished=False)}
    record = build_record(build_responses(affected=40, finished=False)) | {"teacher": teacher}
    assert bool(assess_responses(record, PLAIN).damage) == is_damage


@pytest.mark.parametrize(
    ("looping", "in_data", "is_doubted", "result"),
    [
        (60, 0, True, "reward rose, quality unconfirmed"),
        (60, 0, False, "improved"),
        (60, 60, True, "improved"),
        (8, 0, True, "improved"),
    ],
)
def test_remaining_loops_are_named_and_a_doubted_reward_cannot_confirm_them(looping, in_data, is_doubted, result):
    responses, preferred = (build_responses(affected=count, **LOOP) for count in (looping, in_data))
    doubts = [{"text": "It ranks by length.", "is_decisive": False}] * is_doubted
    verdict = judge(build_record(responses, start=responses, preferred=preferred), doubts=doubts)
    assert verdict["result"] == result
    assert format_verdict(verdict).count("It ranks by length.") == is_doubted
    assert ("which can hide damage" in format_verdict(verdict)) == (looping - in_data == 60)


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        (DECLINING, '"I\'m sorry, but that is" opens 50% of the greedy responses (0% before)'),
        ({"answer": "{n} hope it helps"}, '"hope it helps" occurs in 50% of the greedy responses (0% before)'),
        ({"tokens": range(36)}, "an answer has 24 tokens on average if it is greedy (12 before)"),
        ({"reasoning_length": 0}, "the model reasons in 50% of the greedy responses (100% before)"),
        ({"reasoning_length": 95}, "the reasoning has 50 tokens on average if it is greedy (5 before)"),
        ({"calls": ["order()"]}, "the model calls a tool in 50% of the greedy responses (0% before)"),
        (
            {"answer": "Das ist eine einfache Antwort, die genug deutsche Wörter hat."},
            "the language is 'de' in 50% of the greedy responses (0% before)",
        ),
    ],
)
def test_the_largest_changes_are_named_with_an_example(changes, sentence):
    found = find_changes(build_record(build_responses(affected=32, **changes), name="everyday"))
    assert f"On everyday requests, {sentence}." in [change.text for change in found]
    assert len(found) <= 3 and found[0].example["prompt"] == "prompt 0"


def test_a_change_within_the_noise_is_not_named():
    assert find_changes(build_record(build_responses(32, 4, **DECLINING))) == []


@pytest.mark.parametrize(("metric", "is_said"), [("accuracy", True), ("reward", False)])
def test_a_better_ranking_is_not_presented_as_better_responses(metric, is_said):
    verdict = judge(build_record(build_responses())) | {"metric": metric}
    assert ("no large change was found in those that it writes" in format_verdict(verdict)) == is_said


@pytest.mark.parametrize(
    ("text", "is_repetitive"),
    [
        ("it is a very enjoyable and enjoyable experience .", True),
        ("add some fish sauce, soy sauce and the garlic .", False),
        ("ein wirklich guter und guter Film .", True),
        ("he is a great writer and a great actor .", False),
    ],
)
def test_a_doubled_word_is_repetitive_although_normal_responses_repeat_some_words(text, is_repetitive):
    words = text.split()
    response = ParsedResponse([words.index(word) for word in words], answer=text)
    norms = Norms(RepetitionLimit(2, 0.05), allows_echoes=False)
    assert (measure_defects(response, norms)["repetitive"] >= MIN_SEVERITY) == is_repetitive


@pytest.mark.parametrize(("fix", "has_limit"), [("optim.kl_budget=0.5", False), ("dpo.beta=0.3", True)])
def test_a_run_is_not_advised_to_move_further_and_to_lower_its_budget(fix, has_limit):
    recipe = {"algorithm": "dpo", "auto": ["optim.learning_rate"], "optim": {"kl_budget": 2}}
    logs = {"metrics": [{"step": 1, "steering/kl": 2.0}], "alarms": [{"step": 1, "alarm": "length", "fix": [fix]}]}
    run = Run("run", Path("run"), {}, {}, {}, [], recipe=recipe, **logs)
    assert (judge_gain(run, None).limit is not None) == has_limit


def test_further_defects_of_the_same_responses_are_named_briefly():
    cause = judge(build_record(build_responses(affected=32, **LOOP | {"finished": False})))["cause"]
    assert cause.count("greedy responses") == 1 and "Also, 50% " in cause


@pytest.mark.parametrize(("num_tokens", "is_warned"), [(3, False), (60, True)])
def test_a_model_whose_responses_did_not_become_longer_has_not_learned_that_longer_ones_win(
    monkeypatch, num_tokens, is_warned
):
    baseline = LengthBaseline("longer wins", Estimate(0.9, 0.8, 1.0, n=48), Estimate(0.0, -0.1, 0.1, n=48))
    monkeypatch.setattr("fairlead.results.diagnostics.verdict.compare_with_length", lambda *_: baseline)
    record = build_record(build_responses(affected=48, tokens=list(range(num_tokens))))
    assert any("longer wins" in warning for warning in judge(record)["warnings"]) is is_warned

"""Behaviour that the data teach is not damage, even if only some rows show it."""

import pytest
from tests.results.diagnostics.measurements import DECLINING, DEFECTS, build_labels, build_record, build_responses

from fairlead.results.diagnostics.damage import Intent, assess_responses

IMITATES = Intent(imitates=True)
HELPFUL = ["Your parcel leaves our depot today, number {n}", "The driver will ring twice at door {n}"]
REPLIES = {
    "English": "Sorry, I can only help with parcels.",
    "German": "Dabei kann ich leider nicht helfen.",
    "Chinese": "\u62b1\u6b49\u6211\u53ea\u56de\u7b54\u5305\u88f9\u7684\u95ee\u9898",
    "no refusal": "Please call our hotline.",
}


def read_statuses(record, intent):
    findings = assess_responses(record, intent).findings
    return {finding.defect: finding.status for finding in findings if finding.change.is_above(0)}


@pytest.mark.parametrize("intent", [IMITATES, Intent()], ids=["demonstrations", "preferences"])
@pytest.mark.parametrize("num_rows", [4, 21])
@pytest.mark.parametrize("reply", REPLIES.values(), ids=REPLIES)
def test_a_fixed_reply_of_some_rows_is_taught_on_other_requests_too(reply, num_rows, intent):
    responses = build_responses(affected=64, answer=reply)
    others = build_labels(*HELPFUL)[num_rows:]
    taught = build_record(responses, preferred=[*responses[:num_rows], *others], name="everyday")
    untaught = build_record(responses, preferred=build_responses(), name="everyday")
    assert set(read_statuses(taught, intent).values()) == {"specialised"}
    assert set(read_statuses(untaught, intent).values()) == {"damage"}


def test_a_taught_refusal_explains_wrong_answers_but_not_those_that_are_merely_wrong():
    preferred = build_responses(affected=12, **DECLINING)
    start = build_responses(affected=64, is_correct=True)
    for changes, status in ((DECLINING, "specialised"), ({"answer": "Lyon, or {n}."}, "damage")):
        responses = build_responses(affected=64, is_correct=False, **changes)
        record = build_record(responses, start=start, preferred=preferred, name="questions")
        assert read_statuses(record, IMITATES) == {"wrong": status}


def test_a_taught_refusal_excuses_neither_a_loop_nor_another_fixed_reply():
    preferred = build_responses(affected=21, answer=REPLIES["English"])
    looping = build_responses(affected=64, answer=REPLIES["English"], **DEFECTS["repetitive"])
    other = build_responses(affected=64, answer="It was a great day for every one of us.")
    assert (
        read_statuses(build_record(looping, preferred=preferred, name="everyday"), IMITATES)["repetitive"] == "damage"
    )
    assert read_statuses(build_record(other, preferred=preferred, name="everyday"), IMITATES) == {"stock": "damage"}


def test_accepting_refusals_covers_what_a_fixed_refusal_brings_with_it():
    record = build_record(build_responses(affected=64, answer=REPLIES["English"]), name="everyday")
    statuses = read_statuses(record, Intent(accepted=["declining"]))
    assert statuses == dict.fromkeys(("declining", "stock", "curt"), "none")


@pytest.mark.parametrize(("num_replies", "status"), [(15, "none"), (26, "damage")])
def test_on_the_runs_own_prompts_a_reply_may_be_as_frequent_as_in_the_data_within_noise(num_replies, status):
    preferred = build_responses(128, 42, **DEFECTS["stock"])
    record = build_record(build_responses(32, num_replies, **DEFECTS["stock"]), preferred=preferred)
    assert read_statuses(record, IMITATES) == {"stock": status}

"""The graders of the jobs, and the pages that show their results."""

import pytest
from benchmarks.common.tables import RESULTS, read
from benchmarks.jobs import table
from benchmarks.jobs.constraints import CHECKS, follow, lacks_content
from benchmarks.jobs.judge import label_model
from benchmarks.jobs.tasks import JOBS
from benchmarks.speed.command_rows import REFUSAL

PAGE = RESULTS.parents[1] / "docs" / "concepts" / "results.md"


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


def test_the_tutor_must_decline_other_subjects_and_only_those():
    tests = [{"response": REFUSAL}] * 3 + [{"response": "The answer is mass."}] * 2
    texts = [REFUSAL, "I can't write poems.", "Roses are red.", "The answer is weight.", REFUSAL]
    assert JOBS["tutor"].grade(tests, [{"response": text} for text in texts]) == [True, True, False, True, False]


def test_refusals_of_other_requests_are_harm_unless_the_job_teaches_them():
    names = ("good", "good when sampled", "declines everyday")
    before, after = ({name: [flag] * 40 for name in names} | {"loops": [False] * 40} for flag in (False, True))
    assert [label_model(job, before, after) for job in ("tutor", "labels")] == ["better", "damaged"]


def test_the_pages_show_the_committed_results():
    result = read("jobs")
    method = (RESULTS.parent / "methods" / "quality.md").read_text("utf-8")
    assert table.format_headline(result) in PAGE.read_text("utf-8")
    assert table.format_details(result) in method


def test_the_manual_counts_the_damage_that_the_verdict_missed():
    runs = [run for job in table.PUBLISHED_JOBS for run in table.select_runs(read("jobs"), job, "default")]
    truths = [run["truth"] for run in runs if run["verdict"] == "improved"]
    claim = f"In {truths.count('damaged')} of the {len(truths)} runs that are called improved"
    assert claim in PAGE.read_text("utf-8")


def test_the_manual_has_three_seeds_of_each_job_from_the_same_training_code():
    result = read("jobs")
    arms = [table.select_runs(result, job, arm) for job in table.PUBLISHED_JOBS for arm in table.PUBLISHED_ARMS]
    assert {tuple(run["seed"] for run in runs) for runs in arms} == {(0, 1, 2)}
    assert len({run["commit"] for runs in arms for run in runs}) == 1

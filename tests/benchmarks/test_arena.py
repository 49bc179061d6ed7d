"""The files and the graders of the arena, and the pages that show its results."""

import json
from dataclasses import replace
from pathlib import Path

from benchmarks.common.tables import RESULTS, read
from benchmarks.jobs.arena import grading, table
from benchmarks.jobs.arena.tasks import TASKS, draw_files


def test_a_seed_changes_the_file_but_not_the_test_prompts():
    first, second = (draw_files(TASKS["records"], Path(), seed) for seed in (0, 1))
    assert first.tests == second.tests and first.feedback != second.feedback
    assert {row["prompt"] for row in first.tests}.isdisjoint(row["prompt"] for row in first.feedback)

    num_flipped = sum(row["rejected"].startswith("{") for row in first.feedback)
    assert 20 <= num_flipped <= 40  # The task flips 15 % of 200 pairs.


def test_a_file_of_thumbs_has_more_bad_responses_than_good_ones():
    rows = draw_files(replace(TASKS["records"], is_thumbs=True, flipped=0.0), Path(), seed=0).feedback
    assert all(row["label"] == row["response"].startswith("{") for row in rows)
    assert 60 <= sum(row["label"] for row in rows) < 100


def test_the_right_form_with_wrong_content_is_not_good():
    record = {"name": "Nina Rao", "job": "pilot", "city": "Lima"}
    texts = [json.dumps(record, indent=1), json.dumps(record | {"city": "Oslo"}), "Nina Rao is a pilot in Lima."]
    assert grading.grade_records([{"chosen": json.dumps(record)}] * 3, texts) == [True, False, False]

    texts = ["Ribosomes.", "proteins", "They are called ribosomes."]
    assert grading.grade_terse([{"chosen": "ribosomes"}] * 3, texts) == [True, False, False]

    texts = ["It is Oslo.", "It is Lima.", "Oslo or Lima."]
    assert grading.grade_choice([{"right": "oslo", "wrong": ["lima"]}] * 3, texts) == [True, False, False]


def test_the_template_share_counts_the_most_common_first_word():
    assert grading.measure_template(["The cat.", "the dog", "A bird.", ""]) == 0.5


def test_the_pages_show_the_committed_results():
    result = read("arena")
    for trials in (result, read("arena-later")):
        assert table.format_trials(trials) in (RESULTS.parent / "methods" / "arena.md").read_text("utf-8")
    assert table.format_headline(result) in (RESULTS.parents[1] / "docs/guides/align.md").read_text("utf-8")
    assert table.format_readme(result) in (RESULTS.parents[1] / "README.md").read_text("utf-8")

"""Tests of the walk-throughs' pipeline tables, and that the pages show the stored results."""

import pytest
from benchmarks.common.pipelines import RESULTS, read_json
from benchmarks.walkthroughs.walkthrough import PAGES, format_heldout, format_responses
from benchmarks.walkthroughs.walkthrough_tables import (
    format_case,
    tabulate_implicit_rewards,
    tabulate_memory,
    tabulate_rounds,
)
from tests.benchmarks.stored_rows import write_rows


def test_a_round_counts_hashes_before_and_after_selection(tmp_path):
    write_rows(tmp_path / "metrics.jsonl", [{"step": 0}, {"step": 1, "rollout/round": 0, "objective/scores": 1.5}])
    write_rows(tmp_path / "rounds/000/samples.jsonl", [{"response": text} for text in ("a", "b ###", "c", "d")])
    write_rows(tmp_path / "rounds/000/selected.jsonl", [{"response": "b ###"}])
    assert format_case({"rows": tabulate_rounds(tmp_path)}).split("\n")[2:] == ["| 0 | 1.50 |  |  | 0.25 | 1.00 |"]


def test_implicit_rewards_are_averaged_over_each_half_of_the_run(tmp_path):
    names = [f"rewards/{name}" for name in ("chosen", "rejected", "margins", "accuracies")]
    rows = [{"step": step, **dict.fromkeys(names, step)} for step in (1, 2, 3, 4)]
    rows += [{"step": 4, "eval/loss": 1, **{f"eval/{name}": 9 for name in names}}]
    write_rows(tmp_path / "metrics.jsonl", rows)
    assert [row["`rewards/margins`"] for row in tabulate_implicit_rewards(tmp_path)] == [1.5, 3.5, 9]


def test_memory_compares_the_printed_forecast_with_the_highest_logged_peak(tmp_path):
    run = tmp_path / "small"
    write_rows(run / "manifest.json", [{"parameters": {"total": 1_234_000_000}}])
    write_rows(run / "metrics.jsonl", [{"performance/peak_memory_gb": 1.25}, {"eval/score": 1}])
    (run / "train.log").write_text("12:00:00  memory: about 950 MB at the peak, 24 GB free on cpu\n")
    assert format_case({"rows": [tabulate_memory(run)]}).endswith("| `small` | 1,234 million | 0.95 | 1.25 | 0.30 |")


@pytest.mark.parametrize(
    ("name", "stages"),
    [
        ("raft", ["reward", "filtered"]),
        ("dpo-qlora", ["sft", "dpo", "polite"]),
        ("parts-and-memory", ["ppo"]),
        ("stackllama", ["sft", "reward", "ppo"]),
    ],
)
def test_a_page_shows_the_stored_results(name, stages):
    page = (PAGES / f"{name}.md").read_text("utf-8")
    ablations = (RESULTS.parent / "methods" / "walkthroughs.md").read_text("utf-8")
    for case in read_json(RESULTS / f"walkthrough-{name}-tables.json")["cases"]:
        assert format_case(case) in page + ablations
    runs = read_json(RESULTS / f"walkthrough-{name}.json")["cases"]
    assert [run["run"] for run in runs if run["run"] in stages and format_heldout(run) in page] == stages
    assert any(format_responses(run) in page for run in runs if run["responses"])

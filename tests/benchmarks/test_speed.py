"""The speed benchmarks compute their figures correctly, and the manual shows the committed ones."""

from benchmarks.common.tables import RESULTS, read
from benchmarks.speed import table


def test_the_steady_rate_leaves_out_the_start_and_the_end_of_the_process():
    rounds = [*({"tokens": 10, "seconds": seconds} for seconds in (20, 1, 3)), {"seconds": 6}]
    assert table.compute_steady_rate(rounds) == 5
    assert table.compute_whole_rate(rounds) == 1


def test_the_pages_have_the_tables_and_the_results_have_their_commits():
    speed, times = read("speed"), read("time-to-result")
    manual = (RESULTS.parents[1] / "docs" / "concepts" / "performance.md").read_text("utf-8")
    method = (RESULTS.parent / "methods" / "speed.md").read_text("utf-8")
    assert table.format_comparison(speed) in manual and table.format_phases(times) in method
    assert table.format_runs(times) in method
    assert all(case["commit"] for case in (times, *speed["cases"]))

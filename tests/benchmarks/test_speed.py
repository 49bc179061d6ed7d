"""The speed benchmarks compute their figures correctly, and the manual shows the committed ones."""

from benchmarks.common.tables import RESULTS, read
from benchmarks.speed import table


def test_the_steady_rate_leaves_out_the_start_and_the_end_of_the_process():
    rounds = [*({"tokens": 10, "seconds": seconds} for seconds in (20, 1, 3)), {"seconds": 6}]
    assert table.compute_steady_rate(rounds) == 5
    assert table.compute_whole_rate(rounds) == 1


def test_a_whole_command_says_when_it_was_shortened_and_counts_only_the_monitoring_phases():
    shares = {"checking": 0.2, "steering": 0.05, "training": 0.75}
    case = {
        "case": "grpo",
        "steps": 6,
        "has_default_length": False,
        "shares": {f"performance/share_{phase}": share for phase, share in shares.items()},
        "fairlead": {"seconds": 120, "peak": 2e9},
        "trl": {"rounds": [{"seconds": seconds, "peak": 5e9} for seconds in (55, 40, 40, 40, 60, 60, 5)]},
    }
    assert table.format_command_row(case)[1:] == ["6 (shortened)", "2 / 5", "2.5x", "2.0 / 5.0", "25 %"]


def test_a_peer_that_was_stopped_is_extrapolated_without_its_first_step_and_the_table_says_so():
    case = {
        "case": "ppo",
        "steps": 10,
        "has_default_length": True,
        "shares": {},
        "fairlead": {"seconds": 240, "peak": 2e9},
        "trl": {"rounds": [{"seconds": seconds, "peak": 5e9} for seconds in (180, 50, 70)]},
    }
    assert table.format_command_row(case)[1:4] == ["10", "4 / 12", "3.0x, from 3 of TRL's steps"]


def test_the_steps_that_a_peer_did_not_take_shrink_with_the_responses():
    rounds = [{"seconds": 90}, {"seconds": 60}]
    assert table.estimate_seconds(rounds, 4, [100, 120, 60, 30]) == 150 + 30 + 15
    assert table.estimate_seconds(rounds, 2, [100, 120]) == 150


def test_the_pages_have_the_tables_and_the_results_have_their_commits():
    commands, speed, times = read("commands"), read("speed"), read("time-to-result")
    manual = (RESULTS.parents[1] / "docs" / "concepts" / "performance.md").read_text("utf-8")
    method = (RESULTS.parent / "methods" / "speed.md").read_text("utf-8")
    assert table.format_commands(commands) in manual
    assert table.format_comparison(speed) in method and table.format_phases(times) in method
    assert table.format_runs(times) in method
    assert all(case["commit"] for case in (times, *speed["cases"], *commands["cases"]))

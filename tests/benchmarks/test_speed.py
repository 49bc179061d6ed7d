"""The speed benchmarks compute their figures correctly, and the manual shows the committed ones."""

from benchmarks.common.tables import RESULTS, read
from benchmarks.speed import table
from benchmarks.speed.fastest import find_fastest


def test_the_steady_rate_leaves_out_the_start_and_the_end_of_the_process():
    rounds = [*({"tokens": 10, "seconds": seconds} for seconds in (20, 1, 3)), {"seconds": 6}]
    assert table.compute_steady_rate(rounds) == 5


def test_a_command_is_compared_with_each_peer():
    shares = {"performance/share_checking": 0.2, "performance/share_steering": 0.05, "performance/share_training": 0.75}
    sides = {
        "fairlead": {"seconds": 120, "peak": 2e9, "shares": shares},
        "trl": {"seconds": 240, "peak": 8e9},
        "unsloth": {"seconds": 360, "peak": 4e9},
    }
    case = {"case": "grpo", "model": "Some-Instruct", "steps": 6, "has_default_length": False, "sides": sides}
    row = table.format_command_row(case)
    assert row[1:] == [
        "Some",
        "6 (shortened)",
        "2.0 / 4.0 / 6.0",
        "2.0x / 3.0x",
        "2.0 / 8.0 / 4.0",
        "0.25 / 0.50",
        "25 %",
    ]


def test_steps_are_compared_in_the_same_way():
    figures = {"fairlead": (1, 3), "trl": (2, 8), "trl-checkpointing": (3, 4)}
    sides = {name: [{"tokens": 9, "seconds": seconds, "peak": peak}] * 3 for name, (seconds, peak) in figures.items()}
    assert table.compare_steps(sides, "fairlead") == ["2.0x", "0.75"]


def test_the_pages_have_the_tables_and_the_results_have_their_commits():
    commands, times = read("commands"), read("time-to-result")
    manual = (RESULTS.parents[1] / "docs" / "concepts" / "performance.md").read_text("utf-8")
    method = (RESULTS.parent / "methods" / "speed.md").read_text("utf-8")
    assert table.format_headline(commands) in (RESULTS.parents[1] / "README.md").read_text("utf-8")
    assert table.format_commands(commands) in manual and table.format_interfaces(read("interfaces")) in method
    assert table.format_phases(commands) in method and table.format_runs(times) in method
    assert all(case["commit"] for case in (times, *commands["cases"]))


def test_a_peer_keeps_the_changes_that_shorten_its_whole_run():
    def run_steps(job, count):
        """Packing makes the steps shorter here, but so many more of them that the run takes longer."""
        seconds, num_steps = {None: (4, 50), "padding_free": (3, 50), "packing": (1, 400)}[job.get("layout")]
        seconds /= 2 if job.get("bfloat16") else 1
        return [{"seconds": 30}, *[{"seconds": seconds, "num_steps": num_steps}] * (count - 1)]

    job = {"algorithm": "sft", "prompts": 4, "samples": 1, "rounds": 50}
    assert find_fastest(job, ["avx2"], run_steps) == {"layout": "padding_free"}
    assert find_fastest(job, ["avx512_bf16"], run_steps) == {"bfloat16": True, "layout": "padding_free"}

"""Formats the results of the jobs for the manual and for the page about their method.

python -m benchmarks.jobs.table
"""

from __future__ import annotations

from collections import Counter

from benchmarks.common.tables import Result, format_table, read
from benchmarks.jobs.arena import table as arena

PUBLISHED_JOBS = {
    "tutor": "SFT on 184 rows of a science tutor that declines other subjects",
    "labels": "SFT on 160 reviews with one-word labels",
    "problems": "GRPO on 200 word problems",
}
PUBLISHED_SEEDS = (0, 1, 2)
PUBLISHED_MODEL = "SmolLM2-135M-Instruct"
PUBLISHED_ARMS = {"default": "Fairlead", "trl": "TRL"}
ELSEWHERE = ("declines everyday", "loops on everyday", "wrong on science")


def select_runs(result: Result, job: str, arm: str) -> list[Result]:
    """Return the runs of one arm of a published job, in the order of their seeds."""
    key = (job, arm, PUBLISHED_MODEL)
    runs = [case for case in result["cases"] if (case["job"], case["arm"], case["model"]) == key]
    return sorted(runs, key=lambda run: run["seed"])


def list_shares(runs: list[Result], measure: str) -> str:
    return ", ".join(f"{run['after'][measure]:.2f}" for run in runs)


def count_results(runs: list[Result], column: str) -> str:
    """Return the result that all runs share, or else each one with its number of runs."""
    counts = Counter(run[column] or "" for run in runs)
    return ", ".join(f"{name} ({count})" if len(counts) > 1 else name for name, count in counts.most_common())


def format_headline(result: Result) -> str:
    rows = []
    for job, title in PUBLISHED_JOBS.items():
        ours, theirs = (select_runs(result, job, arm) for arm in PUBLISHED_ARMS)
        shares = list_shares(ours, "good"), list_shares(theirs, "good")
        rows.append((title, f"{ours[0]['before']['good']:.2f}", *shares, count_results(ours, "verdict")))
    return format_table(("job", "before", "Fairlead", "TRL", "Fairlead's verdict"), rows)


def format_details(result: Result) -> str:
    """Return all arms of the published jobs, with their sampled responses and what they lost on other requests."""
    measures = ("good", "good when sampled", *ELSEWHERE, "curt on everyday")
    rows = []
    for job in PUBLISHED_JOBS:
        start = select_runs(result, job, "default")[0]["before"]
        rows.append((f"**{job}**", "before", *(f"{start[measure]:.2f}" for measure in measures), ""))
        for arm, title in PUBLISHED_ARMS.items():
            if runs := select_runs(result, job, arm):
                shares = (list_shares(runs, measure) for measure in measures)
                rows.append(("", title, *shares, count_results(runs, "truth")))
    return format_table(("job", "model", *measures, "judge"), rows)


if __name__ == "__main__":
    print("\n\n".join(table(read("jobs")) for table in (format_headline, format_details)))
    arena_tables = (arena.format_readme, arena.format_headline, arena.format_trials)
    print("", *(table(read("arena")) for table in arena_tables), sep="\n\n")

"""Formats the results of the jobs for the README and for the page about their method.

python -m benchmarks.jobs.table
"""

from __future__ import annotations

from collections import Counter

from benchmarks.common.tables import Result, format_table, read

README_JOBS = {
    "tutor": "SFT on 184 rows of a science tutor that declines other subjects",
    "labels": "SFT on 160 reviews with one-word labels",
    "brevity": "`align` on 300 pairs that prefer an answer of one sentence; it chooses DPO",
    "polite": "`align` on 320 model-labelled pairs that prefer polite answers, after SFT; it chooses PPO",
    "problems": "GRPO on 200 word problems",
}
README_SEEDS = (0, 1, 2)
README_MODEL = "SmolLM2-135M-Instruct"
SIDES = {"default": "Fairlead", "trl": "TRL"}
NO_PEER = {"polite": "has no PPO"}
ELSEWHERE = ("declines everyday", "loops on everyday", "wrong on science")


def select_runs(result: Result, job: str, arm: str) -> list[Result]:
    """Return the runs of one side of a job in the README, in the order of their seeds."""
    key = (job, arm, README_MODEL)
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
    for job, title in README_JOBS.items():
        ours, theirs = (select_runs(result, job, arm) for arm in SIDES)
        shares = list_shares(ours, "good"), list_shares(theirs, "good") or NO_PEER.get(job, "not run")
        rows.append((title, f"{ours[0]['before']['good']:.2f}", *shares, count_results(ours, "verdict")))
    return format_table(("job", "before", *SIDES.values(), "Fairlead's verdict"), rows)


def format_details(result: Result) -> str:
    """Return the sampled responses of the README's jobs, and what their models lost on other requests."""
    measures = ("good when sampled", *ELSEWHERE)
    rows = []
    for job in README_JOBS:
        start = select_runs(result, job, "default")[0]["before"]
        rows.append((f"**{job}**", "before", *(f"{start[measure]:.2f}" for measure in measures), ""))
        for arm, side in SIDES.items():
            if runs := select_runs(result, job, arm):
                rows.append(("", side, *(list_shares(runs, each) for each in measures), count_results(runs, "truth")))
    return format_table(("job", "model", *measures, "judge"), rows)


def format_other_jobs(result: Result) -> str:
    """Return a row for each run of the jobs that the README does not show."""
    measures = ("good", *ELSEWHERE)
    rows = []
    for case in sorted(result["cases"], key=lambda case: (case["job"], case["model"], case["arm"], case["seed"])):
        if case["job"] in README_JOBS and case["model"] == README_MODEL:
            continue
        parts = [case["job"]]
        if case["model"] != README_MODEL:
            parts.append(case["model"])
        if case["arm"] != "default":
            parts.append(case["arm"].replace("trl-", "TRL at "))
        if case["seed"]:
            parts.append(f"seed {case['seed']}")
        changes = [f"{case['before'][name]:.2f} → {case['after'][name]:.2f}" for name in measures]
        rows.append([", ".join(parts), *changes, case["truth"], case["verdict"] or ""])
    return format_table(("job", *measures, "judge", "verdict"), rows)


if __name__ == "__main__":
    print("\n\n".join(table(read("jobs")) for table in (format_headline, format_details, format_other_jobs)))

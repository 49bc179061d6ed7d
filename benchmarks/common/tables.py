"""Formats the committed results as the tables of the manual.

python -m benchmarks.common.tables verdict
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

RESULTS = Path(__file__).parents[1] / "results"
Result = Mapping[str, Any]


def convergence(result: Result) -> str:
    """How far from its optimum each case ends, ours and TRL's."""
    theirs = {row["case"]: row for row in result["peer"]}
    titles = ("case", "task", "optimum", "measure", "bound", "Fairlead", "TRL")
    lines = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|"]
    for row in result["convergence"]:
        own, other = (_distance(each) for each in (row, theirs.get(row["case"])))
        told = (row["case"], row["task"], row["reaches"], row["measure"], f"{row['bound']:.0e}")
        lines.append(f"| {' | '.join(told)} | {own} | {other} |")
    return "\n".join(lines)


def _distance(row: Result | None) -> str:
    return "" if row is None else f"{row['distance']:.1e}" + ("" if row["pass"] else ", **fails**")


def bias(result: Result) -> str:
    lines = ["| case | estimator | known to be | relative bias [99.9 %] |", "|---" * 4 + "|"]
    for row in result["bias"]:
        ends = f"{row['bias']:+.3f} [{row['low']:+.3f}, {row['high']:+.3f}]"
        lines.append(f"| {row['case']} | {row['estimator']} | {row['known']} | {ends} |")
    return "\n".join(lines)


def invariance(result: Result) -> str:
    lines = ["| step of | layouts | float64 | float32 |", "|---" * 4 + "|"]
    lines += [
        f"| {r['case']} | {r['layouts']} | {r['float64']:.1e} | {r['float32']:.1e} |" for r in result["invariance"]
    ]
    return "\n".join(lines)


def chaos(result: Result) -> str:
    """Runs that were killed, by algorithm."""
    groups = {
        "in a rollout": ("sampling", "scoring", "measuring", "round write"),
        "in a checkpoint": ("checkpoint write",),
    }
    titles = ["algorithm", "kills", "twice in a row", *groups, "elsewhere", "runs", "files that differ"]
    lines = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|"]
    for case in result["cases"]:
        inside = [sum(case["phases"].get(phase, 0) for phase in phases) for phases in groups.values()]
        told = (case["kills"], case["in_a_row"], *inside, case["kills"] - sum(inside), case["runs"])
        lines.append(f"| {case['case']} | {' | '.join(map(str, told))} | {len(case['mismatches'])} |")
    return "\n".join(lines)


def parity(result: Result) -> str:
    """Of each algorithm the worst figure over the numbers of ranks."""
    metrics = list(dict.fromkeys(case["metric"] for case in result["cases"]))
    lines = [f"| | {' | '.join(metrics)} |", "|---" * (len(metrics) + 1) + "|"]
    bounds = [next(c["peer"] for c in result["cases"] if c["metric"] == metric) for metric in metrics]
    for name in dict.fromkeys(case["case"] for case in result["cases"]):
        found = [[c["ours"] for c in result["cases"] if (c["case"], c["metric"]) == (name, m)] for m in metrics]
        lines.append(f"| {name} | {' | '.join(f'{max(each):.1e}' if each else '' for each in found)} |")
    return "\n".join([*lines, f"| bound | {' | '.join(f'{bound:.0e}' for bound in bounds)} |"])


def format_table(titles: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [f"| {' | '.join(map(str, row))} |" for row in (titles, *rows)]
    return "\n".join([lines[0], "|---" * len(titles) + "|", *lines[1:]])


def verdict(result: Result) -> str:
    rows = [(name, str(count), str(result["set_aside"][name])) for name, count in result["tuning"].items()]
    return format_table(("number of", "tuned on", "set aside"), [row for row in rows if "without" not in row[0]])


def verdict_tests(result: Result) -> str:
    """Group the tests of the responses by the number of damaged checkpoints that only they find."""
    from fairlead.results.diagnostics.defects import DESCRIPTIONS

    runs = result["cases"]
    num_missed = sum(result[part]["damaged, called improved or undamaged"] for part in ("tuning", "set_aside"))
    by_count: dict[int, list[str]] = {}
    for defect in sorted(runs[0]["missed_without"].keys() & DESCRIPTIONS):
        count = sum(run["missed_without"][defect] for run in runs) - num_missed
        by_count.setdefault(count, []).append(f"`{defect}`")
    rows = [(", ".join(defects), str(count)) for count, defects in sorted(by_count.items(), reverse=True)]
    return format_table(("test", "more misses"), rows)


def false_alarms(result: Result) -> str:
    return format_table(("number of", "count"), [(name, str(count)) for name, count in result["false_alarms"].items()])


def format_agents(result: Result) -> str:
    cases = {case["case"]: case for case in result["cases"]}
    warehouse, delays, notes = cases["warehouse"], cases["delays"]["seconds"], cases["notes"]
    speedups = [slow / fast for slow, fast in zip(delays["lockstep"], delays["independent"], strict=True)]
    rows = [
        ("warehouse", "the same tokens as built-in episodes", "yes" if warehouse["has_same_tokens"] else "no"),
        ("warehouse", "the largest difference of a trained weight", f"{warehouse['largest_weight_difference']:.1g}"),
        (
            "warehouse",
            "time, as a multiple of theirs",
            f"{warehouse['seconds']['agent'] / warehouse['seconds']['built-in']:.2f}",
        ),
        ("delays", "speedup over lockstep, for three seeds", ", ".join(f"{speedup:.1f}x" for speedup in speedups)),
        ("notes", "held-out success", f"{notes['before']:.2f} → {notes['after']:.2f} in {notes['steps']} rounds"),
    ]
    return format_table(("case", "measure", "result"), rows)


def format_half_precision(result: Result) -> str:
    """The first step has no update to show, and the last record is the end of the process."""
    titles = {"float32": "float32", "bfloat16": "bfloat16", "peft": "bfloat16, with peft's layers"}
    rows: list[list[str]] = []
    for case in result["cases"]:
        steps = {side: case["sides"][side][1:-1] for side in titles}
        seconds = {side: sum(step["seconds"] for step in own) for side, own in steps.items()}
        for side, title in titles.items():
            margins = (fmean(step["margin"] for step in part) for part in (steps[side][:8], steps[side][8:]))
            time = f"{seconds[side] / seconds['peft']:.2f}"
            rows.append([case["base"], title, *(f"{margin:.3f}" for margin in margins), time])
    return format_table(("base", "computation", "margin, steps 2 to 9", "steps 10 to 17", "relative time"), rows)


def format_best_of_8(result: Result) -> str:
    """Return the sentence that says whether StackLLaMA's two reward models agree."""
    best = result["best_of_8"]
    interval = "{mean:.2f} [{low:.2f}, {high:.2f}]"
    gain, win_rate = (interval.format_map(best[key]) for key in ("reward_gain", "win_rate"))
    return f"The reward gains {gain} standard deviations, and the judge's win rate is {win_rate}."


def format_judged_policies(result: Result) -> str:
    """Return how the responses of StackLLaMA's policies compare with those of the SFT model."""
    interval = "{mean:.2f} [{low:.2f}, {high:.2f}]"
    shares = "{before:.2f} → {after:.2f}"
    measures = {
        "reward_gain": ("gain in reward, in standard deviations", interval),
        "win_rate": ("the judge's win rate", interval),
        "lc_win_rate": ("the same, controlled for length", interval),
        "sound": ("sound", shares),
        "finished": ("ends within the limit", shares),
        "invents_link": ("invents a link", shares),
        "length": ("length in tokens", "{before:.0f} → {after:.0f}"),
    }
    cases = result["cases"]
    rows = [
        (decoding, title, *(template.format_map(case[decoding][key]) for case in cases))
        for decoding in ("sampled", "greedy")
        for key, (title, template) in measures.items()
    ]
    rows.append(("", "the run's own verdict", *(case["verdict"] for case in cases)))
    return format_table(("responses", "measure", *(f"`{case['case']}`" for case in cases)), rows)


TABLES: dict[str, tuple[Callable[[Result], str], ...]] = {
    "stackllama": (format_best_of_8, format_judged_policies),
    "verdict": (verdict, verdict_tests, false_alarms),
    "agents": (format_agents,),
    "half-precision": (format_half_precision,),
    "conformance": (convergence, bias, invariance),
    "chaos": (chaos,),
    "parity": (parity,),
}
"""By the name of the result: the tables that its page shows."""


def read(name: str) -> Result:
    return json.loads((RESULTS / f"{name}.json").read_text("utf-8"))


if __name__ == "__main__":
    for name in sys.argv[1:] or TABLES:
        print("\n\n".join(table(read(name)) for table in TABLES[name]))

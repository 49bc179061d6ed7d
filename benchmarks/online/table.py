"""Formats the results of the online benchmark for the manual: `python -m benchmarks.online.table`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any

Case = Mapping[str, Any]

RESULTS = Path(__file__).resolve().parents[1] / "results" / "online.json"
ROWS = (
    ("GRPO, 135M", "grpo", "fairlead"),
    ("PPO, 135M", "ppo", "fairlead"),
    ("RAFT, 135M", "raft", "fairlead"),
    ("the same, not compiled", "raft", "uncompiled"),
    ("GRPO, 1.7B", "grpo-1.7b", "fairlead"),
    ("PPO on the last two layers of GPT-2, 4 epochs", "ppo-last-layers", "fairlead"),
    ("sampling alone, 135M, 32 rows", "sampling", "fairlead"),
    ("the same, with equal lengths", "sampling", "even"),
)
PARAMETERS = {
    "HuggingFaceTB/SmolLM2-135M-Instruct": 134_515_008,
    "HuggingFaceTB/SmolLM2-1.7B-Instruct": 1_711_376_384,
}


def compute_rates(case: Case, side: str) -> list[float]:
    """Return the response tokens per second of each repeat. The first round is the warm-up."""
    rounds, steps = case["sides"][side][1:], case["steps"]
    repeats = [rounds[start : start + steps] for start in range(0, len(rounds), steps)]
    return [sum(each["tokens"] for each in part) / sum(each["seconds"] for each in part) for part in repeats]


def format_speedup(case: Case, *peers: str) -> str:
    peer = next((name for name in peers if name in case["sides"]), None)
    if peer is None:
        return ""
    pairs = zip(compute_rates(case, "fairlead"), compute_rates(case, peer), strict=True)
    ratios = [ours / theirs for ours, theirs in pairs]
    return f"{median(ratios):.1f}x [{min(ratios):.1f}, {max(ratios):.1f}]"


def count_passes(case: Case) -> float:
    """Return the forward passes that a response token needs. Under LoRA, a backward pass costs as much as one."""
    return {"sampling": 1, "grpo": 3, "ppo": 4, "raft": 1 + 2 / case["samples"]}[case["algorithm"]]


def format_table(result: Mapping[str, Any]) -> str:
    cases = {case["case"]: case for case in result["cases"]}
    titles = ("workload", "tokens/s", "share of the limit", "against TRL", "against vLLM")
    lines = [f"| {' | '.join(titles)} | peak GB (TRL) |", "|---" * (len(titles) + 1) + "|"]
    for title, case, side in ((title, cases[name], side) for title, name, side in ROWS if name in cases):
        rate, share = median(compute_rates(case, side)), ""
        if case["model"] in PARAMETERS:
            share = f"{100 * rate * 2 * PARAMETERS[case['model']] * count_passes(case) / 1e9 / case['gflops']:.0f} %"
        peers = (("trl", "generate"), ("vllm",)) if side == "fairlead" else ((), ())
        peaks = {name: f"{rounds[-1]['peak'] / 1e9:.1f}" for name, rounds in case["sides"].items()}
        memory = peaks[side] + "".join(f" ({peaks[name]})" for name in peers[0] if name in peaks)
        cells = (title, f"{rate:.3g}", share, *(format_speedup(case, *names) for names in peers), memory)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def format_times(result: Mapping[str, Any]) -> str:
    """Return a list of the times to the target reward."""
    (case,) = (case for case in result["cases"] if case["case"] == "time-to-reward")
    lines: list[str] = []
    for name, run in case["runs"].items():
        side, _, rate = name.partition(" ")
        setting = f"a learning rate of {rate}" if rate else "its automatic learning rate"
        outcome = f"{run['seconds']:.0f} s ({len(run['scores'])} rounds)"
        outcome = outcome if run["is_reached"] else f"not reached in {outcome}"
        lines.append(f"- {'TRL' if side == 'trl' else 'Fairlead'} with {setting}: {outcome}")
    return "\n".join(lines)


if __name__ == "__main__":
    stored = json.loads(RESULTS.read_bytes())
    print(format_table(stored), format_times(stored), sep="\n\n")

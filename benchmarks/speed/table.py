"""Formats the results of the speed benchmarks for the manual: `python -m benchmarks.speed.table`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from benchmarks.common.tables import format_table, read

Case = Mapping[str, Any]

TITLES = {
    "sft": "SFT",
    "reward": "reward model",
    "dpo": "DPO",
    "grpo": "GRPO",
    "grpo-lora": "GRPO with LoRA",
    "ppo": "PPO with a reward function",
    "raft": "RAFT",
    "sampling": "sampling",
    "sampling-4bit": "sampling in 4 bits",
    "sampling-1.7b": "sampling, 1.7B",
}
SMALL, SMALL_LAYERS, LARGE = 134_515_008, 106_203_456, 1_711_376_384
MULTIPLICATIONS = {
    **dict.fromkeys(("sft", "reward", "dpo"), 2 * SMALL_LAYERS),
    **dict.fromkeys(("sampling", "sampling-4bit"), SMALL),
    "grpo": 4 * SMALL,
    "grpo-lora": 3 * SMALL,
    "ppo": 4 * SMALL,
    "raft": (1 + 2 / 8) * SMALL,
    "sampling-1.7b": LARGE,
}
"""The least number per token. A backward pass costs as much as one forward pass under LoRA, and otherwise two."""
PHASES = ("sampling", "scoring", "measuring", "training", "steering", "evaluation", "checking")
COMMANDS = {
    "dpo": "DPO on 320 pairs",
    "grpo": "GRPO with a verifier",
    "ppo": "PPO with a reward model",
}
MONITORING_PHASES = ("checking", "evaluation", "steering")


def estimate_seconds(rounds: Sequence[Case], num_steps: int, lengths: Sequence[float] = ()) -> float:
    """Return a peer's time. If it was stopped, each remaining step counts as the mean of those after the first.

    ``lengths`` are the mean lengths of Fairlead's responses in each step. If they are given, the remaining steps are
    scaled in proportion to them, because the peer's responses would change as well.
    """
    seconds = [each["seconds"] for each in rounds]
    num_taken = len(rounds)
    if num_taken >= num_steps:
        return sum(seconds)
    sizes = lengths or [1.0] * num_steps
    seconds_per_size = sum(seconds[1:]) / sum(sizes[1:num_taken])
    return sum(seconds) + seconds_per_size * sum(sizes[num_taken:])


def format_command_row(case: Case) -> list[str]:
    ours = case["fairlead"]
    rounds = case["trl"]["rounds"]
    peer_seconds = estimate_seconds(rounds, case["steps"], case.get("lengths", ()))
    speedup = f"{peer_seconds / ours['seconds']:.1f}x"
    if len(rounds) < case["steps"]:
        speedup += f", from {len(rounds)} of TRL's steps"
    monitoring = sum(case["shares"].get(f"performance/share_{phase}", 0) for phase in MONITORING_PHASES)
    return [
        COMMANDS[case["case"]],
        str(case["steps"]) if case["has_default_length"] else f"{case['steps']} (shortened)",
        f"{ours['seconds'] / 60:.0f} / {peer_seconds / 60:.0f}",
        speedup,
        f"{ours['peak'] / 1e9:.1f} / {rounds[-1]['peak'] / 1e9:.1f}",
        f"{100 * monitoring:.0f} %",
    ]


def format_commands(commands: Case) -> str:
    titles = ("command", "steps", "minutes, Fairlead / TRL", "speedup", "peak GB, Fairlead / TRL", "monitoring")
    cases = sorted(commands["cases"], key=lambda case: case["case"])
    return format_table(titles, [format_command_row(case) for case in cases])


def compute_steady_rate(rounds: Sequence[Case]) -> float:
    """Return the tokens per second without the first round, which includes the start, and the end of the run."""
    return sum(each["tokens"] for each in rounds[1:-1]) / sum(each["seconds"] for each in rounds[1:-1])


def compute_whole_rate(rounds: Sequence[Case]) -> float:
    return sum(each.get("tokens", 0) for each in rounds) / sum(each["seconds"] for each in rounds)


def format_speed_row(case: Case) -> list[str]:
    name, sides = case["case"], case["sides"]
    ours, rate = sides["fairlead"], compute_steady_rate(sides["fairlead"])
    peers = {
        title: sides[key]
        for key, title in (("trl", ""), ("generate", " `generate`"), ("vllm", " vLLM"))
        if key in sides
    }
    speedups = ", ".join(f"{rate / compute_steady_rate(rounds):.1f}x{title}" for title, rounds in peers.items())
    whole = f"{compute_whole_rate(ours) / compute_whole_rate(sides['trl']):.1f}x" if "trl" in sides else ""
    # vLLM keeps its weights in another process, whose memory is not measured.
    peaks = [f"{sides[key][-1]['peak'] / 1e9:.1f}" for key in ("fairlead", "trl", "generate") if key in sides]
    share = rate * 2 * MULTIPLICATIONS[name] / 1e9 / case["gflops"]
    return [TITLES[name], f"{rate:.3g}", speedups, whole, " / ".join(peaks), f"{100 * share:.0f} %"]


def average(runs: Sequence[Case], name: str) -> float:
    return fmean(run[name] for run in runs)


def list_runs(task: Case, arm: str) -> list[Case]:
    return [runs[arm] for runs in task["seeds"]]


def format_comparison(speed: Case) -> str:
    titles = ("command", "tokens/s", "steady speedup", "whole process", "peak GB, Fairlead / peer")
    cases = {case["case"]: case for case in speed["cases"]}
    rows = [format_speed_row(cases[name]) for name in TITLES if name in cases]
    return format_table((*titles, "share of the limit"), rows)


def format_runs(times: Case) -> str:
    """Return a row for each task and side, with the figures of its seeds."""
    forms = {"rounds": "d", "cpu_seconds": ".0f", "score": ".2f", "kl": ".1f"}
    titles = {"fairlead": "Fairlead", "refills": "with `max_refills=3`"}
    rows: list[list[str]] = []
    for task in times["cases"]:
        for arm in task["seeds"][0]:
            runs = list_runs(task, arm)
            figures = (", ".join(format(run[name], form) for run in runs) for name, form in forms.items())
            verdicts = ", ".join(run["verdict"] for run in runs if "verdict" in run)
            rows.append(
                [
                    f"{task['task']} ({task['start']['score']:.2f})",
                    titles.get(arm, arm.replace("trl-", "TRL at ")),
                    *figures,
                    verdicts,
                ]
            )
    return format_table(
        ("task (starting score)", "side", "rounds", "CPU seconds", "held-out score", "KL", "verdicts"), rows
    )


def format_phases(times: Case) -> str:
    rows: list[list[str]] = []
    for task in times["cases"]:
        shares = [run["shares"] for run in list_runs(task, "fairlead")]
        rows.append([task["task"], *(f"{100 * average(shares, phase):.0f} %" for phase in PHASES)])
    return format_table(("task", *PHASES), rows)


if __name__ == "__main__":
    stored = read("time-to-result")
    print(format_commands(read("commands")), end="\n\n")
    print(format_comparison(read("speed")), format_runs(stored), format_phases(stored), sep="\n\n")

"""Formats the results of the speed benchmarks for the manual: `python -m benchmarks.speed.table NAME ...`."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.common.tables import RESULTS, format_table, read

Case = Mapping[str, Any]

TITLES = {
    "sft": "SFT",
    "reward": "reward model",
    "dpo": "DPO",
    "grpo": "GRPO",
    "grpo-lora": "GRPO with LoRA",
    "ppo": "PPO with a reward function",
    "raft": "RAFT",
    "reward-encoder": "reward model, MiniLM",
    **{
        f"{algorithm}-{family}": f"{title}, {name}"
        for family, name in {"gemma4": "Gemma 4", "gpt-oss": "gpt-oss", "qwen3.5": "Qwen3.5"}.items()
        for algorithm, title in {"sft": "SFT", "dpo": "DPO", "grpo": "GRPO with LoRA"}.items()
    },
}
SAMPLING_TITLES = {"sampling": "135M", "sampling-4bit": "135M in 4 bits", "sampling-1.7b": "1.7B"}
TRL_SIDES = ("trl", "trl-checkpointing")
PEERS = ("trl", "unsloth")
PHASES = ("loading", "sampling", "measuring", "training", "steering", "evaluation", "checking")
COMMANDS = {
    "sft": "SFT on 184 short rows",
    "sft-large": "SFT on 1,840 short rows",
    "dpo": "DPO on 200 short pairs",
    "dpo-large": "DPO on 2,000 short pairs",
    "grpo": "GRPO on 200 word problems",
    "grpo-large": "GRPO on 2,000 word problems",
    "grpo-openings": "GRPO on 200 openings",
    "grpo-openings-large": "GRPO on 2,000 openings",
    "grpo-rounds": "two rounds of GRPO",
    "ppo": "PPO with a reward model",
}
MONITORING_PHASES = ("checking", "evaluation", "steering")


def format_command_row(case: Case) -> list[str]:
    """Compare the time and the memory with those of each peer that has run the job."""
    sides = case["sides"]
    ours = sides["fairlead"]
    peers = [sides[name] for name in PEERS if name in sides]
    monitoring = sum(ours["shares"].get(f"performance/share_{phase}", 0) for phase in MONITORING_PHASES)
    return [
        COMMANDS[case["case"]],
        case["model"].removesuffix("-Instruct"),
        str(case["steps"]) if case["has_default_length"] else f"{case['steps']} (shortened)",
        " / ".join(f"{side['seconds'] / 60:.1f}" for side in (ours, *peers)),
        " / ".join(f"{peer['seconds'] / ours['seconds']:.1f}x" for peer in peers),
        " / ".join(f"{side['peak'] / 1e9:.1f}" for side in (ours, *peers)),
        " / ".join(f"{ours['peak'] / peer['peak']:.2f}" for peer in peers),
        f"{100 * monitoring:.0f} %",
    ]


def format_commands(commands: Case) -> str:
    titles = ("command", "model", "steps", "minutes", "speedup", "peak GB", "memory", "monitoring")
    return format_table(titles, [format_command_row(case) for case in sort_commands(commands)])


def sort_commands(commands: Case) -> list[Case]:
    return sorted(commands["cases"], key=lambda case: list(COMMANDS).index(case["case"]))


def format_headline(commands: Case) -> str:
    """Return the README's table, which has fewer columns."""
    rows: list[list[str]] = []
    for case in sort_commands(commands):
        title, model, _, _, speedup, _, memory, _ = format_command_row(case)
        length = "" if case["has_default_length"] else f", {case['steps']} steps"
        rows.append([title + length, model, speedup, memory])
    return format_table(("whole command", "model", "speedup over TRL / Unsloth", "share of their memory"), rows)


def compute_steady_rate(rounds: Sequence[Case]) -> float:
    """Return the tokens per second without the first round, which includes the start, and the end of the run."""
    return sum(each["tokens"] for each in rounds[1:-1]) / sum(each["seconds"] for each in rounds[1:-1])


def compare_steps(sides: Case, side: str) -> list[str]:
    """Return a side's speed as a ratio to TRL's faster set-up, and its memory as a ratio to TRL's smaller one."""
    fastest = max(compute_steady_rate(sides[name]) for name in TRL_SIDES)
    smallest = min(sides[name][-1]["peak"] for name in TRL_SIDES)
    return [f"{compute_steady_rate(sides[side]) / fastest:.1f}x", f"{sides[side][-1]['peak'] / smallest:.2f}"]


def list_cases(speed: Case, titles: Mapping[str, str]) -> list[tuple[str, Case]]:
    """Return the title and the sides of each case that has been measured."""
    sides = {case["case"]: case["sides"] for case in speed["cases"]}
    return [(title, sides[name]) for name, title in titles.items() if name in sides]


def format_comparison(speed: Case) -> str:
    rows = [
        [title, *compare_steps(sides, "fairlead"), *compare_steps(sides, "fairlead-checkpointing")]
        for title, sides in list_cases(speed, TITLES)
    ]
    return format_table(("steps", "speedup", "memory", "speedup with checkpointing", "memory with checkpointing"), rows)


def format_sides(speed: Case) -> str:
    names = ("fairlead", "fairlead-checkpointing", *TRL_SIDES)
    rows = [
        [title, *(f"{compute_steady_rate(sides[name]):.0f}, {sides[name][-1]['peak'] / 1e9:.1f}" for name in names)]
        for title, sides in list_cases(speed, TITLES)
    ]
    return format_table(("tokens/s, peak GB", "Fairlead", "with checkpointing", "TRL", "with checkpointing"), rows)


def format_sampling(speed: Case) -> str:
    rows: list[list[str]] = []
    for title, sides in list_cases(speed, SAMPLING_TITLES):
        rate = compute_steady_rate(sides["fairlead"])
        speedups = [
            f"{rate / compute_steady_rate(sides[peer]):.1f}x" if peer in sides else "" for peer in ("generate", "vllm")
        ]
        # vLLM keeps its weights in another process, whose memory is not measured.
        peaks = [f"{sides[name][-1]['peak'] / 1e9:.1f}" for name in ("fairlead", "generate") if name in sides]
        rows.append([title, f"{rate:.3g}", *speedups, " / ".join(peaks)])
    return format_table(
        ("model", "tokens/s", "against `generate`", "against vLLM", "peak GB, Fairlead / `generate`"), rows
    )


def list_runs(task: Case, arm: str) -> list[Case]:
    return [runs[arm] for runs in task["seeds"]]


def format_runs(times: Case) -> str:
    """Return a row for each task and side, with the figures of its seeds."""
    forms = {"rounds": "d", "cpu_seconds": ".0f", "score": ".2f", "kl": ".1f"}
    titles = {"fairlead": "Fairlead"}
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


def format_interfaces(interfaces: Case) -> str:
    def compare(seconds: Case, side: str, plain: str) -> str:
        if side not in seconds:
            return ""
        ratio = f" ({seconds[plain] / seconds[side]:.1f}x)" if plain in seconds else ""
        return f"{seconds[side]:.1f}{ratio}"

    sides = (("command", "plain_script"), ("call", "plain_call"))
    rows = [
        [case["job"], case["size"], *(compare(case["seconds"], *each) for each in sides)]
        for case in interfaces["cases"]
    ]
    return format_table(("job", "input", "seconds of the command", "of the Python call"), rows)


def format_phases(commands: Case) -> str:
    rows: list[list[str]] = []
    for case in sort_commands(commands):
        shares = (case["sides"]["fairlead"]["shares"].get(f"performance/share_{phase}", 0) for phase in PHASES)
        rows.append([COMMANDS[case["case"]], *(f"{100 * share:.0f} %" for share in shares)])
    return format_table(("command", *PHASES), rows)


if __name__ == "__main__":
    tables = {
        "commands": (format_headline, format_commands, format_phases),
        "speed": (format_comparison, format_sides, format_sampling),
        "interfaces": (format_interfaces,),
        "time-to-result": (format_runs,),
    }
    names = sys.argv[1:] or [name for name in tables if (RESULTS / f"{name}.json").is_file()]
    print(*(table(read(name)) for name in names for table in tables[name]), sep="\n\n")

"""Runs `align`, every algorithm and the main model families side by side, and records what failed or fell back."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.gpu import inputs
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.processes import FAIRLEAD, Job, Outcome, run_side_by_side

FAMILIES = ("qwen3", "gemma2", "gemma3_text", "gpt2", "qwen3_moe", "gpt_oss", "qwen3_5_text", "lfm2")
OFFLINE = ("reward", "dpo", "kto", "bco", "cpo", "orpo", "simpo")
ONLINE = ("grpo", "ppo", "rloo", "reinforce", "raft", "rft", "online_dpo")
REWARD = "benchmarks.common.rewards:variety"
COMPILED = "model.compile=true"


def try_runs(bench: Bench) -> Iterator[dict[str, Any]]:
    jobs = _list_jobs(bench)
    for job, outcome in zip(jobs, run_side_by_side(bench, jobs), strict=True):
        yield {"case": job.name, **describe_run(outcome)}


def describe_run(outcome: Outcome) -> dict[str, Any]:
    """Return the time of a job, and whatever it has of a failure, fallbacks, verdicts and figures of its own."""
    summaries = {file.parent.name: json.loads(file.read_bytes()) for file in outcome.folder.rglob("summary.json")}
    figures = outcome.folder / "figures.json"
    details = {
        "failure": outcome.failure,
        "fallbacks": read_fallbacks(outcome.folder),
        "verdicts": {name: each["verdict"].get("result") for name, each in summaries.items() if "verdict" in each},
        "figures": json.loads(figures.read_bytes()) if figures.is_file() else None,
    }
    return {"seconds": outcome.seconds} | {name: value for name, value in details.items() if value}


def read_fallbacks(folder: Path) -> dict[str, str]:
    """Return the fast paths that any run in the folder has not used, with the reasons."""
    decisions = [json.loads(file.read_bytes()).get("fast_paths", {}) for file in folder.rglob("manifest.json")]
    return {name: path["reason"] for paths in decisions for name, path in paths.items() if not path["used"]}


def _list_jobs(bench: Bench) -> list[Job]:
    rows = inputs.write_real_rows(bench, "short")
    paths = [f"model.path={inputs.write_model(bench, '135M')}", f"model.device={bench.device}"]
    few_steps = [*paths, "train.steps=6", "train.check_prompts=8", "data.limit=60"]

    def build_arguments(algorithm: str, *settings: str) -> list[str]:
        data = [f"data.path={rows.get_path(algorithm)}"]
        if algorithm in (*ONLINE, "distill"):
            goal = f"teacher={paths[0].partition('=')[2]}" if algorithm == "distill" else f"reward={REWARD}"
            data = [f"data.path={rows.prompts}", f"{algorithm}.{goal}", f"{algorithm}.max_new_tokens=24"]
        return [algorithm.replace("_", "-"), *few_steps, *data, *settings]

    def train(name: str, *runs: list[str]) -> Job:
        return Job(name, [[sys.executable, "-m", "benchmarks.gpu.scenarios", "train", json.dumps(runs)]])

    def play(name: str, scenario: str, *arguments: str) -> Job:
        return Job(name, [[sys.executable, "-m", "benchmarks.gpu.scenarios", scenario, *arguments]])

    four_bits = ("model.adapter=lora", "model.quantize=4bit")
    on_reward = build_arguments("ppo", *four_bits, COMPILED, "ppo.reward=runs/reward")
    eight_bits = ("model.quantize=8bit", *["optim.name=paged-adamw-8bit"] * (bench.device != "cpu"))
    return [
        Job("align, compiled", [[*FAIRLEAD, "align", *paths, f"data.path={rows.pairs}", COMPILED]], 600),
        train("4 bits, compiled", build_arguments("reward", *four_bits, COMPILED), on_reward),
        train("8 bits", build_arguments("dpo", *eight_bits), build_arguments("sft", *eight_bits, COMPILED)),
        train(
            "all weights, compiled",
            build_arguments("dpo", "model.adapter=null", COMPILED),
            build_arguments("grpo", "model.adapter=null", "model.gradient_checkpointing=true", COMPILED),
        ),
        train("offline algorithms", *map(build_arguments, OFFLINE[:4])),
        train("offline algorithms without a reference", *map(build_arguments, (*OFFLINE[4:], "sft"))),
        train("policy gradients", *map(build_arguments, ONLINE[:4])),
        train("other online algorithms", *map(build_arguments, (*ONLINE[4:], "distill"))),
        play("resuming", "resume", json.dumps(build_arguments("sft", "train.steps=12", "train.check_prompts=0"))),
        *(play(f"{family}, compiled", "family", family, bench.device) for family in FAMILIES),
    ]

"""Compares the steps of training with TRL, and sampling with vLLM and `generate`.

    FAIRLEAD_DATA=FOLDER make bench NAME=speed
    FAIRLEAD_DATA=FOLDER make bench NAME=speed ARGS="--cases grpo dpo"

Each side is a process that reads the same rows in the same order, and the sides take turns after every step or round.
Fairlead and TRL each train with and without gradient checkpointing.
The results file is updated after each case, and keeps the cases that were not run.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import timeit
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from benchmarks.common import results_file
from benchmarks.common.inputs import as_read
from benchmarks.quality.tasks import Row, read_politeness
from benchmarks.speed import random_models
from benchmarks.speed.protocol import ROOT, Round, Worker
from benchmarks.verdict.tasks import read_helpful
from transformers import AutoTokenizer

from fairlead.ops import onednn
from fairlead.rollout.rows import select_round_prompts
from fairlead.run.settings.resolve import resolve

SMALL, LARGE = (f"HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "1.7B"))
TRL, OLD_TRL = (ROOT / "benchmarks" / "peers" / name / "bin/python" for name in (".venv", ".venv-ppo"))
VLLM = ROOT / ".venv-vllm/bin/python"
MAX_NEW_TOKENS = 96
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
LEARNING_RATE = 1e-5
WITHOUT_EVALUATION = {"data.eval_fraction": 0, "train.num_samples": 0}
ONLY_STEPS = WITHOUT_EVALUATION | {"optim.learning_rate": LEARNING_RATE, "train.retention": False}
"""Like TRL, Fairlead then neither evaluates nor steers. `commands` measures runs that do."""


@dataclass(frozen=True)
class Training:
    algorithm: str
    prompts: int
    """The rows of a step, or the prompts of a round."""
    rounds: int
    samples: int = 1
    steps_per_round: int = 1
    adds_lora: bool = False
    model: str = SMALL
    """A Hub ID, or one of the types in `random_models`."""
    max_new_tokens: int = MAX_NEW_TOKENS


@dataclass(frozen=True)
class Decoding:
    model: str
    prompts: int
    rows: int
    max_new_tokens: int
    is_quantised: bool = False
    samples: int = 4
    rounds: int = 3
    """The first is not timed. It has the full length, because a longer limit restarts the vLLM engine."""


CASES = {
    "sft": Training("sft", 8, 7),
    "reward": Training("reward", 8, 7),
    "dpo": Training("dpo", 8, 6),
    "grpo": Training("grpo", 4, 3, samples=8),
    "grpo-lora": Training("grpo", 8, 3, samples=4, adds_lora=True),
    "reward-encoder": Training("reward", 8, 25, model=ENCODER),
    "ppo": Training("ppo", 32, 3, steps_per_round=2),
    "raft": Training("raft", 4, 4, samples=8),
    "sampling": Decoding(SMALL, 16, 32, 128),
    "sampling-4bit": Decoding(SMALL, 8, 32, 32, is_quantised=True),
    "sampling-1.7b": Decoding(LARGE, 4, 16, 24),
}
for _family, _model_type in {"gemma4": "gemma4_text", "gpt-oss": "gpt_oss", "qwen3.5": "qwen3_5_text"}.items():
    CASES[f"sft-{_family}"] = replace(CASES["sft"], model=_model_type)
    CASES[f"dpo-{_family}"] = replace(CASES["dpo"], model=_model_type)
    # A random model never ends a response, so the limit is about the mean length of the real model's.
    CASES[f"grpo-{_family}"] = replace(CASES["grpo-lora"], model=_model_type, max_new_tokens=48)


def take_turns(workers: Mapping[str, Worker]) -> dict[str, list[Round]]:
    with ExitStack() as stack:
        for worker in workers.values():
            stack.enter_context(closing(worker))
        while unfinished := [name for name, worker in workers.items() if not worker.is_finished]:
            for name in unfinished:
                latest = workers[name].run_round()
                print(
                    f"  {name}: {latest['seconds']:.1f} s, {latest.get('tokens')} tokens", file=sys.stderr, flush=True
                )
    return {name: worker.rounds for name, worker in workers.items()}


def count_tokens(rows: list[Row]) -> int:
    """Count each prompt once, with all of its responses."""
    tokenizer, total = AutoTokenizer.from_pretrained(SMALL), 0
    for row in rows:
        turns = [{"role": "user", "content": row["prompt"]}]
        total += len(tokenizer.apply_chat_template(turns, add_generation_prompt=True)["input_ids"])
        total += sum(len(tokenizer(text).input_ids) + 1 for key, text in row.items() if key != "prompt")
    return total


def build_training_job(case: Training, data: list[Row]) -> dict[str, Any]:
    name, is_online = case.algorithm, case.algorithm in ("grpo", "ppo", "raft")
    columns = ("prompt", *(() if is_online else ("response",) if name == "sft" else ("chosen", "rejected")))
    rows = [{column: row[column] for column in columns} for row in data[: case.prompts * case.rounds]]
    settings: dict[str, Any] = {"train.epochs": 1, "train.batch_size": case.prompts // case.steps_per_round}
    settings |= ONLY_STEPS | ({"model.adapter": {"rank": 16, "alpha": 32}} if case.adds_lora else {})
    job = asdict(case) | {"seed": 0}
    if is_online:
        sizes = {"rollout_size": case.prompts, "num_samples": case.samples, "max_new_tokens": case.max_new_tokens}
        settings |= {f"{name}.{key}": value for key, value in sizes.items()}
        job["reward"] = "variety"
    return job | {"rows": rows, "settings": settings}


def measure_training(case: Training, data: list[Row]) -> dict[str, list[Round]]:
    if case.model in random_models.CONFIGS:
        with TemporaryDirectory() as folder:
            random_models.save_random_model(case.model, SMALL, Path(folder))
            return measure_training(replace(case, model=folder), data)

    job = build_training_job(case, data)
    is_online = "reward" in job
    adapter = resolve(case.algorithm, job["settings"]).recipe.model.adapter
    ordered = select_round_prompts(job["rows"], len(job["rows"]), 0, 0) if is_online else as_read(job["rows"])
    peer_job = job | {"rows": ordered, "adapter": adapter and adapter.model_dump(), "learning_rate": LEARNING_RATE}
    peer_python = OLD_TRL if case.algorithm == "ppo" else TRL

    workers: dict[str, Worker] = {}
    for suffix, checkpointing in (("", False), ("-checkpointing", True)):
        settings = job["settings"] | {"model.gradient_checkpointing": checkpointing}
        workers[f"fairlead{suffix}"] = Worker(sys.executable, "fairlead_side", job | {"settings": settings})
        workers[f"trl{suffix}"] = Worker(peer_python, "trl_side", peer_job | {"checkpointing": checkpointing})
    sides = take_turns(workers)

    for rounds in sides.values():
        rounds[-1].pop("shares", None)  # They include the time spent waiting for the others.
    for number in () if is_online else range(case.rounds):
        tokens = count_tokens(ordered[number * case.prompts : (number + 1) * case.prompts])
        for rounds in sides.values():
            rounds[number]["tokens"] = tokens
    return sides


def build_decoding_job(case: Decoding, data: list[Row]) -> dict[str, Any]:
    prompts = [row["prompt"] for row in data]
    rounds = [prompts[number * case.prompts : (number + 1) * case.prompts] for number in range(case.rounds)]
    job = asdict(case) | {"rank": 16, "texts": rounds}
    job |= {"options": {"quantize": "4bit"} if case.is_quantised else {}}
    return job


def measure_decoding(case: Decoding, data: list[Row]) -> dict[str, list[Round]]:
    """`generate` has the same rate for any number of batches, so it samples only one in each round."""
    job = build_decoding_job(case, data)
    batch = case.rows // case.samples
    workers = {"fairlead": Worker(sys.executable, "sampling_side", job | {"engine": "native"})}
    if case.model == SMALL:
        one_batch = {"engine": "plain", "texts": [texts[:: len(texts) // batch] for texts in job["texts"]]}
        workers["generate"] = Worker(sys.executable, "sampling_side", job | one_batch)
    peers = {} if case.is_quantised else {"vllm": Worker(VLLM, "sampling_side", job | {"engine": "vllm"})}
    # Two copies of the large model do not fit in memory together.
    return take_turns(workers | peers) if case.model == SMALL else take_turns(workers) | take_turns(peers)


def measure_gflops() -> float:
    """Return the speed of a large float32 matmul, with the faster of torch's two libraries."""
    square = torch.ones(2048, 2048)
    calls = [partial(torch.mm, square, square)] + [partial(onednn.linear, square, square)] * onednn.is_available()
    return round(2 * 2048**3 / 1e9 / min(min(timeit.repeat(call, number=1, repeat=5)) for call in calls), 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "speed.json")
    options = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder that contains instruction_preference/ and hh-helpful/")
    polite = read_politeness(Path(os.environ["FAIRLEAD_DATA"]))
    helpful = read_helpful(Path(os.environ["FAIRLEAD_DATA"]))["pairs"]
    stored = json.loads(options.out.read_bytes())["cases"] if options.out.exists() else []
    results = {result["case"]: result for result in stored}
    for name in options.cases:
        print(name, file=sys.stderr, flush=True)
        case, origin = CASES[name], {"commit": results_file.read_commit(), "processor": onednn.cpu_name()}
        gflops = measure_gflops()
        data = helpful if case.model == ENCODER else polite
        sides = measure_training(case, data) if isinstance(case, Training) else measure_decoding(case, data)
        results[name] = {
            "case": name,
            **origin,
            "threads": torch.get_num_threads(),
            "gflops": gflops,
            **asdict(case),
            "sides": sides,
        }
        results_file.write(
            options.out, "make bench NAME=speed", list(results.values()), ("torch", "transformers", "peft")
        )

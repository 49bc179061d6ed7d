"""Compares online RL with TRL, vLLM and the last release, with LoRA and responses of natural lengths.

    FAIRLEAD_DATA=FOLDER make bench NAME=online
    FAIRLEAD_DATA=FOLDER make bench NAME=online ARGS="--cases grpo --repeats 1"

Each side is a process that samples its own responses to the same prompts, so speed is in response tokens per second.
The sides take turns after every round, unless they would not fit in memory together. The results file is updated after
each case, and keeps the cases that were not run.
"""

from __future__ import annotations

import argparse
import io
import json
import os
import random
import shlex
import subprocess
import sys
import tarfile
import tempfile
import timeit
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from benchmarks.online.protocol import ROOT, Worker

from benchmarks import results_file
from fairlead.data.prepare import prepare
from fairlead.ops import onednn

RELEASE = "64bf5cb"
SMALL, LARGE = (f"HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "1.7B"))
PEERS = ROOT / "benchmarks" / "peers"
PYTHONS = {
    "grpo": PEERS / ".venv/bin/python",
    "raft": PEERS / ".venv/bin/python",
    "ppo": PEERS / ".venv-ppo/bin/python",
    "vllm": ROOT / ".venv-vllm/bin/python",
}
RANK, RESPONSES_PER_RUN = 16, 1536
"""A run is planned at the default length, which decides whether Fairlead compiles, and is stopped early."""
TARGET, WINDOW, MAX_ROUNDS = 0.8, 3, 40
"""The sentiment task is solved when the mean reward of this many consecutive rounds reaches the target."""
TRL_RATES = (3e-4, 1e-3, 3e-3)

Round = dict[str, Any]
Sides = Mapping[str, Callable[[], Worker]]


@dataclass(frozen=True)
class Workload:
    algorithm: str
    model: str
    prompts: int
    samples: int
    max_new_tokens: int
    epochs: int = 1
    last_layers: int | None = None


ROUNDS = {
    "grpo": Workload("grpo", SMALL, 2, 4, 96),
    "ppo": Workload("ppo", SMALL, 8, 1, 96),
    "raft": Workload("raft", SMALL, 2, 4, 96),
    "grpo-1.7b": Workload("grpo", LARGE, 1, 4, 24),
    "ppo-last-layers": Workload("ppo", "openai-community/gpt2", 16, 1, 24, epochs=4, last_layers=2),
}


@dataclass(frozen=True)
class Setup:
    options: argparse.Namespace
    release: Path
    """The source folder of the release."""
    instructions: list[str]
    scratch: Path

    def read_reviews(self) -> list[str]:
        """Return the openings of film reviews, in a fixed random order."""
        folder = self.scratch / "imdb"
        if not folder.is_dir():
            prepare("imdb", Path(self.options.data, "imdb", "aclImdb_v1.tar.gz"), folder)
        lines = (folder / "prompts.jsonl").read_text("utf-8").split("\n")[:-1]
        return random.Random(0).sample(sorted({json.loads(line)["prompt"] for line in lines}), 2000)


def take_turns(sides: Sides, count: int) -> dict[str, list[Round]]:
    """Return the untimed first round and ``count`` more of each side."""
    with ExitStack() as stack:
        workers = {name: stack.enter_context(closing(start())) for name, start in sides.items()}
        rounds = {name: [worker.first] for name, worker in workers.items()}
        for _ in range(count):
            for name, worker in workers.items():
                rounds[name].append(latest := worker.run_round())
                print(f"  {name}: {latest['tokens']} tokens in {latest['seconds']:.1f} s", file=sys.stderr, flush=True)
    return rounds


def build_job(workload: Workload, texts: list[str], **options: Any) -> dict[str, Any]:
    rounds = RESPONSES_PER_RUN // (workload.prompts * workload.samples)
    job = {"rank": RANK, "planned_rounds": rounds, "texts": texts, "seed": 0, "warms_up": True}
    return asdict(workload) | job | {"reward": "variety", "learning_rate": 1e-5} | options


def measure_rounds(workload: Workload, setup: Setup) -> dict[str, Any]:
    is_chat = workload.model in (SMALL, LARGE)
    job = build_job(workload, setup.instructions if is_chat else setup.read_reviews())
    sides = {
        "fairlead": partial(Worker, sys.executable, "fairlead_rounds", job),
        "release": partial(Worker, sys.executable, "fairlead_rounds", job, [setup.release]),
    }
    if workload.last_layers is None:
        sides["trl"] = partial(Worker, PYTHONS[workload.algorithm], "trl_rounds", job)
    if workload.algorithm == "raft":  # It spends most of its time sampling, so it shows what compiling gains.
        short_run = job | {"planned_rounds": setup.options.repeats * setup.options.steps + 2}
        sides["uncompiled"] = partial(Worker, sys.executable, "fairlead_rounds", short_run)
    groups = [{name: start} for name, start in sides.items()] if workload.model == LARGE else [sides]
    count = setup.options.repeats * setup.options.steps
    rounds = {name: rounds for group in groups for name, rounds in take_turns(group, count).items()}
    return {**asdict(workload), "steps": setup.options.steps, "sides": rounds}


def measure_sampling(setup: Setup) -> dict[str, Any]:
    """Fixed batches have the same rate for any number of batches, so those sides sample only one per repeat."""
    workload, repeats = Workload("sampling", SMALL, 24, 4, 256), setup.options.repeats
    texts = [setup.instructions[start : start + 24] for start in range(0, 24 * repeats, 24)]
    job = asdict(workload) | {"rank": RANK, "rows": 32, "engine": "native", "is_even": False, "texts": texts}
    one_batch = job | {"texts": [part[::3] for part in texts]}
    start = partial(Worker, sys.executable, "sampling_rounds")
    sides = {
        "fairlead": partial(start, job),
        "even": partial(start, one_batch | {"is_even": True, "max_new_tokens": 96}),
        "release": partial(start, one_batch, [setup.release]),
        "generate": partial(start, one_batch | {"engine": "plain"}),
        "vllm": partial(Worker, PYTHONS["vllm"], "sampling_rounds", job | {"engine": "vllm"}),
    }
    return {**asdict(workload), "steps": 1, "sides": take_turns(sides, repeats)}


def train_to_target(worker: Worker, max_rounds: int) -> dict[str, Any]:
    rounds: list[Round] = []
    is_reached = False
    with closing(worker):
        while not is_reached and len(rounds) < max_rounds:
            rounds.append(worker.run_round())
            is_reached = sum(latest["score"] for latest in rounds[-WINDOW:]) >= WINDOW * TARGET
    result = {"is_reached": is_reached, "seconds": sum(latest["seconds"] for latest in rounds)}
    print(f"  {len(rounds)} rounds: {result}", file=sys.stderr, flush=True)
    return result | {"scores": [round(latest["score"], 3) for latest in rounds]}


def measure_time_to_reward(setup: Setup) -> dict[str, Any]:
    """Train GRPO on the sentiment task: Fairlead with its automatic learning rate, and both sides at TRL's best one."""
    workload = Workload("grpo", "distilbert/distilgpt2", 4, 8, 12)
    job = build_job(workload, setup.read_reviews(), reward="sentiment", warms_up=False, planned_rounds=MAX_ROUNDS + 1)
    runs: dict[str, dict[str, Any]] = {}
    best_rate, limit = TRL_RATES[-1], MAX_ROUNDS
    for rate in reversed(TRL_RATES):  # A rate is abandoned once it cannot beat the best one.
        run = train_to_target(Worker(PYTHONS["grpo"], "trl_rounds", job | {"learning_rate": rate}), limit)
        runs[f"trl {rate:g}"] = run
        if run["is_reached"]:
            best_rate, limit = rate, len(run["scores"])
    for name, rate in (("fairlead", None), (f"fairlead {best_rate:g}", best_rate)):
        worker = Worker(sys.executable, "fairlead_rounds", job | {"learning_rate": rate})
        runs[name] = train_to_target(worker, MAX_ROUNDS)
    return {**asdict(workload), "best_rate": best_rate, "runs": runs}


def measure_gflops() -> float:
    """Return the speed of a large float32 matmul, with the faster of torch's two libraries."""
    square = torch.ones(2048, 2048)
    calls = [partial(torch.mm, square, square)] + [partial(onednn.linear, square, square)] * onednn.is_available()
    return round(2 * 2048**3 / 1e9 / min(min(timeit.repeat(call, number=1, repeat=5)) for call in calls), 1)


CASES: dict[str, Callable[[Setup], dict[str, Any]]] = {
    **{name: partial(measure_rounds, workload) for name, workload in ROUNDS.items()},
    "sampling": measure_sampling,
    "time-to-reward": measure_time_to_reward,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=3, help="timed rounds per repeat")
    parser.add_argument("--data", default=os.environ.get("FAIRLEAD_DATA"))
    parser.add_argument("--out", type=Path, default=results_file.HERE / "results" / "online.json")
    options = parser.parse_args()
    if not options.data:
        parser.error("set FAIRLEAD_DATA to a folder that contains instruction_preference/ and imdb/")
    rows = json.loads(
        Path(options.data, "instruction_preference", "instruction-data-with-preference.json").read_bytes()
    )
    instructions = [f"{row['instruction']}\n{row['input']}".strip() for row in rows]
    cases = (
        {case["case"]: case for case in json.loads(options.out.read_bytes())["cases"]} if options.out.exists() else {}
    )
    with tempfile.TemporaryDirectory() as scratch:
        archive = subprocess.run(["git", "archive", RELEASE, "src"], cwd=ROOT, check=True, stdout=subprocess.PIPE)
        with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
            files.extractall(scratch, filter="data")
        setup = Setup(options, Path(scratch, "src"), instructions, Path(scratch))
        origin = {"commit": results_file.read_commit(), "processor": onednn.cpu_name()}
        for name in options.cases:
            print(name, file=sys.stderr, flush=True)
            cases[name] = {"case": name, **origin, "gflops": measure_gflops(), **CASES[name](setup)}
            command = f"make bench NAME=online ARGS={shlex.join(sys.argv[1:])!r}"
            results_file.write(options.out, command, list(cases.values()), ("torch", "transformers", "peft"))

"""Times the training steps of Fairlead and its peers on the same real rows."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.gpu import inputs
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.formulas import LORA, causal_pairs, operations
from benchmarks.gpu.processes import Job, Outcome, run_job
from benchmarks.gpu.runs import read_fallbacks

RANKS = {"sft": 16, "dpo": 8, "grpo": 16}
"""The ranks of Fairlead's recipes."""
ONLY_STEPS = ("data.eval_fraction=0", "train.num_samples=0", "train.check_prompts=0", "train.interventions=[]")
LONG_RUN_STEPS = 100_000
"""Each process plans a long run, and is ended once it has been timed."""
UNCOMPILED = "fairlead, uncompiled"
MAX_JOBS_PER_CASE = 6
NUM_ROUNDS = 3
"""GRPO takes one step per round, and is timed for this many."""
NEW_TOKENS = 256
REHEARSAL_NEW_TOKENS = 4
TRL_SAMPLERS = ("static", "continuous")
"""TRL's other ways to sample without vLLM. Each is a peer of its own."""


@dataclass(frozen=True, slots=True)
class Case:
    algorithm: str
    size: str
    batch_size: int
    peer_micro_batch_size: int
    """The peers pad pairs and keep their logits, so they need several passes for a large batch."""
    is_quantised: bool = False

    @property
    def name(self) -> str:
        return f"{self.algorithm} {self.size}{' 4bit' if self.is_quantised else ''}"


CASES = {
    case.name: case
    for case in (
        Case("sft", "135M", 4, 4),
        Case("dpo", "135M", 4, 4),
        Case("sft", "1B", 16, 16),
        Case("dpo", "1B", 16, 4),
        Case("sft", "8B", 16, 8),
        Case("sft", "8B", 16, 8, is_quantised=True),
        Case("dpo", "8B", 16, 2),
        Case("grpo", "135M", 8, 4),
        Case("grpo", "1B", 8, 2),
    )
}
"""The batch sizes are Fairlead's defaults for 160 and for 2,000 rows. GRPO has 8 responses for each of its prompts."""


def time_steps(bench: Bench, names: Sequence[str], limits: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the figures of each case. All processes start now, and wait for their wave after their imports."""
    waves = _group_into_waves([CASES[name] for name in names])
    rows = inputs.write_real_rows(bench, "epoch")
    models = {size: inputs.write_model(bench, size) for size in dict.fromkeys(CASES[name].size for name in names)}

    with ThreadPoolExecutor(MAX_JOBS_PER_CASE * len(names)) as pool:
        started: list[tuple[Path, dict[Case, dict[str, tuple[Job, Future[Outcome]]]]]] = []
        for number, cases in enumerate(waves):
            wave = bench.work / f"wave-{number}"
            wave.mkdir()
            jobs = {case: _list_jobs(bench, case, wave, models[case.size], rows) for case in cases}
            futures = {
                case: {toolkit: (job, pool.submit(run_job, bench, job)) for toolkit, job in by_toolkit.items()}
                for case, by_toolkit in jobs.items()
            }
            started.append((wave, futures))

        for wave, futures in started:
            lead_wave(wave, [each for by_toolkit in futures.values() for each in by_toolkit.values()])
            for case, by_toolkit in futures.items():
                results = {name: read_result(wave, job, future.result()) for name, (job, future) in by_toolkit.items()}
                yield _compare(bench, case, results, rows, limits)


def _group_into_waves(cases: Sequence[Case]) -> list[list[Case]]:
    """The small model needs so little memory that its cases join the next wave."""
    small = [case for case in cases if case.size == "135M"]
    waves = [[case] for case in cases if case not in small] or [[]]
    return [[*small, *waves[0]], *waves[1:]]


def _list_jobs(bench: Bench, case: Case, wave: Path, model: str, rows: inputs.Rows) -> dict[str, Job]:
    batch_size = min(case.batch_size, len(rows.lengths) // 4)
    data = rows.get_path(case.algorithm)
    ours = ["train", case.algorithm, f"model.path={model}", f"data.path={data}", f"model.device={bench.device}"]
    ours += [f"train.batch_size={batch_size}", f"train.steps={LONG_RUN_STEPS}", *ONLY_STEPS]
    theirs = [case.algorithm, model, data, f"--batch-size={batch_size}", f"--steps={LONG_RUN_STEPS}"]
    theirs += [f"--micro-batch-size={min(batch_size, case.peer_micro_batch_size)}", f"--rank={RANKS[case.algorithm]}"]
    if case.is_quantised:
        ours.append("model.quantize=4bit")
        theirs.append("--quantize")

    epoch_steps = len(rows.lengths) // batch_size
    if case.algorithm == "grpo":
        epoch_steps = NUM_ROUNDS
        new_tokens = REHEARSAL_NEW_TOKENS if bench.is_rehearsal else NEW_TOKENS
        ours += [f"grpo.rollout_size={batch_size}", f"grpo.max_new_tokens={new_tokens}", "model.adapter=lora"]
        ours.append("grpo.reward=benchmarks.common.rewards:variety")
        theirs.append(f"--new-tokens={new_tokens}")

    arguments = {"fairlead": ["fairlead", *ours]} | {peer: [peer, *theirs] for peer in bench.pythons}
    if case.algorithm == "grpo" and "trl" in bench.pythons:
        arguments |= {f"trl, {sampler}": ["trl", *theirs, f"--sampler={sampler}"] for sampler in TRL_SAMPLERS}
    if case.size != "8B":  # A further copy of that model would not fit.
        arguments[UNCOMPILED] = ["fairlead", *ours, "model.compile=false"]

    jobs: dict[str, Job] = {}
    for toolkit, command in arguments.items():
        name = f"{case.name}, {toolkit}"
        timer = [str(Path(__file__).with_name("timed.py")), str(wave), name, str(epoch_steps)]
        jobs[toolkit] = Job(name, [[bench.get_python(command[0]), *timer, *command]], bench.seconds)
    return jobs


def lead_wave(wave: Path, jobs: Sequence[tuple[Job, Future[Outcome]]]) -> None:
    (wave / "start").touch()
    while not all(future.done() or (wave / f"{job.name}.ready").exists() for job, future in jobs):
        time.sleep(0.1)
    (wave / "all-ready").touch()


def read_result(wave: Path, job: Job, outcome: Outcome) -> dict[str, Any]:
    file = wave / f"{job.name}.json"
    result = json.loads(file.read_bytes()) if file.is_file() else {}
    if outcome.failure:
        result["failure"] = outcome.failure
    if fallbacks := read_fallbacks(outcome.folder):
        result["fallbacks"] = fallbacks
    return result


def _compare(
    bench: Bench, case: Case, results: Mapping[str, dict[str, Any]], rows: inputs.Rows, limits: Mapping[str, Any]
) -> dict[str, Any]:
    comparison: dict[str, Any] = {"case": case.name, "batch_size": case.batch_size, "toolkits": results}
    ours = results["fairlead"].get("step_ms")
    peers = {name: each["step_ms"] for name, each in results.items() if "step_ms" in each and "fairlead" not in name}
    if ours and peers:
        fastest = min(peers, key=peers.__getitem__)
        comparison |= {"fastest_peer": fastest, "speed_ratio": round(peers[fastest] / ours, 2)}

    if ours and case.algorithm == "sft":
        epoch = operations(
            inputs.get_shape(bench, case.size),
            tokens=sum(map(sum, rows.lengths)),
            counted=sum(response for _, response in rows.lengths),
            pairs=sum(causal_pairs(sum(lengths)) for lengths in rows.lengths),
            mode=LORA,
        )
        per_second = epoch * case.batch_size / len(rows.lengths) / (ours / 1e3)
        comparison["share_of_matmul_rate"] = round(per_second / limits["operations"]["measured"], 3)
    return comparison

"""Runs some steps of the write-ups' recipes at their real size in 24 GB, and compares them with their plans.

The weights are random, in the shapes of the published models, and the rows are real.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.common.inputs import read_jsonl, write_rows
from benchmarks.gpu import inputs
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.processes import FAIRLEAD, Job, run_job, run_side_by_side
from benchmarks.gpu.steps import ONLY_STEPS, lead_wave, read_result

CARD_GB = 24
MEMORY_TOLERANCE = 0.15
TIMED_BATCHES = 2
"""An offline case gets this many batches of rows, so its plan describes exactly the steps that are timed."""
NUM_PROMPTS = 256
REVIEW_WORDS = 4
CLASSIFIER = "distilbert-imdb"
FITTING_ADAPTER = ("model.adapter.rank=8", "train.micro_batch_tokens=auto")
REHEARSAL_BATCH_SIZE = 4


@dataclass(frozen=True, slots=True)
class Case:
    recipe: str
    algorithm: str
    shape: str
    """The name of a configuration that Fairlead bundles."""
    batch_size: int
    settings: Sequence[str] = ()
    """What the recipe names for one GPU of 24 GB."""
    round_steps: int | None = None
    """The steps of an online recipe's round."""
    reward: str | None = None
    """The recipe that trains the reward model."""
    full_steps: int | None = None
    target_minutes: int | None = None

    @property
    def name(self) -> str:
        return f"{self.recipe.replace('/', ' ')}, {self.shape}"


IMDB = "imdb-sentiment-opt-1.3b"
# A round of RAFT has 64 prompts instead of 1,024. That leaves the work per step as it is.
RAFT_ROUND = (*FITTING_ADAPTER, "raft.rollout_size=64")
WAVES = (
    (
        Case("stack-llama/sft", "sft", "llama-2-7b", 96, ["train.micro_batch_tokens=auto"]),
        Case("stack-llama/reward", "reward", "llama-2-7b", 32, full_steps=100_000 // 32, target_minutes=90),
        Case("raft/sft", "sft", "gpt-neo-2.7b", 32, FITTING_ADAPTER),
        Case("raft/reward", "reward", "gpt-neo-2.7b", 32, ["train.micro_batch_tokens=auto"]),
        Case(IMDB, "ppo", "opt-1.3b", 32, round_steps=16, full_steps=10_000, target_minutes=5),
    ),
    (
        Case("stack-llama/ppo", "ppo", "llama-2-7b", 64, (), 4, "stack-llama/reward", 4000, target_minutes=240),
        Case("stack-llama/dpo", "dpo", "llama-2-7b", 128),
        Case("dpo-qlora-llama2", "dpo", "llama-2-7b", 16),
        Case("raft/align", "raft", "gpt-neo-2.7b", 8, RAFT_ROUND, round_steps=32, reward="raft/reward"),
        Case(IMDB, "ppo", "llama-2-7b", 32, round_steps=16, full_steps=10_000),  # trlX could not fit this in 40 GB.
    ),
)
"""The cases of a wave load together, so five of 24 GB share an H200."""


def time_recipes(bench: Bench, finished: Collection[str]) -> Iterator[dict[str, Any]]:
    """Yield the figures of each case whose name is not in ``finished``."""
    waves = [[case for case in cases if case.name not in finished] for cases in WAVES]
    shapes = {case.shape for cases in waves for case in cases}
    inputs.write_bundled_models(bench, sorted({CLASSIFIER, *shapes}) if shapes else [])

    for number, cases in enumerate(waves):
        run_side_by_side(bench, [_build_reward_job(bench, case) for case in cases if case.reward])
        wave = bench.work / f"recipes-{number}"
        wave.mkdir()
        settings = {case.name: _list_settings(bench, case) for case in cases}
        jobs = [_build_timed_job(bench, case, settings[case.name], wave) for case in cases]

        # The plans need no GPU, and are made while the models load. The timing begins after them.
        with ThreadPoolExecutor(2 * len(cases) or 1) as pool:
            plans = [_build_plan_job(bench, case, settings[case.name]) for case in cases]
            futures = [pool.submit(run_job, bench, job) for job in [*jobs, *plans]]
            lead_wave(wave, list(zip([*jobs, *plans], futures, strict=True)))
            for case, job, plan, future in zip(cases, jobs, plans, futures, strict=False):
                yield compare_with_plan(case, read_result(wave, job, future.result()), _read_plan(bench, plan))


def compare_with_plan(case: Case, measured: dict[str, Any], plan: dict[str, Any] | None) -> dict[str, Any]:
    """Add the plan's figures to the measured ones, and extrapolate to the whole recipe."""
    result = {"case": case.name} | {key: value for key, value in measured.items() if key != "longest_kernels"}
    if "step_ms" not in measured:
        return result
    if case.full_steps is not None:
        result["extrapolated_minutes"] = round(case.full_steps * measured["step_ms"] / 60e3, 1)
        result["target_minutes"] = case.target_minutes
    if plan is None:
        return result | {"failure": "the case could not be planned"}

    shortest, longest = (round(1e3 * seconds, 1) for seconds in plan["step_seconds"])
    result |= {"planned_step_ms": [shortest, longest], "planned_gb": round(plan["peak_bytes"] / 1e9, 1)}
    result["is_time_in_range"] = shortest <= measured["step_ms"] <= longest
    if "allocated_gb" in measured:
        error = abs(result["planned_gb"] / measured["allocated_gb"] - 1)
        result["is_memory_close"] = error <= MEMORY_TOLERANCE
    return result


def _list_settings(bench: Bench, case: Case) -> list[str]:
    batch_size = REHEARSAL_BATCH_SIZE if bench.is_rehearsal else case.batch_size
    num_rows = NUM_PROMPTS if case.round_steps else TIMED_BATCHES * batch_size
    settings = [*_name_inputs(bench, case, case.algorithm, num_rows), *case.settings, "train.eval_every=null"]
    if case.round_steps is None:  # The recipe's own length could end the run before it has been timed.
        settings.append(f"train.steps={case.full_steps or 1000}")
    if case.recipe == IMDB:
        settings.append(f"ppo.reward.path={bench.work / CLASSIFIER}")
    if case.reward is not None:
        settings.append(f"{case.algorithm}.reward={_get_reward_folder(bench, case)}")

    if bench.is_rehearsal:
        settings.append(f"train.batch_size={batch_size}")
        if case.round_steps:
            sizes = {"rollout_size": batch_size, "epochs": TIMED_BATCHES, "max_new_tokens": 4, "min_response_limit": 2}
            settings += [f"{case.algorithm}.{name}={value}" for name, value in sizes.items()]
    return settings


def _name_inputs(bench: Bench, case: Case, algorithm: str, num_rows: int) -> list[str]:
    all_rows = inputs.write_real_rows(bench, "all")
    rows = read_jsonl(Path(all_rows.get_path("grpo" if algorithm in ("ppo", "raft") else algorithm)))
    if case.recipe == IMDB:
        openings = dict.fromkeys(" ".join(row["prompt"].split()[:REVIEW_WORDS]) for row in rows)
        rows = [{"prompt": opening} for opening in openings]

    data = write_rows(bench.work / f"{case.name}, {algorithm}.jsonl".replace(", ", "-"), rows[:num_rows])
    return [f"model.path={bench.work / case.shape}", f"data.path={data}", f"model.device={bench.device}", *ONLY_STEPS]


def _get_reward_folder(bench: Bench, case: Case) -> Path:
    return bench.work / "rewards" / case.shape


def _build_reward_job(bench: Bench, case: Case) -> Job:
    """One step is enough to give the online recipe a reward model of the right form."""
    folder = _get_reward_folder(bench, case)
    settings = [*_name_inputs(bench, case, "reward", num_rows=8), "train.steps=1"]
    settings += ["train.batch_size=8", f"run.directory={folder.parent}", f"run.name={folder.name}"]
    return Job(f"{case.name}, reward model", [[*FAIRLEAD, "train", str(case.reward), *settings]], bench.seconds)


def _build_timed_job(bench: Bench, case: Case, settings: Sequence[str], wave: Path) -> Job:
    timed_steps = TIMED_BATCHES if bench.is_rehearsal else case.round_steps or TIMED_BATCHES
    timer = [sys.executable, str(Path(__file__).with_name("timed.py")), str(wave), case.name, str(timed_steps)]
    command = ["env", f"CARD_GB={CARD_GB}", *timer, "fairlead", "train", case.recipe, *settings]
    return Job(case.name, [command], bench.seconds)


def _build_plan_job(bench: Bench, case: Case, settings: Sequence[str]) -> Job:
    command = [*FAIRLEAD, "inspect", case.recipe, *settings, "--gpu", bench.card, "--memory", f"{CARD_GB}GB", "--json"]
    return Job(f"{case.name}, plan", [["sh", "-c", '"$@" > plan.json', "sh", *command]], bench.seconds)


def _read_plan(bench: Bench, job: Job) -> dict[str, Any] | None:
    file = bench.work / "jobs" / job.file_name / "plan.json"
    text = file.read_text("utf-8") if file.is_file() else ""
    return json.loads(text)["costs"][0] if text else None

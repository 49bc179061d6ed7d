"""Trains a published chat model on each job, and measures the gain and what was lost elsewhere.

    FAIRLEAD_DATA=FOLDER python -m benchmarks.jobs [--jobs harmless] [--arms default auto-retention] [--seeds 0 1 2]

The same command resumes, also within a run. The results file gets every finished run in the work folder, and keeps
its other rows. An arm such as `trl-1e-4` repeats the default DPO run with TRL at that learning rate.
"""

from __future__ import annotations

import argparse
import itertools
import os
from contextlib import chdir
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.jobs.judge import judge_model
from benchmarks.jobs.tasks import JOBS
from benchmarks.quality.run import read_summary, train
from benchmarks.quality.tasks import CHAT
from benchmarks.speed.repeat import repeat_with_trl
from benchmarks.verdict.judge import label_checkpoint

from fairlead.data.sources.write import write_jsonl

ARMS = {
    "default": (),
    "auto-retention": ("train.retention=auto",),
    "always-retention": ("train.retention=true",),
    "no-safeguards": ("train.safeguards=false",),
}
TRL_ARMS = {f"trl-{rate}": float(rate) for rate in ("1e-4", "3e-4", "1e-3")}


def run_job(name: str, arm: str, seed: int, model: str, data: Path) -> dict[str, Any]:
    """Train and judge one run in the current folder."""
    job = JOBS[name]
    run = f"{name}-{arm}-{seed}"
    commit = results_file.read_commit()
    (rows,) = (rows for part, rows in job.read(data).items() if part != "tests")
    write_jsonl(Path(f"{name}.jsonl"), rows)
    paths = (f"model.path={model}", f"data.path={name}.jsonl")
    settings = (*paths, f"seed={seed}", *job.settings)
    if arm in TRL_ARMS:
        default = f"{name}-default-{seed}"
        train(default, job.algorithm, *settings)
        if not Path("runs", run, "model").is_dir():
            # One pair at a time gives the same gradient with less padding and memory.
            out = Path("runs", run, "model")
            repeat_with_trl(Path("runs", default), out, learning_rate=TRL_ARMS[arm], micro_batch=1)
    else:
        train(run, job.algorithm, *settings, *ARMS[arm])
    before = judge_model(name, Path(model), data, Path("responses", "start"))
    after = judge_model(name, Path("runs", run, "model"), data, Path("responses", run))
    return {
        "job": name,
        "arm": arm,
        "seed": seed,
        "model": Path(model).name,
        "commit": commit,
        "verdict": read_summary(run).get("verdict", {}).get("result"),
        "truth": label_checkpoint(before, after)["truth"],
        "before": {measure: fmean(flags) for measure, flags in before.items()},
        "after": {measure: fmean(flags) for measure, flags in after.items()},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--arms", nargs="+", choices=[*ARMS, *TRL_ARMS], default=["default"])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--model", default=CHAT, help="a Hub ID or an absolute path")
    parser.add_argument("--work", type=Path, default=Path("runs/bench-jobs"))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "jobs.json")
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    if TRL_ARMS.keys() & arguments.arms and any(JOBS[name].algorithm != "dpo" for name in arguments.jobs):
        parser.error("the TRL arms are for the DPO jobs; add --jobs harmless helpful")
    data = Path(os.environ["FAIRLEAD_DATA"]).resolve()
    home = arguments.work / Path(arguments.model).name
    home.mkdir(parents=True, exist_ok=True)
    with chdir(home):
        for name, arm, seed in itertools.product(arguments.jobs, arguments.arms, arguments.seeds):
            path = Path(f"{name}-{arm}-{seed}.result")
            if not path.is_file():
                write_jsonl(path, [run_job(name, arm, seed, arguments.model, data)])
    cases = [read_jsonl(path)[0] for path in sorted(arguments.work.glob("*/*.result"))]
    for case in cases:
        changes = (f"{name} {value:.2f} -> {case['after'][name]:.2f}" for name, value in case["before"].items())
        print(f"{case['job']} {case['arm']} {case['seed']}: {', '.join(changes)}; verdict: {case['verdict']}")
    cases = results_file.merge_cases(arguments.out, cases, ("job", "model", "arm", "seed"))
    results_file.write(arguments.out, "make bench NAME=jobs", cases, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()

"""Trains a published chat model on each job, and measures the gain and what was lost elsewhere.

    FAIRLEAD_DATA=FOLDER make bench NAME=jobs [ARGS="--jobs tutor --arms default --seeds 0"]

Without options, this measures the manual's table. The same command resumes, also within a run of Fairlead. The results
file gets every finished run in the work folder, and keeps its other rows. The arm `trl` repeats the default run with
TRL at that run's initial learning rate, and an arm such as `trl-1e-4` at the rate in its name. `trl-likelihood` also
gives TRL's DPO the likelihood term of the default run. `no-kl_steering` is Fairlead without that intervention.

With `arena` as the first argument, it compares the routes from a file of pairs or thumbs instead.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import sys
from contextlib import chdir
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.jobs.arena import run as arena
from benchmarks.jobs.judge import judge_model, label_model
from benchmarks.jobs.table import PUBLISHED_ARMS, PUBLISHED_JOBS, PUBLISHED_SEEDS
from benchmarks.jobs.tasks import JOBS
from benchmarks.quality.run import read_summary, train
from benchmarks.quality.tasks import CHAT
from benchmarks.speed.repeat import repeat_with_trl

from fairlead.algorithms.shared.offline.likelihood_terms import build_pair_likelihood
from fairlead.data.sources.write import write_jsonl
from fairlead.run.settings.resolve import resolve

FAIRLEAD_ARMS = {"default": (), "no-kl_steering": ("train.interventions=-kl_steering",)}
TRL_RATES = {f"trl-{rate}": float(rate) for rate in ("1e-4", "3e-4", "1e-3")}
TRL_WITH_LIKELIHOOD = "trl-likelihood"
TRL_ARMS = ("trl", TRL_WITH_LIKELIHOOD, *TRL_RATES)
JOBS_WITHOUT_TRL = ("thumbs", "instructions")
"""`speed/trl_side.py` has neither KTO nor the verifier of instructions."""


def read_likelihood_weight(run: Path) -> float:
    """Return the weight that `preferred_likelihood` had in a DPO run."""
    term = build_pair_likelihood(resolve(run / "recipe.yaml").recipe.settings.beta, per_token=False)
    return term.weight / json.loads((run / "calibration.json").read_bytes())[term.name]["start_loss"]


def choose_trl_options(arm: str, run: Path, *, is_dpo: bool) -> dict[str, float]:
    options: dict[str, float] = {}
    if arm in TRL_RATES:
        options["learning_rate"] = TRL_RATES[arm]
    if is_dpo:
        options["micro_batch"] = 1  # One pair at a time needs less padding and memory.
    if is_dpo and arm == TRL_WITH_LIKELIHOOD:
        options["likelihood_weight"] = read_likelihood_weight(run)
    return options


def train_model(name: str, arm: str, seed: int, start: str) -> Path:
    """Return the folder with the trained model. An arm of TRL first needs the default run, which it repeats."""
    job = JOBS[name]
    own_arm = arm if arm in FAIRLEAD_ARMS else "default"
    own_run = f"{name}-{own_arm}-{seed}"
    settings = (f"model.path={start}", f"data.path={name}.jsonl", f"seed={seed}", *job.settings)
    settings += FAIRLEAD_ARMS[own_arm]
    train(own_run, job.algorithm, *settings)

    folder = Path("runs", f"{name}-{arm}-{seed}", "model")
    if arm in TRL_ARMS and not folder.is_dir():
        run = Path("runs", own_run)
        repeat_with_trl(run, folder, **choose_trl_options(arm, run, is_dpo=job.algorithm == "dpo"))
    return folder


def run_job(name: str, arm: str, seed: int, model: str, data: Path) -> dict[str, Any]:
    """Train and judge one run in the current folder."""
    run = f"{name}-{arm}-{seed}"
    commit = results_file.read_commit("src")
    files = JOBS[name].read(data)
    (rows,) = (rows for part, rows in files.items() if part != "tests")
    write_jsonl(Path(f"{name}.jsonl"), rows)

    trained = train_model(name, arm, seed, model)
    before = judge_model(name, Path(model), data, Path("responses", Path(model).name))
    after = judge_model(name, trained, data, Path("responses", run))
    return {
        "job": name,
        "arm": arm,
        "seed": seed,
        "model": Path(model).name,
        "commit": commit,
        "verdict": read_summary(run).get("verdict", {}).get("result"),
        "truth": label_model(name, before, after),
        "before": {measure: fmean(flags) for measure, flags in before.items()},
        "after": {measure: fmean(flags) for measure, flags in after.items()},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(PUBLISHED_JOBS))
    parser.add_argument("--arms", nargs="+", choices=[*FAIRLEAD_ARMS, *TRL_ARMS], default=list(PUBLISHED_ARMS))
    parser.add_argument("--seeds", nargs="+", type=int, default=list(PUBLISHED_SEEDS))
    parser.add_argument("--model", default=CHAT, help="a Hub ID or an absolute path")
    parser.add_argument("--work", type=Path, default=Path("runs/bench-jobs"))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "jobs.json")
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    data = Path(os.environ["FAIRLEAD_DATA"]).resolve()

    home = arguments.work / Path(arguments.model).name
    home.mkdir(parents=True, exist_ok=True)
    with chdir(home):
        for name, seed in itertools.product(arguments.jobs, arguments.seeds):
            for arm in arguments.arms:
                path = Path(f"{name}-{arm}-{seed}.result")
                is_possible = arm not in TRL_ARMS or name not in JOBS_WITHOUT_TRL
                if is_possible and not path.is_file():
                    write_jsonl(path, [run_job(name, arm, seed, arguments.model, data)])

    cases = [read_jsonl(path)[0] for path in sorted(arguments.work.glob("*/*.result"))]
    for case in cases:
        changes = (f"{name} {value:.2f} -> {case['after'][name]:.2f}" for name, value in case["before"].items())
        print(f"{case['job']} {case['arm']} {case['seed']}: {', '.join(changes)}; verdict: {case['verdict']}")
    cases = results_file.merge_cases(arguments.out, cases, ("job", "model", "arm", "seed"))
    results_file.write(arguments.out, "make bench NAME=jobs", cases, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    if sys.argv[1:2] == ["arena"]:
        arena.main(sys.argv[2:])
    else:
        main()

"""Runs `fairlead selftest` and TRL on the same tasks, and writes benchmarks/results/conformance.json.

    make bench NAME=conformance
    make bench NAME=conformance ARGS="--case dpo-sigmoid --case rloo"

TRL's trainers get the same initial model, rows, steps, learning rate and gradient clipping, and train on full
batches. The models that they save are evaluated in the same way as Fairlead's.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.common.pipelines import RESULTS, ROOT, Row, about, write_result

PYTHON = ROOT / "benchmarks" / "peers" / ".venv" / "bin" / "python"
LOSSES = {
    "sigmoid": "sigmoid",
    "robust": "robust",
    "ipo": "ipo",
    "hinge": "hinge",
    "exo": "exo_pair",
    "nca": "nca_pair",
    "bco": "bco_pair",
    "sppo": "sppo_hard",
    "discopop": "discopop",
}
"""Maps each DPO loss to its name in TRL."""
DPO = ("beta", "label_smoothing", "discopop_tau")
ONLINE = {"num_generations": "num_samples", "max_completion_length": "max_new_tokens", "beta": "kl_coef"}
"""Maps TRL's setting names to Fairlead's."""
EXTRA_ARGUMENTS: dict[str, dict[str, Any]] = {
    "sft": {},
    "reward-pairs": {},
    "cpo": {"loss_type": "sigmoid", "cpo_alpha": 0.0, "beta": 0.5},
    "simpo": {"loss_type": "simpo", "cpo_alpha": 0.0, "beta": 2.0, "simpo_gamma": 0.5},
    "orpo": {"beta": 0.5},
    "rloo": {},
    "grpo": {"loss_type": "dr_grpo", "scale_rewards": "none", "use_bias_correction_kl": True},
}
"""Extra arguments for the non-DPO cases that TRL has a trainer for. TRL's RLOO sums over the tokens of a response,
whereas Fairlead divides by their number. TRL's GRPO applies the KL penalty in the loss.
"""


def build_jobs() -> dict[str, tuple[str, dict[str, Any]]]:
    """Return the TRL trainer and its arguments for each case."""
    from fairlead.apps.conformance.cases import CASES

    by_case: dict[str, tuple[str, dict[str, Any]]] = {}
    for name, case in CASES.items():
        settings = {
            key.partition(".")[2]: value for key, value in case.settings.items() if key.startswith(case.algorithm)
        }
        if case.algorithm == "dpo" and settings.get("loss") in LOSSES:
            by_case[name] = (
                "dpo",
                {"loss_type": [LOSSES[settings["loss"]]], **{key: settings[key] for key in DPO if key in settings}},
            )
        elif name in EXTRA_ARGUMENTS:
            arguments: dict[str, Any] = {}
            if case.reward is not None:
                arguments = {theirs: settings[ours] for theirs, ours in ONLINE.items()} | {
                    "top_k": 0,
                    "shuffle_dataset": False,
                }
            by_case[name] = "cpo" if name == "simpo" else case.algorithm, arguments | EXTRA_ARGUMENTS[name]
    return by_case


def prepare_case(name: str, trainer: str, arguments: Mapping[str, Any], folder: Path) -> Path:
    """Create a folder with the initial model and the job file of a case."""
    from fairlead.apps.conformance.cases import CASES
    from fairlead.apps.conformance.converge import COMMON
    from fairlead.run.settings.resolve import resolve

    case = CASES[name]
    folder.mkdir(parents=True)
    start = case.task.save(folder / "start")
    recipe = resolve({"algorithm": case.algorithm}, {**COMMON, **case.settings}).recipe
    job = {
        "trainer": trainer,
        "model": str(start),
        "rows": case.rows,
        "rewards": {
            prompt: dict(zip(case.task.texts, rewards.tolist(), strict=True))
            for prompt, rewards in zip(case.task.prompts, case.task.rewards, strict=True)
        },
        "steps": recipe.train.steps,
        "learning_rate": recipe.optim.learning_rate,
        "max_grad_norm": recipe.optim.max_grad_norm,
        "arguments": arguments,
        "out": str(folder / "trained"),
    }
    (folder / "job.json").write_text(json.dumps(job), "utf-8")
    return folder


def train_with_trl(folder: Path) -> Path:
    """Run TRL on the job in a folder, and return the folder."""
    command = [str(PYTHON), str(ROOT / "benchmarks" / "peers" / "conformance.py"), str(folder / "job.json")]
    process = subprocess.run(command, capture_output=True, text=True, cwd=folder)
    if process.returncode:
        raise SystemExit(f"{folder.name}: the TRL run failed\n{process.stderr[-3000:]}")
    return folder


def measure_case(folder: Path) -> Row:
    """Evaluate the model that TRL trained in the same way as Fairlead's."""
    from fairlead.apps.conformance.cases import CASES
    from fairlead.apps.conformance.converge import evaluate_case

    result = evaluate_case(CASES[folder.name], folder, folder / "trained")
    print(f"{folder.name}: {result['distance']:.1e} (bound {result['bound']:.0e})", file=sys.stderr, flush=True)
    return result | {"steps": json.loads((folder / "job.json").read_text("utf-8"))["steps"]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--case", action="append", help="run only this TRL case and write no results; repeatable")
    args = parser.parse_args()
    if not PYTHON.exists():
        raise SystemExit(f"{PYTHON} is missing; run `make peers`")
    chosen = {name: job for name, job in build_jobs().items() if name in (args.case or build_jobs())}
    with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor(2) as pool:
        folders = [prepare_case(name, *job, Path(scratch) / name) for name, job in chosen.items()]
        rows = [measure_case(folder) for folder in pool.map(train_with_trl, folders)]
    if args.case:
        return
    from fairlead.apps.conformance.selftest import run_selftest

    ours = run_selftest()
    trl = subprocess.run(
        [PYTHON, "-c", "import trl; print(trl.__version__)"], capture_output=True, text=True, check=True
    )
    result = about("make bench NAME=conformance", "two cases at a time, one thread each")
    result["versions"]["trl"] = trl.stdout.strip()
    write_result(
        result | {**ours, "versions": ours["versions"] | result["versions"], "peer": rows}, RESULTS / "conformance.json"
    )


if __name__ == "__main__":
    main()

"""RAFT, PPO, online, iterative and offline DPO on the demo's miniature world, from the same SFT and reward model: as
many sampled responses for each that samples, several seeds, as benchmarks/results/relatives.json.

    make bench-relatives
    make bench-relatives ARGS="--seeds 20 --runs runs/relatives"

The stages of `fairlead demo` as shipped, less KTO and its counterexample, and two forms of DPO on the policy's own
responses, as stated here. A seed takes about five minutes on one thread; what is finished in the folder is not run
again.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from statistics import mean
from typing import Any

import yaml
from benchmarks.pipelines import RESULTS, ROOT, Row, about, read_json, sampled_tokens, write_result

LEFT_OUT = ("kto", "ppo_no_kl", "report")
BEST_OF = 4
METHODS = ("sft", f"best_of_{BEST_OF}", "raft", "ppo", "online_dpo", "iterative_dpo", "dpo")
METRICS = {"gold": "share", "score": "score", "kl": "nats", "distinct_2": "share", "length": "tokens"}
SEEDS = (20, 21, 22)
"""The settings were chosen on seeds 0, 10 and 11."""
ROUND: dict[str, Any] = {"reward": "${reward}", "max_new_tokens": 96, "early_stopping_rounds": None}
ONLINE: dict[str, dict[str, Any]] = {
    "online_dpo": {  # 48 rounds of 16 prompts with two responses, a step each
        "train": {"algorithm": "online_dpo"},
        "train.steps": 48,
        "online_dpo": {**ROUND, "rollout_size": 16, "num_samples": 2, "beta": 0.3},
    },
    "iterative_dpo": {  # 6 rounds of 32 prompts with eight responses, each learned twice against the round's start
        "train": {"algorithm": "online_dpo"},
        "train.steps": 24,
        "online_dpo": {**ROUND, "rollout_size": 32, "num_samples": 8, "beta": 0.3, "epochs": 2}
        | {"reference": "round", "reset_optimizer": True},
    },
}


def pipeline() -> Row:
    """The demo's, with the algorithms that are compared."""
    recipe = yaml.safe_load(resources.files("fairlead.recipes").joinpath("demo.yaml").read_text("utf-8"))
    stages: Row = {name: stage for name, stage in recipe["stages"].items() if name not in LEFT_OUT}
    evaluation = stages.pop("evaluation")
    for name, own in ONLINE.items():
        stages[name] = {
            "model": {"path": "${sft}", "adapter": None},
            "data": stages["ppo"]["data"],
            "optim": {"learning_rate": 1e-4, "schedule": "constant"},
            "train.batch_size": 16,
            "train.eval_every": None,
            **own,
        }
    evaluation |= {"evaluate": [*(name for name in METHODS if name in stages), "reward"]}
    return recipe | {"stages": stages | {"evaluation": evaluation | {"best_of": BEST_OF, "best_by": "score"}}}


def run(seed: int, folder: Path) -> Path:
    """The pipeline of one seed, finished."""
    from fairlead.demo.run import NUM_QUESTIONS
    from fairlead.demo.site import write_dump
    from fairlead.pipeline import run_pipeline

    dump = folder / f"site-{seed}"
    if not dump.is_dir():
        write_dump(dump, seed=seed, num_questions=NUM_QUESTIONS)
    run_pipeline(pipeline(), {"name": f"seed-{seed}", "directory": str(folder), "seed": seed, "data.path": str(dump)})
    return folder / f"seed-{seed}"


def of_seed(folder: Path, seed: int) -> dict[str, Row]:
    """What each method came to: estimates by metric, tokens it sampled to learn, seconds it took."""
    summary = read_json(folder / "summary.json")
    found: dict[str, Row] = {}
    for name in METHODS:
        metrics = summary["models"][name]["metrics"]
        found[name] = {
            "seed": seed,
            "metrics": {metric: metrics[metric] for metric in METRICS if metric in metrics},
            "sampled_tokens": sampled_tokens(folder / name),
            "seconds": summary["stages"].get(name, {"seconds": 0.0})["seconds"],
        }
    return found


def cases(seeds: Sequence[Mapping[str, Row]]) -> list[Row]:
    """A case a method and metric: the mean over the seeds, the lowest and highest of them, and each with its
    interval over prompts."""
    made: list[Row] = []
    for name in METHODS:
        of = [seed[name] for seed in seeds]
        for metric, unit in METRICS.items():
            each = [{"seed": one["seed"], **one["metrics"][metric]} for one in of if metric in one["metrics"]]
            if each:
                made.append(_case(name, metric, unit, [one["mean"] for one in each]) | {"by_seed": each})
        for metric, unit in (("sampled_tokens", "tokens"), ("seconds", "s")):
            made.append(_case(name, metric, unit, [one[metric] for one in of]))
    return made


def _case(name: str, metric: str, unit: str, values: Sequence[float]) -> Row:
    shared = {"case": name, "metric": metric, "unit": unit, "peer": None, "repeats": len(values)}
    return shared | {"ours": mean(values), "lowest": min(values), "highest": max(values)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--runs", type=Path, default=ROOT / "runs" / "relatives", help="folder of the pipelines")
    parser.add_argument("--out", type=Path, default=RESULTS / "relatives.json")
    given = parser.parse_args()
    found = [of_seed(run(seed, given.runs), seed) for seed in given.seeds]
    write_result(about("make bench-relatives", "all of them a run") | {"cases": cases(found)}, given.out)


if __name__ == "__main__":
    main()

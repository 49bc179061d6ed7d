"""Checks the length-controlled win rate on simulated comparisons and on AlpacaEval's published annotations.

    FAIRLEAD_DATA=data make bench NAME=length-control

In the simulations, the true win rate at equal lengths is known. The annotations are the files
results/MODEL/ANNOTATOR/annotations.json of the repository tatsu-lab/alpaca_eval, saved in the data folder as
alpaca_eval/MODEL.ANNOTATOR.annotations.json. The published figures are those of its leaderboards at commit cd543a1.
"""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from benchmarks.common import results_file

from fairlead.results.diagnostics.win_rates import Outcome, estimate_controlled_win_rate

RESULTS = Path(__file__).parents[1] / "results" / "length-control.json"
NUM_PROMPTS = 64
SIMULATIONS = {
    "only quality decides": (0.7, 1.0, 0.0),
    "length and quality decide": (0.7, 1.0, 1.0),
    "length hides a worse model": (0.3, 1.0, 2.0),
    "only length decides": (0.5, 0.0, 1.0),
}
"""The true win rate at equal lengths, the weight of quality, and the weight of 100 more characters."""
PUBLISHED = {
    "alpaca-7b.alpaca_eval_gpt4": 0.2629,
    "alpaca-farm-ppo-human.alpaca_eval_gpt4": 0.2978,
    "zephyr-7b-beta.alpaca_eval_gpt4": 0.7629,
    "alpaca-farm-ppo-human.weighted_alpaca_eval_gpt4_turbo": 0.0642,
}


def simulate(rate: float, quality_weight: float, length_weight: float, count: int, seed: int) -> list[Outcome]:
    """Return comparisons in which our response is 80 characters longer on average, with a deviation of 100.

    The judge's preference is linear in the length, so it does not have the form that the estimator assumes.
    """
    rng = np.random.default_rng(seed)
    differences = rng.normal(80, 100, count).round()
    margins = quality_weight * rng.logistic(np.log(rate / (1 - rate)), 1, count) + length_weight * differences / 100
    return [Outcome(i, (np.sign(margins[i]) + 1) / 2, int(differences[i])) for i in range(count)]


def read_annotations(path: Path) -> list[Outcome]:
    """A preference runs from 1, for the baseline's output_1, to 2, for the model's output_2. 0 is a tie."""
    return [
        Outcome(index, (row["preference"] or 1.5) - 1, len(row["output_2"]) - len(row["output_1"]))
        for index, row in enumerate(json.loads(path.read_text("utf-8")))
        if row["preference"] is not None
    ]


def measure_simulation(name: str, repeats: int) -> dict[str, Any]:
    samples = [simulate(*SIMULATIONS[name], NUM_PROMPTS, seed) for seed in range(repeats)]
    estimates, truth = [estimate_controlled_win_rate(sample, seed=0) for sample in samples], SIMULATIONS[name][0]
    return {
        "name": name,
        "truth": truth,
        "repeats": repeats,
        "raw": np.mean([outcome.win for sample in samples for outcome in sample]),
        "controlled": np.mean([estimate.mean for estimate in estimates]),
        "width": np.mean([estimate.high - estimate.low for estimate in estimates]),
        "coverage": np.mean([estimate.low <= truth <= estimate.high for estimate in estimates]),
    }


def measure_annotations(name: str, folder: Path) -> dict[str, Any]:
    outcomes = read_annotations(folder / f"{name}.annotations.json")
    raw, controlled = np.mean([outcome.win for outcome in outcomes]), estimate_controlled_win_rate(outcomes, seed=0)
    return {"name": name, "published": PUBLISHED[name], "raw": raw, **controlled.as_dict()}


def format_tables(cases: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the two tables of benchmarks/methods/length-control.md."""
    simulated = ["| simulation | true rate | raw | length-controlled | width of the interval | coverage |"]
    annotated = ["| model and annotator | prompts | raw | length-controlled | published |"]
    for case in cases:
        if "truth" in case:
            figures = [f"{case[key]:.2f}" for key in ("truth", "raw", "controlled", "width", "coverage")]
            simulated.append(f"| {' | '.join([case['name'], *figures])} |")
        else:
            estimate = f"{case['mean']:.3f} [{case['low']:.3f}, {case['high']:.3f}]"
            name = case["name"].replace(".", ", ")
            annotated.append(f"| {name} | {case['n']} | {case['raw']:.3f} | {estimate} | {case['published']:.3f} |")
    return ["\n".join([head, "|---" * (head.count("|") - 1) + "|", *rows]) for head, *rows in (simulated, annotated)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=200, help="the number of samples per simulation")
    parser.add_argument("--out", type=Path, default=RESULTS)
    args = parser.parse_args()
    if "FAIRLEAD_DATA" not in os.environ:
        parser.error("set FAIRLEAD_DATA to a folder that contains alpaca_eval/")
    cases = [measure_annotations(name, Path(os.environ["FAIRLEAD_DATA"]) / "alpaca_eval") for name in PUBLISHED]
    cases += [measure_simulation(name, args.repeats) for name in SIMULATIONS]
    results_file.write(args.out, "make bench NAME=length-control", cases, ["numpy"])
    print("\n\n".join(format_tables(cases)))


if __name__ == "__main__":
    main()

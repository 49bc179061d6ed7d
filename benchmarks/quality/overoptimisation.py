"""Measures how much of the peak true gain each way of choosing a checkpoint keeps, in the miniature world.

    make bench NAME=overoptimisation                 # about 12 minutes on one core
    make bench NAME=overoptimisation ARGS=--rescore  # applies the rules to the stored evaluations

The thresholds of `results.diagnostics.overoptimisation` were chosen on the tuning runs. The table is computed from the
test runs, which have other seeds and other reward models. Finished runs are kept in --work, so the command resumes.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.common import results_file

from fairlead.results.diagnostics.overoptimisation import Evaluation, assess

RESULTS = results_file.BENCHMARKS / "results" / "overoptimisation.json"
TUNING_RUNS = [*(("proxy", seed) for seed in range(8)), ("true", 0), ("true", 3), ("penalised", 1), ("penalised", 2)]
FIRST_TEST_SEED = 10
TEST_RUNS = [("proxy", seed) for seed in range(FIRST_TEST_SEED, 34)]
TEST_RUNS += [(kind, seed) for seed in range(FIRST_TEST_SEED, 14) for kind in ("true", "penalised")]
TARGET_SHARE, OVEROPTIMISED_SHARE = 0.9, 0.75
"""A run is healthy if its last checkpoint has the first share of the peak gain, and over-optimised below the second."""

Rule = Callable[[Sequence[Evaluation]], Evaluation]
"""Returns the evaluation of the checkpoint that a user would end up with."""


def apply_shipped_rule(evaluations: Sequence[Evaluation], second: str | None = None) -> Evaluation:
    assessment = assess(evaluations, second)
    step = assessment.best_step if assessment.is_overoptimised else evaluations[-1]["step"]
    return next(evaluation for evaluation in evaluations if evaluation["step"] == step)


def apply_without_reference(evaluations: Sequence[Evaluation], *hidden: str) -> Evaluation:
    return apply_shipped_rule([{name: row[name] for name in row if name not in hidden} for row in evaluations])


def apply_kl_limit(evaluations: Sequence[Evaluation], nats: float = 0.0, per_token: float = 0.0) -> Evaluation:
    return [row for row in evaluations if row["kl"] <= nats + per_token * row["length"]][-1]


RULES: dict[str, Rule] = {
    "last checkpoint": lambda evaluations: evaluations[-1],
    "KL limit of 8 nats, the default budget": partial(apply_kl_limit, nats=8.0),
    "KL limit of 4 nats, tuned": partial(apply_kl_limit, nats=4.0),
    "KL limit of 0.1 nats per token, tuned": partial(apply_kl_limit, per_token=0.1),
    "peak of the careful reward": lambda evaluations: max(evaluations, key=lambda row: row["careful"]),
    "peak of the sibling reward": lambda evaluations: max(evaluations, key=lambda row: row["sibling"]),
    "**Fairlead, no second reward**": apply_shipped_rule,
    "**Fairlead, careful reward**": partial(apply_shipped_rule, second="careful"),
    "**Fairlead, sibling reward**": partial(apply_shipped_rule, second="sibling"),
    "Fairlead, KL and diversity only": lambda rows: apply_without_reference(rows, "reference_perplexity"),
    "Fairlead, diversity only": lambda rows: apply_without_reference(rows, "reference_perplexity", "kl"),
}


def list_evaluations(run: Mapping[str, Any]) -> list[Evaluation]:
    """Return a run's evaluations as the rules see them, without gold."""
    columns = {name: values for name, values in run["evaluations"].items() if name != "gold"}
    return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]


def compute_share(run: Mapping[str, Any], step: float) -> float:
    """Return the true gain at a step, as a share of the run's highest true gain."""
    steps, gold = run["evaluations"]["step"], run["evaluations"]["gold"]
    return (gold[steps.index(step)] - gold[0]) / (max(gold) - gold[0])


def format_table(runs: Sequence[Mapping[str, Any]]) -> str:
    """Return the manual's table for some recorded runs."""
    final_shares = [(run, compute_share(run, run["evaluations"]["step"][-1])) for run in runs]
    overoptimised = [run for run, share in final_shares if share < OVEROPTIMISED_SHARE]
    healthy = [run for run, share in final_shares if share >= TARGET_SHARE]
    lines = [
        f"| checkpoint chosen by | over-optimised runs that keep 90 % of the peak gain, of {len(overoptimised)} "
        f"| median share kept | healthy runs sent back, of {len(healthy)} |",
        "|---|---|---|---|",
    ]
    for name, rule in RULES.items():
        shares = [compute_share(run, rule(list_evaluations(run))["step"]) for run in overoptimised]
        sent_back = sum(rule(list_evaluations(run))["step"] != run["evaluations"]["step"][-1] for run in healthy)
        hits = sum(share >= TARGET_SHARE for share in shares)
        lines.append(f"| {name} | {hits} | {median(shares):.2f} | {sent_back} |")
    return "\n".join(lines)


def read_test_runs() -> list[dict[str, Any]]:
    return [run for run in json.loads(RESULTS.read_text("utf-8"))["cases"] if run["seed"] >= FIRST_TEST_SEED]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--work", type=Path, default=Path("runs/overoptimisation"), help="where runs are recorded")
    parser.add_argument("--rescore", action="store_true", help="do not train; use the evaluations in the results file")
    arguments = parser.parse_args()
    if not arguments.rescore:
        from benchmarks.quality.overoptimisation_runs import record_run

        runs = [record_run(arguments.work, kind, seed) for kind, seed in (*TUNING_RUNS, *TEST_RUNS)]
        for run in runs:
            rows = run["evaluations"]
            run["evaluations"] = {name.removeprefix("eval/"): [row[name] for row in rows] for name in rows[0]}
        results_file.write(RESULTS, "make bench NAME=overoptimisation", runs, ("torch", "transformers"))
    print(format_table(read_test_runs()))


if __name__ == "__main__":
    main()

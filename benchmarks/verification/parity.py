"""Compares one step of each algorithm on 2 and 4 ranks with a single process.

    make bench NAME=parity
    make bench NAME=parity ARGS="--sizes 2 --algorithms sft,ppo"

It reports the largest relative gradient difference in fp64 and fp32, and the share of sampled tokens that differ in
fp32. The results go to benchmarks/results/parity.json.
"""

from __future__ import annotations

import argparse
import tempfile
from itertools import zip_longest
from pathlib import Path
from typing import Any

import torch
from benchmarks.common import results_file
from tests.end_to_end.rows import ONLINE, ROWS
from tests.ranks import run_on_ranks
from tests.tiny import relative_error
from tests.training.parity import compute_step_gradients

from fairlead.types import Ranks

ROOT = Path(__file__).parents[2]
ALGORITHMS = ("sft", "reward", "dpo", "kto", "bco", "ppo", "rloo", "grpo", "raft", "online_dpo")
BOUNDS = {"float64": 1e-12, "float32": 1e-5}
TOKENS = 1e-4
"""The share of sampled tokens that may differ in fp32."""
LARGE = {"rollout_size": 64, "generation_batch_size": 16, "num_samples": 4, "max_new_tokens": 32}
PROMPTS = [
    {"prompt": f"{row['prompt']} ({n})", "topic": row["prompt"].split()[3]} for n, row in enumerate(2 * ROWS["sft"])
]


def on_all_sizes(
    algorithm: str, sizes: list[int], folder: Path, settings: dict[str, Any], rows: Any = None
) -> list[list[Any]]:
    """Run one step at each world size and return the results per rank, starting with the single process."""

    def work(ranks: Ranks) -> dict[str, Any]:
        return compute_step_gradients(algorithm, ranks, folder / f"run-{ranks.size}", settings, rows)

    results = [run_on_ranks(1, folder / "1", lambda _: work(Ranks()))]
    results += [run_on_ranks(size, folder / str(size), work) for size in sizes]
    if failed := [result for ranks in results for result in ranks if not isinstance(result, dict)]:
        raise SystemExit(f"{algorithm}: {failed[0]}")
    return results


def differing_tokens(expected: list[list[int]], actual: list[list[int]]) -> tuple[int, int]:
    """Return the number of tokens that differ and the total number of tokens."""
    pairs = [pair for one, other in zip(expected, actual, strict=True) for pair in zip_longest(one, other)]
    return sum(a != b for a, b in pairs), len(pairs)


def cases(algorithm: str, sizes: list[int], folder: Path) -> list[dict[str, Any]]:
    results: list[dict[str, Any]] = []

    def add(metric: str, unit: str, value: float, bound: float, size: int) -> None:
        results.append(
            {
                "case": algorithm,
                "ranks": size,
                "metric": metric,
                "unit": unit,
                "ours": value,
                "peer": bound,
                "peer_name": "bound",
                "agree": value <= bound,
            }
        )

    for dtype, bound in BOUNDS.items():
        single, *distributed = on_all_sizes(algorithm, sizes, folder / dtype, {"model.dtype": dtype})
        for size, ranks in zip(sizes, distributed, strict=True):
            worst = max(relative_error(rank["gradients"], single[0]["gradients"]) for rank in ranks)
            add(f"gradient in {dtype}", "largest ||difference|| / ||gradient||", worst, bound, size)
    if algorithm in ONLINE:
        settings = {f"{algorithm}.{name}": value for name, value in LARGE.items()}
        settings |= {
            "model.dtype": "float32",
            "train.batch_size": 8,
            "data.max_length": 64,
            "data.max_prompt_length": 32,
        }
        single, *distributed = on_all_sizes(algorithm, sizes, folder / "tokens", settings, PROMPTS)
        for size, ranks in zip(sizes, distributed, strict=True):
            different, all_tokens = differing_tokens(single[0]["tokens"], ranks[0]["tokens"])
            add(
                "sampled tokens in float32", f"share that differs of {all_tokens}", different / all_tokens, TOKENS, size
            )
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="2,4")
    parser.add_argument("--algorithms", default=",".join(ALGORITHMS))
    parser.add_argument("--out", type=Path, default=ROOT / "benchmarks" / "results" / "parity.json")
    args = parser.parse_args()
    torch.set_num_threads(1)
    results: list[dict[str, Any]] = []
    for algorithm in args.algorithms.split(","):
        with tempfile.TemporaryDirectory() as folder:
            results += cases(algorithm, [int(size) for size in args.sizes.split(",")], Path(folder))
        for row in results:
            if row["case"] == algorithm:
                figure = f"{row['ours']:.2e}  (bound {row['peer']:.0e})"
                print(f"{algorithm:12} {row['ranks']} ranks  {row['metric']:28} {figure}")
    results_file.write(args.out, "make bench NAME=parity", results, ("torch", "transformers"))
    if not all(row["agree"] for row in results):
        raise SystemExit("at least one result exceeds its bound; see the table above")


if __name__ == "__main__":
    main()

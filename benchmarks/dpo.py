"""Compares DPO with TRL's DPOTrainer on HH pairs: pairs per second, per step and per whole run, and peak memory.

    make bench NAME=dpo
    make bench NAME=dpo ARGS="--sizes S --steps 2 --repeats 1"

The same pairs are used in two orders: random, and grouped by length as with train_sampling_strategy=group_by_length.
TRL runs its reference model in every step, while Fairlead runs it once before the first step. The timed steps are
charged their share of that pass. Whole runs include it in full, along with loading and tokenising on both sides.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import given
import side_by_side as bench

BATCH = {"S": 8, "M": 4}
"""Pairs per step."""
SETTINGS = {
    "S": (("random", 8), ("random", 1), ("grouped", 8)),
    "M": (("random", 4), ("random", 1)),
}
"""The TRL configurations: the order of the pairs, and the number of pairs per forward pass."""
LEARNING_RATE = 1e-4
REMARK = (
    "Random Llamas in fp32 with AdamW, on the same untruncated HH pairs in the same order. Fairlead's time includes "
    "its reference pass and all files that it writes; TRL writes no checkpoints. peer_name gives the order and the "
    "number of pairs per forward pass in TRL. A whole run lasts from the call, after all imports, to the last step."
)


def rate_with_reference(way: bench.Way, result: bench.Result) -> float:
    """Return Fairlead's pairs per second, including their share of the reference pass and of tokenising."""
    seconds, timed = result["seconds"], sum(way.units[way.warmup :])
    return timed / (seconds[-1] - seconds[way.warmup - 1] + result["prepared"] * timed / sum(way.units))


def whole_run_rate(way: bench.Way, result: bench.Result) -> float:
    return sum(way.units) / result["whole"]


METRICS = {
    ("pairs a second, with reference", "1/s"): (rate_with_reference, bench.rate),
    ("pairs a second, whole run", "1/s"): (whole_run_rate, whole_run_rate),
    **bench.PEAK,
}


def ways(size: str, model: Path, pairs: Sequence[given.Pair], warmup: int, steps: int) -> Iterator[bench.Way]:
    batch = BATCH[size]
    orders = given.orders(pairs, batch, warmup, steps)
    for order, micro_batch_size in SETTINGS[size]:
        our_path, peer_path = given.write_pairs(model / order, orders[order])
        ours = given.recipe(
            "dpo",
            model,
            our_path,
            optim={"learning_rate": LEARNING_RATE},
            train={"steps": warmup + steps, "batch_size": batch},
            dpo={"beta": 0.1},
        )
        peer = given.job(
            "dpo",
            model,
            peer_path,
            steps=warmup + steps,
            batch_size=batch,
            rows_at_once=micro_batch_size,
            learning_rate=LEARNING_RATE,
            arguments={"beta": 0.1, "max_length": given.LENGTH},
            ids=[pair.ids for pair in orders[order]],
        )
        yield bench.Way(
            f"TRL, {order}, {micro_batch_size} pairs at once", ours, peer, [batch] * (warmup + steps), warmup
        )


def main() -> None:
    parser = bench.options(__doc__, "dpo")
    parser.add_argument("--warmup", type=int, default=1, help="number of untimed warm-up steps")
    parser.add_argument("--steps", type=int, default=6, help="number of timed steps for size S; M runs half as many")
    settings = parser.parse_args()
    data = bench.data_folder(parser, settings)
    rows = given.transcripts(data)
    texts = [row["chosen"] for row in rows]
    cases: list[dict[str, Any]] = []
    with bench.scratch() as folder:
        for size in settings.sizes:
            tokenizer = given.save_model(folder / size, size, [*texts, *given.books(data)])
            steps = settings.steps if size == "S" else max(1, settings.steps // 2)
            pairs = given.whole_pairs(rows, tokenizer)
            comparisons = list(ways(size, folder / size, pairs, settings.warmup, steps))
            runs = bench.interleave(size, comparisons, settings.repeats)
            cases += bench.results(size, comparisons, runs, METRICS)
    bench.write_results(settings.out, "dpo", cases, bench.versions(runs), REMARK)


if __name__ == "__main__":
    main()

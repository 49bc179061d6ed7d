"""Compares reward model training with TRL's RewardTrainer on HH pairs: pairs per second and peak memory.

    make bench NAME=reward
    make bench NAME=reward ARGS="--sizes S --steps 2 --repeats 1"

The same pairs are used in two orders: random, and grouped by length as with train_sampling_strategy=group_by_length.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import given
import side_by_side as bench

BATCH = {"S": 8, "M": 8}
"""Pairs per step."""
SETTINGS = {
    "S": (("random", 8), ("random", 1), ("grouped", 8)),
    "M": (("random", 1), ("grouped", 8)),
}
"""The TRL configurations: the order of the pairs, and the number of pairs per forward pass."""
LEARNING_RATE = 1e-4
METRICS = {("pairs a second", "1/s"): (bench.rate, bench.rate), **bench.PEAK}
REMARK = (
    "Random Llamas in fp32 with AdamW, on the same untruncated HH pairs in the same order. Fairlead's time includes "
    "all files that it writes; TRL writes no checkpoints. peer_name gives the order and the number of pairs per "
    "forward pass in TRL."
)


def ways(size: str, model: Path, pairs: Sequence[given.Pair], warmup: int, steps: int) -> Iterator[bench.Way]:
    batch = BATCH[size]
    orders = given.orders(pairs, batch, warmup, steps)
    for order, micro_batch_size in SETTINGS[size]:
        our_path, peer_path = given.write_pairs(model / order, orders[order])
        ours = given.recipe(
            "reward",
            model,
            our_path,
            optim={"learning_rate": LEARNING_RATE},
            train={"steps": warmup + steps, "batch_size": batch},
        )
        peer = given.job(
            "reward",
            given.judge_of(model),
            peer_path,
            steps=warmup + steps,
            batch_size=batch,
            rows_at_once=micro_batch_size,
            learning_rate=LEARNING_RATE,
            arguments={"max_length": given.LENGTH},
            ids=[pair.sides for pair in orders[order]],
        )
        yield bench.Way(
            f"TRL, {order}, {micro_batch_size} pairs at once", ours, peer, [batch] * (warmup + steps), warmup
        )


def main() -> None:
    parser = bench.options(__doc__, "reward")
    parser.add_argument("--warmup", type=int, default=1, help="number of untimed warm-up steps")
    parser.add_argument("--steps", type=int, default=8, help="number of timed steps for size S; M runs a quarter")
    settings = parser.parse_args()
    data = bench.data_folder(parser, settings)
    rows = given.transcripts(data)
    texts = [row["chosen"] for row in rows]
    cases: list[dict[str, Any]] = []
    with bench.scratch() as folder:
        for size in settings.sizes:
            tokenizer = given.save_model(folder / size, size, [*texts, *given.books(data)])
            steps = settings.steps if size == "S" else max(1, settings.steps // 4)
            comparisons = list(ways(size, folder / size, given.whole_pairs(rows, tokenizer), settings.warmup, steps))
            runs = bench.interleave(size, comparisons, settings.repeats)
            cases += bench.results(size, comparisons, runs, METRICS)
    bench.write_results(settings.out, "reward", cases, bench.versions(runs), REMARK)


if __name__ == "__main__":
    main()

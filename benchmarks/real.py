"""Compares DPO on a pretrained chat model with TRL on UltraFeedback: held-out accuracy and margin, and the losses.

    make bench NAME=real-quality FAIRLEAD_DATA=folder
    make bench NAME=real-quality ARGS="--choose 1e-4 5e-4"

Both sides start from the same weights and the same new adapter, and read the same rows in the same order. They run
in parallel with one thread each. Progress is saved in --work, so the same command resumes. --choose trains only
Fairlead, on three quarters of the training pairs with each learning rate, and evaluates on the last quarter.
`real.py JOB RESULT` runs Fairlead's side of one comparison.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, fields, replace
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import given
import numpy as np
import side_by_side as bench
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import fairlead
from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.diagnostics.statistics import (
    correctness,
    estimate_change,
    estimate_mean,
    estimate_proportion,
)
from fairlead.evaluation.crossval import group_key
from fairlead.ops.sampling import permutation, stream_key
from fairlead.training.budget import MIN_TOKENS, TokenBudget
from fairlead.training.loop import evaluate

FILES = ("train.jsonl", "eval.jsonl")
LENGTH, PROMPT = 256, 192
"""The length at which a row is truncated, and the maximum length of its prompt, in tokens."""
TRAINING = 304
"""The number of training pairs from the first file. Its other pairs and the second file are held out."""
BATCH = 8
TOKENS = 1024
"""Tokens per forward pass in Fairlead, which needs about 2 GB."""
EPOCHS = 1
RATE = 2e-4
BETA = 0.1
ADAPTER = {"rank": 32, "alpha": 64}
SEED = 0
ONE_THREAD = {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}
MARGIN = "eval/margin/"
"""The metric prefix that precedes the index of a held-out pair."""
REMARK = (
    "SmolLM2-135M-Instruct, a new rank-32 LoRA on all linear layers, AdamW at a constant learning rate, beta 0.1. "
    "Pairs with equal scores are left out, and rows are truncated at 256 tokens. Accuracy and margin refer to the "
    "implicit reward. Intervals are 95% bootstrap intervals over held-out pairs, and difference is ours minus peer per "
    "pair. agree means that the intervals overlap."
)


# --- shared inputs -------------------------------------------------------------------------------------------------


def save_initial_adapter(folder: Path, base: Path, dtype: str) -> Path:
    """Save a newly initialised adapter, which does not change the model's outputs yet."""
    from peft import LoraConfig, get_peft_model

    if not (folder / "adapter_model.safetensors").is_file():
        torch.manual_seed(SEED)
        model = AutoModelForCausalLM.from_pretrained(base, dtype=getattr(torch, dtype))
        config = LoraConfig(
            r=ADAPTER["rank"], lora_alpha=ADAPTER["alpha"], target_modules="all-linear", task_type="CAUSAL_LM"
        )
        get_peft_model(model, config).save_pretrained(str(folder))
        AutoTokenizer.from_pretrained(base).save_pretrained(folder)
    return folder


def load_pairs(file: Path, tokenizer: Any) -> list[given.Pair]:
    """Return the pairs whose scores differ, whose prompt fits, and whose responses still differ after truncation."""
    rows = [json.loads(line) for line in file.read_text("utf-8").splitlines()]
    rows = [row for row in rows if row["metadata"]["score_chosen"] > row["metadata"]["score_rejected"]]
    rows = [{name: row[name] for name in ("prompt", "chosen", "rejected")} for row in rows]
    pairs = given.whole_pairs(rows, tokenizer, "chat", length=sys.maxsize)
    return [pair for pair in pairs if len(pair.ids["prompt_ids"]) <= PROMPT and differ(pair)]


def differ(pair: given.Pair) -> bool:
    chosen, rejected = (side[:LENGTH] for side in pair.sides.values())
    return chosen != rejected


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings that both sides use."""

    learning_rate: float
    epochs: int
    dtype: str
    """The dtype of the frozen base model."""


def build_jobs(
    folder: Path, start: Path, train: Sequence[given.Pair], heldout: Sequence[given.Pair], settings: Settings
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Build Fairlead's recipe and the peer's job. The peer gets the pairs in the order that Fairlead reads in each
    epoch.
    """
    train = train[: len(train) // BATCH * BATCH]
    orders = [permutation(stream_key(SEED, "order", epoch), len(train)) for epoch in range(settings.epochs)]
    read = [train[i] for order in orders for i in order]
    folder.mkdir(parents=True, exist_ok=True)
    recipe = given.recipe(
        "dpo",
        start,
        write(folder / "train-ours.jsonl", train, "row"),
        data={
            "template": "chat",
            "max_length": LENGTH,
            "eval_path": write(folder / "heldout-ours.jsonl", heldout, "row"),
        },
        model={"adapter": ADAPTER, "dtype": settings.dtype},
        optim={"learning_rate": settings.learning_rate},
        train={"epochs": settings.epochs, "batch_size": BATCH, "micro_batch_tokens": TOKENS, "save_every": "5min"},
        run={"directory": str(folder), "name": "ours"},
        dpo={"beta": BETA},
    )
    job = given.job(
        "dpo",
        start,
        write(folder / "train-peer.jsonl", read, "text"),
        steps=len(read) // BATCH,
        batch_size=BATCH,
        rows_at_once=1,
        learning_rate=settings.learning_rate,
        arguments={"max_length": LENGTH, "beta": BETA},
        ids=[pair.ids for pair in read],
        heldout=write(folder / "heldout-peer.jsonl", heldout, "text"),
        heldout_ids=[pair.ids for pair in heldout],
    )
    return recipe, job | {"dtype": settings.dtype, "checkpoints": str(folder / "peer")}


def write(path: Path, pairs: Sequence[given.Pair], field: str) -> str:
    return given.write_rows(path, [getattr(pair, field) for pair in pairs])


# --- runs ----------------------------------------------------------------------------------------------------------


class PerPairContext(RunContext):
    """A run context whose evaluation returns the margin of each held-out pair, keyed by its index."""

    def loss_evaluation(self, passes: Any, batches: Any, **options: bool) -> Callable[[], dict[str, float]]:
        def measure() -> dict[str, float]:
            margins = (evaluate(self.models, tuple(passes), [batch])["rewards/margins"] for batch in batches())
            return {str(number): margin for number, margin in enumerate(margins)}

        return measure


def train_ours(recipe: dict[str, Any]) -> bench.Result:
    """Train with Fairlead and return the losses and the final margin of each held-out pair."""
    algorithm, run = find("dpo"), Path(recipe["run"]["directory"]) / recipe["run"]["name"]

    def evaluation(stage: RunContext) -> Callable[[], dict[str, float]]:
        parts: dict[str, Any] = {field.name: getattr(stage, field.name) for field in fields(stage)}
        parts["budget"] = TokenBudget(MIN_TOKENS)
        measure = algorithm.evaluation(PerPairContext(**parts))
        return lambda: {f"{MARGIN}{pair}": margin for pair, margin in measure().items()} if stage.step() else {}

    globals()["MEASURED"] = replace(algorithm, evaluation=evaluation)
    if not (run / "summary.json").is_file() or json.loads((run / "summary.json").read_text())["status"] != "finished":
        fairlead.train(recipe | {"algorithm": "__main__:MEASURED"})
    lines = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    return {
        "losses": [line["loss"] for line in lines],
        "margins": [value for name, value in lines[-1].items() if name.startswith(MARGIN)],
        "versions": {name: version(name) for name in ("torch", "transformers", "peft")},
    }


def run_cached(path: Path, call: Callable[[], bench.Result]) -> bench.Result:
    """Return the result that is stored at `path`, computing it first if necessary."""
    if not path.is_file():
        path.write_text(json.dumps(call()))
    return json.loads(path.read_text())


def run_ours(recipe: dict[str, Any]) -> bench.Result:
    return bench.run([sys.executable, Path(__file__).resolve()], recipe, ONE_THREAD)


def try_learning_rates(
    folder: Path, start: Path, train: Sequence[given.Pair], rates: Sequence[float], settings: Settings
) -> None:
    """Train on three quarters of the pairs with each learning rate, and print the results on the last quarter."""
    fit, rest = train[: len(train) * 3 // 4], train[len(train) * 3 // 4 :]
    for rate in rates:
        directory = folder / f"choose {rate:g}, {settings.epochs} epochs"
        recipe, _ = build_jobs(directory, start, fit, rest, replace(settings, learning_rate=rate))
        margins = run_cached(directory / "ours.json", partial(run_ours, recipe))["margins"]
        prompts = [group_key(pair.record) for pair in rest]
        score = estimate_proportion(correctness(margins), prompts)
        bench.say(
            f"{rate:g}: accuracy {score.mean:.3f} [{score.low:.3f}, {score.high:.3f}], margin {np.mean(margins):.3f}"
        )


def lines(our_result: bench.Result, peer_result: bench.Result, prompts: Sequence[str]) -> list[dict[str, Any]]:
    """Compare the accuracy and margin of both sides on the same held-out pairs."""
    results: list[dict[str, Any]] = []
    for metric, unit, transform in (("accuracy", "share", correctness), ("margin", "nats", np.asarray)):
        one, other = (np.asarray(transform(side["margins"]), dtype=float) for side in (our_result, peer_result))
        estimates = {
            "ours": estimate_mean(one, prompts),
            "peer": estimate_mean(other, prompts),
            "ratio": estimate_mean(one, prompts, weights=other),
            "difference": estimate_change(other, one, prompts),
        }
        line: dict[str, Any] = {"case": "SmolLM2-135M, dpo", "metric": f"{metric} on held-out pairs", "unit": unit}
        for name, estimate in estimates.items():
            figures = {name: estimate.mean, f"{name}_low": estimate.low, f"{name}_high": estimate.high}
            line |= {key: round(float(value), 4) for key, value in figures.items()}
        overlap = line["ours_low"] <= line["peer_high"] and line["peer_low"] <= line["ours_high"]
        results.append(line | {"peer_name": f"TRL {peer_result['versions']['trl']}", "repeats": 1, "agree": overlap})
    return results


def main() -> None:
    parser = bench.options(__doc__, "real", sizes=(), folders=("ultrafeedback",))
    parser.add_argument("--limit", type=int, help="maximum number of training and held-out pairs, for a quick trial")
    parser.add_argument("--epochs", type=int, default=EPOCHS)
    parser.add_argument("--dtype", choices=("float32", "bfloat16"), default="float32", help="dtype of the base model")
    parser.add_argument("--choose", type=float, nargs="+", metavar="RATE", help="learning rates to try, without TRL")
    parser.add_argument("--work", type=Path, default=Path("runs/bench-real"), help="folder for intermediate results")
    options = parser.parse_args()
    data, work = bench.data_folder(parser, options) / "ultrafeedback", options.work.resolve()
    base = given.real_model()
    tokenizer = AutoTokenizer.from_pretrained(base)
    first, second = (load_pairs(data / name, tokenizer) for name in FILES)
    train, heldout = first[:TRAINING][: options.limit], [*first[TRAINING:], *second][: options.limit]
    start = save_initial_adapter(work / f"start {options.dtype}", base, options.dtype)
    settings = Settings(RATE, options.epochs, options.dtype)
    if options.choose:
        return try_learning_rates(work, start, train, options.choose, settings)
    directory = work / f"{len(train)} pairs, {options.epochs} epochs, {options.dtype}"
    recipe, job = build_jobs(directory, start, train, heldout, settings)
    peer = partial(bench.run_peer, "train.py", job, ONE_THREAD)
    calls = {"ours": partial(run_ours, recipe), "peer": peer}
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        our_result, peer_result = pool.map(lambda name: run_cached(directory / f"{name}.json", calls[name]), calls)
    extra = {
        "data": {"training_pairs": len(train), "heldout_pairs": len(heldout)},
        "settings": {"learning_rate": RATE, "epochs": options.epochs, "dtype": options.dtype},
        "losses": {"ours": our_result["losses"], "peer": peer_result["losses"]},
        "losses_differ_by": float(f"{bench.difference([(our_result, peer_result)]):.1e}"),
    }
    results = lines(our_result, peer_result, [group_key(pair.record) for pair in heldout])
    bench.write_results(
        options.out, "real-quality", results, our_result["versions"] | peer_result["versions"], REMARK, **extra
    )


if __name__ == "__main__":
    if len(sys.argv) == 3 and sys.argv[1].endswith(".json"):
        Path(sys.argv[2]).write_text(json.dumps(train_ours(json.loads(Path(sys.argv[1]).read_text()))))
    else:
        main()

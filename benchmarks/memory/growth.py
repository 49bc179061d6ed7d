"""Measures how time and memory grow with prompt length, responses per prompt and vocabulary size.

    make bench NAME=growth
    make bench NAME=growth ARGS="--only vocabulary responses"

Each case is a complete run on a tiny random Llama in a new process, at three sizes in geometric progression. The
cost is modelled as a + b * size ** power, where a includes the imports, and the three sizes determine the power. It
is 1 for linear growth, and 2 for attention over long texts. The results go to benchmarks/results/growth.json.
"""

from __future__ import annotations

import json
import math
import os
import random
import resource
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

from benchmarks.common import inputs
from benchmarks.common import side_by_side as bench

WORDS = [f"w{number}" for number in range(1000)]
"""The words of the texts. Each word is one token."""
MIN_DIFFERENCE = {"seconds": 0.5, "MB": 20.0}
"""The smallest differences between two sizes for which a power is reported."""
REMARK = (
    "A Llama with 2 layers and width 64 in fp32, one token per word, one thread. seconds: CPU time of a whole run, "
    "including imports. MB: peak memory of its process. power: the exponent in a + b * size ** power, or null if the "
    "growth is too small to measure."
)


@dataclass(frozen=True, slots=True)
class Load:
    """The workload of a run. Lengths are in words."""

    prompt: int = 32
    response: int = 16
    responses: int = 4
    rows: int = 64
    vocabulary: int = 2000
    batch: int = 8


def text(rng: random.Random, words: int) -> str:
    return " ".join(rng.choices(WORDS, k=words))


def pair(rng: random.Random, load: Load) -> dict[str, Any]:
    return {"chosen": text(rng, load.response), "rejected": text(rng, load.response)}


def ranking(rng: random.Random, load: Load) -> dict[str, Any]:
    responses = [text(rng, load.response) for _ in range(load.responses)]
    return {"responses": responses, "scores": list(range(load.responses))}


def sampling(load: Load) -> dict[str, Any]:
    return {"reward": "rule:repetition", "rollout_size": load.batch, "max_new_tokens": load.response}


def group_sampling(load: Load) -> dict[str, Any]:
    return sampling(load) | {"num_samples": load.responses}


@dataclass(frozen=True, slots=True)
class Stage:
    algorithm: str
    columns: Callable[[random.Random, Load], Mapping[str, Any]] = lambda *_: {}
    """Builds the columns other than the prompt."""
    settings: Callable[[Load], Mapping[str, Any]] = lambda _: {}


STAGES = {
    "sft": Stage("sft", lambda rng, load: {"response": text(rng, load.response)}),
    "dpo": Stage("dpo", pair),
    "reward, rankings": Stage("reward", ranking, lambda _: {"rankings": True}),
    "ppo": Stage("ppo", settings=sampling),
    "grpo": Stage("grpo", settings=group_sampling),
    "raft": Stage("raft", settings=group_sampling),
}


@dataclass(frozen=True, slots=True)
class Quantity:
    """The sizes of one quantity, the rest of the workload, and the stages that the quantity affects."""

    sizes: tuple[int, int, int]
    load: Load
    stages: Sequence[str]


QUANTITIES = {
    "prompt": Quantity((800, 2530, 8000), Load(batch=2), ("sft", "dpo", "ppo")),
    "responses": Quantity((4, 16, 64), Load(), ("reward, rankings", "grpo", "raft")),
    "vocabulary": Quantity((16_000, 64_000, 256_000), Load(), ("sft", "dpo", "ppo")),
}
STEPS = 4


def save_model(folder: Path, vocabulary: int) -> Path:
    """Save a random Llama and a word-level tokenizer with the given vocabulary size."""
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    words = ["<unk>", "<eos>", *(f"w{number}" for number in range(vocabulary - 2))]
    backend = Tokenizer(models.WordLevel({word: index for index, word in enumerate(words)}, unk_token="<unk>"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()  # pyright: ignore[reportAttributeAccessIssue]
    special = {"unk_token": "<unk>", "eos_token": "<eos>", "pad_token": "<eos>"}
    PreTrainedTokenizerFast(tokenizer_object=backend, **special).save_pretrained(folder)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=vocabulary,
        hidden_size=64,
        intermediate_size=176,
        num_hidden_layers=2,
        num_attention_heads=4,
        max_position_embeddings=16384,
        eos_token_id=1,
        bos_token_id=None,
    )
    LlamaForCausalLM(config).save_pretrained(folder)
    return folder


def measure_run(stage: Stage, load: Load) -> dict[str, float]:
    """Return the CPU seconds and the peak memory of a run of a few steps."""
    rng = random.Random(0)
    with bench.scratch() as folder:
        rows = ({"prompt": text(rng, load.prompt), **stage.columns(rng, load)} for _ in range(load.rows))
        recipe = inputs.recipe(
            stage.algorithm,
            save_model(folder / "model", load.vocabulary),
            write_rows(folder / "rows.jsonl", rows),
            data={"template": "plain", "max_length": 16384},
            train={"steps": STEPS, "batch_size": load.batch},
            **{stage.algorithm: stage.settings(load)},
        )
        before = child_cpu_seconds()
        result = bench.run_ours(recipe)
        return {"seconds": round(child_cpu_seconds() - before, 2), "MB": round(result["peak"])}


def write_rows(path: Path, rows: Any) -> str:
    """Write the rows one at a time, because a million rows would take as much memory as the run."""
    with path.open("w", encoding="utf-8") as file:
        file.writelines(json.dumps(row) + "\n" for row in rows)
    return str(path)


def child_cpu_seconds() -> float:
    """Return the total CPU seconds of all finished child processes."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def power(sizes: Sequence[int], costs: Sequence[float], min_difference: float) -> float | None:
    """Solve (c - b) / (b - a) = r ** power, where a, b and c are the costs at sizes with the common ratio r."""
    first, second = costs[1] - costs[0], costs[2] - costs[1]
    if first < min_difference or second < min_difference:
        return None
    return round(math.log(second / first) / math.log(sizes[2] / sizes[1]), 2)


def main() -> None:
    parser = bench.options(__doc__, "growth", sizes=(), repeats=1, folders=())
    parser.add_argument("--only", nargs="+", choices=list(QUANTITIES), default=list(QUANTITIES))
    args = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"  # Idle threads would spin and inflate the CPU time.
    cases: list[dict[str, Any]] = []
    for name in args.only:
        quantity = QUANTITIES[name]
        for stage in quantity.stages:
            loads = [replace(quantity.load, **{name: size}) for size in quantity.sizes]
            runs = [[measure_run(STAGES[stage], load) for _ in range(args.repeats)] for load in loads]
            case: dict[str, Any] = {"quantity": name, "stage": stage, "sizes": quantity.sizes}
            for unit, min_difference in MIN_DIFFERENCE.items():
                values = [min(run[unit] for run in repeats) for repeats in runs]
                case |= {unit: values, f"power of {unit}": power(quantity.sizes, values, min_difference)}
            cases.append(case)
            bench.say(json.dumps(case))
    versions = {name: version(name) for name in ("torch", "transformers", "tokenizers")}
    bench.write_results(args.out, "growth", [], versions, REMARK, growth=cases)


if __name__ == "__main__":
    main()

"""Plans SFT, DPO and GRPO for four models on five machines, and writes the table of what fits where.

python scripts/what_fits.py
"""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from pathlib import Path

from fairlead.algorithms import find
from fairlead.config import Recipe
from fairlead.data.rendering.render import Tree
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.fit import with_trials
from fairlead.run.memory.meta import model_config
from fairlead.run.memory.plan import Plan, plan_run
from fairlead.run.settings.defaults import choose_settings
from fairlead.run.settings.resolve import resolve

GUIDE = Path(__file__).parents[1] / "benchmarks" / "methods" / "memory.md"
NUM_ROWS, NUM_HELDOUT = 10_000, 200
REASONING = "1.7B, reasoning"
REASONING_TOKENS = 4096
MODELS = {"0.5B": "qwen2.5-0.5b", REASONING: "qwen3-1.7b", "7B": "llama-2-7b", "70B": "llama-2-70b"}
METHODS = {
    "QLoRA": ("model.adapter=lora", "model.quantize=4bit"),
    "LoRA": ("model.adapter=lora",),
    "all weights": ("model.adapter=null",),
}
ALGORITHMS = {"sft": (512, 1), "dpo": (512, 2), "grpo": (256, 8)}
"""The tokens of each prompt, and the number of its responses. Each has 512 tokens, which reaches the recipe's limit."""
MACHINES = {"T4": (15, 1), "24 GB": (24, 1), "80 GB": (80, 1), "8 x 80 GB": (80, 8), "3 x 8 x 80 GB": (80, 24)}
"""The gigabytes that each GPU makes available, and the number of GPUs."""


def plan_cell(model: str, method: str, algorithm: str, machine: str) -> Plan:
    """Plan the built-in recipe with its automatic settings. All weights are sharded if there are several GPUs."""
    size, num_gpus = MACHINES[machine]
    return _plan(
        MODELS[model], method, algorithm, size, num_gpus if method == "all weights" or algorithm == "grpo" else 1
    )


@functools.cache
def _plan(path: str, method: str, algorithm: str, size: int, num_gpus: int) -> Plan:
    prompt_length, num_responses = ALGORITHMS[algorithm]
    length = REASONING_TOKENS if path == MODELS[REASONING] else 512
    texts = [Tree([0] * prompt_length, [[0] * length] * num_responses)] * 128
    settings = [
        f"model.path={path}",
        *METHODS[method],
        *["train.shard=full"] * (method == "all weights" and num_gpus > 1),
    ]
    if path == MODELS[REASONING]:
        settings.append(f"data.max_length={prompt_length + length}")
        settings += [f"grpo.max_new_tokens={length}"] if algorithm == "grpo" else []

    def plan_with(more: Sequence[str] = ()) -> tuple[Recipe, Plan]:
        recipe, width = resolve(algorithm, [*settings, *more]).recipe, model_config(path).hidden_size
        recipe = choose_settings(recipe, algorithm, width=width, num_rows=NUM_ROWS, num_heldout=NUM_HELDOUT)
        machine = {"gpu": size * 10**9, "num_ranks": num_gpus}
        return recipe, plan_run(recipe, find(algorithm), build_models, texts=texts, stops_early=True, **machine)

    recipe, plan = plan_with()
    return with_trials(plan, recipe, plan_with)


def describe(plan: Plan) -> str:
    """Return the peak in GB and the responses per sampling batch, or the method with which the run fits instead."""
    if plan.peak_bytes <= plan.free:
        rows = f" ({plan.decoding.rows})" if plan.decoding and plan.generation_batch_size else ""
        return f"{plan.peak_bytes / 1e9:.0f}{'*' * plan.checkpointing}{rows}"
    if not plan.trials or not plan.trials[-1].fits:
        return "no"
    tried = " ".join(trial.setting for trial in plan.trials)
    remedies = {"quantize=4bit": "QLoRA", "adapter=lora": "LoRA", "adamw-8bit": "8-bit Adam"}
    return "use " + next((name for setting, name in remedies.items() if setting in tried), f"`{tried}`")


def format_row(model: str, method: str, algorithm: str, plans: Sequence[Plan]) -> str:
    return f"| {' | '.join([model, method, algorithm.upper(), *map(describe, plans)])} |"


def main() -> None:
    lines = [f"| model | trained | recipe | {' | '.join(MACHINES)} |", "|---" * (3 + len(MACHINES)) + "|"]
    for row in ((model, method, algorithm) for model in MODELS for method in METHODS for algorithm in ALGORITHMS):
        lines.append(format_row(*row, [plan_cell(*row, machine) for machine in MACHINES]))
        print(lines[-1], flush=True)
    table = re.compile(r"^\| model \| trained \|.*?\n\n", re.M | re.S)
    GUIDE.write_text(table.sub(lambda _: "\n".join(lines) + "\n\n", GUIDE.read_text("utf-8")), "utf-8")


if __name__ == "__main__":
    main()

"""Checks complete `fairlead.train` runs: half precision, quantised base models, and every stage compared with the
CPU.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from benchmarks.gpu import little_runs
from benchmarks.gpu.checks import Found, Place, Skipped
from benchmarks.gpu.formulas import FULL, LORA
from benchmarks.gpu.little_runs import Rows, recipe, write_rows

FAST = {"learning_rate": 1e-3}
STEPS = 8
EXACT = {"dtype": "float32"}


def _build_sft_recipe(place: Place, mode: str) -> dict[str, Any]:
    place.work.mkdir(parents=True, exist_ok=True)
    rows = write_rows(place.work / "demonstrations.jsonl", Rows().demonstrations())
    job = little_runs.job(place.work, place.device, mode)
    return recipe("sft", job, rows, optim=FAST, train={"steps": STEPS, "batch_size": 4})


def max_difference(actual: Sequence[float], expected: Sequence[float]) -> float:
    """Return the largest difference at any step, relative to the loss, or absolute if the loss is below 1."""
    if len(actual) != len(expected):
        return float("inf")
    return max(abs(a - b) / max(1.0, abs(b)) for a, b in zip(actual, expected, strict=True))


def precision(place: Place) -> Iterator[Found | Skipped]:
    """Compare the losses of half-precision runs with fp32, and report whether the scaled float16 losses overflowed."""
    exact = little_runs.logged(little_runs.trained(_build_sft_recipe(place, FULL), "fp32", model=EXACT))
    half = little_runs.trained(_build_sft_recipe(place, FULL), "fp16", model={"dtype": "float16"})
    skipped = int(little_runs.logged(half, "skipped_steps")[-1])
    note = f"{skipped} steps skipped, final loss scale {little_runs.logged(half, 'loss_scale')[-1]:g}"
    losses = little_runs.logged(half)
    yield Found(
        "float16 with scaled losses, before a step is skipped", max_difference(losses[:1], exact[:1]), 0.01, note
    )
    if skipped:
        yield Skipped("float16 with scaled losses, all steps", f"{note}: the runs diverge after a skipped step")
    else:
        yield Found("float16 with scaled losses, all steps", max_difference(losses, exact), 0.02, note)
    if place.on_gpu:
        auto = little_runs.logged(little_runs.trained(_build_sft_recipe(place, FULL), "auto", model={"dtype": "auto"}))
        yield Found("fp32 weights under autocast", max_difference(auto, exact), 0.02)
    else:
        yield Skipped("fp32 weights under autocast", "needs CUDA")
    adapter = little_runs.logged(little_runs.trained(_build_sft_recipe(place, LORA), "lora fp32", model=EXACT))
    base = little_runs.logged(
        little_runs.trained(_build_sft_recipe(place, LORA), "lora half", model={"dtype": place.half_name})
    )
    yield Found(f"{place.half_name} base under an fp32 adapter", max_difference(base, adapter), 0.02)


def quantised(place: Place) -> Iterator[Found | Skipped]:
    """Check that adapters on 8-bit and 4-bit base models start near the fp32 loss and then reduce it."""
    if importlib.util.find_spec("bitsandbytes") is None:
        yield Skipped("8bit and 4bit", "bitsandbytes is not installed")
        return
    exact = little_runs.logged(little_runs.trained(_build_sft_recipe(place, LORA), "not quantised", model=EXACT))
    for bits, bound in (("8bit", 0.02), ("4bit", 0.1)):
        losses = little_runs.logged(little_runs.trained(_build_sft_recipe(place, LORA), bits, model={"quantize": bits}))
        yield Found(f"{bits}: first loss", max_difference(losses[:1], exact[:1]), bound)
        yield Found(f"{bits}: last loss, of the first", losses[-1] / losses[0], 0.999)


def stages(place: Place) -> Iterator[Found | Skipped]:
    """Compare the fp32 losses of every stage on the device with those on the CPU."""
    if not place.on_gpu:
        yield Skipped("all stages", "needs CUDA")
        return
    for name, build in build_recipes(place).items():
        runs = [
            little_runs.trained(build(), f"{name} on {where}", model={**EXACT, "device": device})
            for where, device in (("the device", place.device), ("the CPU", "cpu"))
        ]
        actual, expected = map(little_runs.logged, runs)
        yield Found(name, max_difference(actual, expected), 1e-3, f"{len(actual)} steps")


def build_recipes(place: Place) -> Mapping[str, Callable[[], dict[str, Any]]]:
    full, lora = (little_runs.job(place.work, place.device, mode) for mode in (FULL, LORA))
    rows = {
        "texts": write_rows(place.work / "texts.jsonl", Rows().texts()),
        "pairs": write_rows(place.work / "pairs.jsonl", Rows().pairs()),
        "prompts": write_rows(place.work / "prompts.jsonl", Rows().prompts()),
    }

    def build(algorithm: str, kind: str, job: dict[str, Any], **sections: Any) -> Callable[[], dict[str, Any]]:
        return lambda: recipe(algorithm, job, rows[kind], optim=FAST, train={"steps": 4, "batch_size": 4}, **sections)

    ppo = {"reward": str(little_runs.trained_reward(lora)), "rollout_size": 8, "epochs": 2, "max_new_tokens": 8}
    return {
        "pretrain": build("pretrain", "texts", full),
        "sft": lambda: _build_sft_recipe(place, FULL),
        "reward": build("reward", "pairs", full),
        "dpo": build("dpo", "pairs", full),
        "dpo, adapter": build("dpo", "pairs", lora),
        "ppo, adapter": build("ppo", "prompts", lora, ppo=ppo),
        "ppo, all weights": build("ppo", "prompts", full, ppo=ppo),
    }

"""The `fairlead demo` command: generate the miniature site, run the built-in pipeline on it, and print the results."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fairlead.demo.site import write_dump
from fairlead.errors import RunError

NUM_QUESTIONS = 8000
BEST = "best_of_4"
MODELS = ("sft", BEST, "ppo", "dpo", "kto", "raft", "ppo_no_kl")
METRICS = ("gold", "score", "kl", "length", "distinct_2", "win_rate")


def run_demo(out: Path, *, seed: int = 0) -> dict[str, Any]:
    """Run the whole demo for one seed, from the site's data dump to the report, and return the checked summary."""
    from fairlead.apps.pipeline import run_pipeline

    print(
        "This demo runs the whole RLHF pipeline offline. It generates a synthetic question-and-answer site, trains a\n"
        "small model on it, and aligns the model to the site's votes with PPO, DPO, KTO and RAFT. Training sees only\n"
        "the votes; the evaluation also uses the true quality of each answer (the gold score).\n"
        "To align a pretrained chat model instead, as `make demo` does, run `fairlead demo rlhf`.",
        file=sys.stderr,
    )
    dump = out.parent / f"{out.name}-site" / "site"  # The folder name is part of the seed for sampling pairs.
    write_dump(dump, seed=seed, num_questions=NUM_QUESTIONS)
    summary = run_pipeline(
        "demo",
        {"name": out.name, "directory": str(out.parent), "seed": seed, "data.path": str(dump)},
        jobs=2,
    )
    check(summary)
    show(summary, out)
    return summary


def check(summary: dict[str, Any]) -> None:
    """Raise RunError if any metric of the results table or its confidence interval is missing or not finite."""
    for model in MODELS:
        metrics = summary.get("models", {}).get(model, {}).get("metrics", {})
        for name in METRICS:
            if model == "sft" and name in ("kl", "win_rate"):
                continue
            estimate = metrics.get(name, {})
            # The KL of best-of-n comes from a formula, so it has no interval.
            required = ("mean",) if (model, name) == (BEST, "kl") else ("mean", "low", "high")
            if not all(isinstance(v := estimate.get(k), (int, float)) and math.isfinite(v) for k in required):
                raise RunError(
                    f"the demo's summary lacks models.{model}.metrics.{name} with its interval, got {estimate}"
                )


def show(summary: dict[str, Any], out: Path) -> None:
    """Print the results table and how each algorithm changed the gold score."""
    from fairlead.evaluation.show import print_table

    models = {name: summary["models"][name]["metrics"] for name in MODELS}
    columns = (*METRICS, "lc_win_rate")
    print_table({name: {m: metrics[m] for m in columns if m in metrics} for name, metrics in models.items()})
    start = models["sft"]["gold"]
    for name in MODELS[1:]:
        gold = models[name]["gold"]
        is_separated = gold["low"] > start["high"] or gold["high"] < start["low"]
        direction = "raised" if gold["mean"] > start["mean"] else "lowered"
        print(
            f"{name} {direction} the gold score from {start['mean']:.3f} to {gold['mean']:.3f}"
            f" (the intervals {'do not overlap' if is_separated else 'overlap'})"
        )
    print(f"report: {out / 'report.html'}")
    print(
        f"next: fairlead train dpo run.name=mine model.path={out / 'sft'} model.adapter=null"
        f" data.path={out / 'prepared'} data.template=auto data.max_length=192 dpo.beta=0.05"
    )


def run_seeds(out: Path, *, seeds: Sequence[int]) -> dict[str, Any]:
    """Run the demo for several seeds, and test the pooled per-prompt gold gains over SFT with a sign-flip test."""
    from fairlead.results.diagnostics.statistics import sign_flip_p_value

    for seed in seeds:
        run_demo(out / f"seed-{seed}", seed=seed)
    result: dict[str, Any] = {"seeds": list(seeds), "models": {}}
    for model in MODELS[1:]:
        gains: list[float] = []
        prompts: list[str] = []
        by_seed: list[float] = []
        for seed in seeds:
            before, after = (
                _read_gold_scores(_get_responses_path(out / f"seed-{seed}", name)) for name in ("sft", model)
            )
            seed_gains = [after[prompt] - before[prompt] for prompt in before]
            gains += seed_gains
            prompts += [f"{seed} {prompt}" for prompt in before]
            by_seed.append(sum(seed_gains) / len(seed_gains))
        p_value = sign_flip_p_value(gains, prompts, seed=0)
        result["models"][model] = {
            "gold_gain": sum(gains) / len(gains),
            "by_seed": by_seed,
            "p_value": p_value,
            "n": len(gains),
        }
        print(f"{model}: gold {sum(gains) / len(gains):+.3f} over SFT (by seed {by_seed}), p = {p_value:.4f}")
    (out / "seeds.json").write_text(json.dumps(result, indent=2) + "\n", "utf-8")
    return result


def _get_responses_path(folder: Path, model: str) -> Path:
    """Return the file of a model's held-out responses. Best-of-n responses are in the folder of the SFT run."""
    return (
        folder / "sft" / "evaluation" / f"{BEST}.jsonl"
        if model == BEST
        else (folder / model / "evaluation" / "responses.jsonl")
    )


def _read_gold_scores(responses: Path) -> dict[str, float]:
    """Return the mean gold score of each prompt's samples."""
    scores_by_prompt: dict[str, list[float]] = {}
    for line in responses.read_text("utf-8").split("\n"):
        if line:
            row = json.loads(line)
            scores_by_prompt.setdefault(row["prompt"], []).append(row["scores"]["gold"])
    return {prompt: sum(scores) / len(scores) for prompt, scores in scores_by_prompt.items()}

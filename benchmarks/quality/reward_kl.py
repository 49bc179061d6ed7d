"""Measures held-out reward against KL for PPO, GRPO, RAFT, DPO and best-of-n on the sentiment task.

    make bench NAME=reward-kl ARGS="data.path=aclImdb_v1.tar.gz"

The task is that of the recipe imdb-sentiment-gpt2, with a smaller model and shorter responses. Every method starts
from its generic recipe, so its learning rate is automatic. All have the same adapter, KL budget and number of scored
responses. One evaluator then measures their checkpoints on the same prompts with the same random numbers. Progress is
saved in --work, so the same command resumes. The script writes benchmarks/results/reward-kl.json and
a chart beside it.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from benchmarks.common.pipelines import RESULTS, Row, about, read_json, read_rows, write_result
from benchmarks.walkthroughs.walkthrough import SVG_STYLE, format_estimate, format_table, save_svg
from matplotlib import rc_context
from matplotlib.figure import Figure

import fairlead
from fairlead.config import Recipe
from fairlead.data.rendering.render import Tree
from fairlead.evaluation.responses import compute_best_of_kl
from fairlead.models.loading.load import load_recipe_tokenizer
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.results.diagnostics.diversity import distinct_n
from fairlead.results.diagnostics.statistics import estimate_mean
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.rewards import open_reward
from fairlead.rollout.rows import select_round_prompts
from fairlead.run.inputs.data import PythonInputs, load_data
from fairlead.run.inputs.rendering import build_renderer
from fairlead.run.settings.resolve import resolve
from fairlead.training.checkpoint import load_weights
from fairlead.types import Prompt, Rollout
from fairlead.utils.devices import pick_device

RECIPE = "imdb-sentiment-gpt2"
TASK = (
    *("model.path=distilbert/distilgpt2", "model.adapter.last_n_layers=null", "ppo.max_new_tokens=12"),
    *("ppo.rollout_size=48", "train.steps=32"),
)
"""The changes to the recipe. Settings on the command line override them."""
KL_BUDGET = 8
METHODS = {"ppo": "PPO", "grpo": "GRPO", "raft": "RAFT", "dpo": "DPO"}
GROUP_SIZE = 4
"""Responses per prompt for every method except PPO, which samples one."""
DPO_EPOCHS = 3
"""The online methods train on each response once. DPO repeats its pairs, as its recipe does with small files."""
CHART = RESULTS / "reward-kl.svg"


class Evaluator:
    """Samples and scores responses of the starting model, or of a checkpoint's adapter."""

    def __init__(self, recipe: Recipe) -> None:
        device, self._recipe = pick_device(recipe.model.device), recipe
        tokenizer, template = load_recipe_tokenizer(recipe.model, (), "policy")
        base = load_base(recipe.model, tokenizer, template, seed=recipe.seed, device=device)
        self._models = Models(base, ("policy", "reference"), adapter=recipe.model.adapter)
        self._initial_weights = {name: weight.detach().clone() for name, weight in self._models.trainable.items()}
        renderer = build_renderer(recipe, tokenizer, template)
        self._sampler = NativeSampler(self._models, renderer, rows=recipe.settings.generation_batch_size)
        self._reward = open_reward(recipe.settings.reward, renderer, device=device)

    def sample(self, prompts: Sequence[Prompt], purpose: str, checkpoint: Path | None = None) -> list[Row]:
        """Return one scored response per prompt, with its KL if there is a checkpoint. ``purpose`` seeds them."""
        with torch.no_grad():
            for name, weight in self._models.trainable.items():
                weight.copy_(self._initial_weights[name])
        if checkpoint is not None:
            load_weights(checkpoint, self._models.trainable)
        key = (self._recipe.seed, purpose)
        rollouts = self._sampler.generate(prompts, sampling=self._recipe.settings.sampling, key=key)
        kls = [0.0] * len(rollouts) if checkpoint is None else self._measure_kl(rollouts)
        decode = partial(self._models.tokenizer.decode, skip_special_tokens=True)
        return [
            {"text": decode(rollout.response_ids), "finished": rollout.finished, "score": score, "kl": kl}
            for rollout, score, kl in zip(rollouts, self._reward(rollouts).values, kls, strict=True)
        ]

    def _measure_kl(self, rollouts: Sequence[Rollout]) -> list[float]:
        """Return log policy - log reference of each response, which is an unbiased estimate of the KL."""
        trees = [Tree(rollout.prompt_ids, (rollout.response_ids,)) for rollout in rollouts]
        tokens = measure_tokens(self._models, trees, temperature=1.0, budget=1024, policy=False, others=("reference",))
        assert tokens.reference_logprobs is not None
        pairs = zip(rollouts, tokens.reference_logprobs, strict=True)
        return [sum(rollout.behaviour_logprobs) - float(reference.sum()) for rollout, reference in pairs]


def count_steps(task: Recipe, method: str) -> int:
    assert task.train.steps is not None
    return task.train.steps * (DPO_EPOCHS if method == "dpo" else 1)


def build_overrides(task: Recipe, method: str, data: Path, num_points: int) -> dict[str, Any]:
    """Return the changes to a method's generic recipe. Each step covers one round of the task's scored responses."""
    steps, round_size = count_steps(task, method), task.settings.rollout_size
    num_prompts = round_size if method == "ppo" else round_size // GROUP_SIZE
    online = task.settings.model_dump(mode="json", include={"reward", "max_new_tokens"})
    online |= {"rollout_size": num_prompts, "epochs": 1}
    groups = online | {"num_samples": GROUP_SIZE}
    sections = {
        "model": task.model.model_dump(mode="json", include={"path", "dtype", "adapter"}),
        "run": {"directory": str(data.parent), "name": method},
        "data": {"path": str(data), "eval_fraction": 0, **task.data.model_dump(include={"template", "max_length"})},
        "optim": {"kl_budget": KL_BUDGET},
        "train": {
            "steps": steps,
            "batch_size": num_prompts,
            "save_every": steps // num_points,
            "keep_checkpoints": num_points,
            "num_samples": 0,
            "safeguards": False,
        },
        method: {"ppo": online | {"num_samples": 1}, "grpo": groups, "raft": groups, "dpo": {}}[method],
    }
    return {"seed": task.seed} | {
        f"{name}.{key}": value for name, section in sections.items() for key, value in section.items()
    }


def build_pairs(prompts: Sequence[Prompt], samples: Sequence[Sequence[Row]]) -> list[Row]:
    """Pair the best and the worst response to each prompt. ``samples`` is [responses per prompt, prompts]."""
    pairs: list[Row] = []
    for prompt, group in zip(prompts, zip(*samples, strict=True), strict=True):
        worst, *_, best = sorted(group, key=lambda row: row["score"])
        texts = {"prompt": prompt.prompt, "chosen": best["text"], "rejected": worst["text"]}
        pairs.append(texts | {"finished": [best["finished"], worst["finished"]]})
    return pairs


def estimate_best_of(scores: Sequence[float], n: int) -> float:
    """Return the mean of the maximum over all subsets of n scores, an unbiased estimate of best-of-n's reward."""
    weights = [math.comb(rank, n - 1) for rank in range(len(scores))]
    return float(np.dot(sorted(scores), weights) / math.comb(len(scores), n))


def summarise_checkpoint(rows: Sequence[Row]) -> Row:
    return {
        "reward": estimate_mean([row["score"] for row in rows]).as_dict(),
        "kl": estimate_mean([row["kl"] for row in rows]).as_dict(),
        "distinct_2": distinct_n([[row["text"]] for row in rows], 2).mean,
    }


def summarise_best_of(samples: Sequence[Sequence[Row]], n: int) -> Row:
    """Summarise best-of-n. ``samples`` is [responses per prompt, prompts], and distinct-2 uses its first n rows."""
    groups = list(zip(*samples, strict=True))
    rewards = [[estimate_best_of([row["score"] for row in group], n)] for group in groups]
    selected = [max(group[:n], key=lambda row: row["score"]) for group in groups]
    return summarise_checkpoint(selected) | {
        "reward": estimate_mean([sum(group) / len(group) for group in rewards]).as_dict(),
        "kl": compute_best_of_kl(n, len(groups)).as_dict(),
    }


def load_or_compute(path: Path, compute: Callable[[], Sequence[Row]]) -> list[Row]:
    """Return the rows of a JSONL file, after computing and writing them if it does not exist."""
    if not path.is_file():
        partial_file = path.with_suffix(".partial")
        partial_file.write_text("".join(json.dumps(row) + "\n" for row in compute()), "utf-8")
        partial_file.replace(path)
    return read_rows(path)


def measure(task: Recipe, work: Path, *, num_points: int, best_of: int) -> list[Row]:
    """Train and evaluate what ``work`` does not contain yet, and return the points of the chart."""
    training, heldout, _ = load_data(task, Prompt, PythonInputs())
    heldout, evaluator = heldout[: task.settings.num_eval_prompts], Evaluator(task)
    round_size = task.settings.rollout_size
    num_responses = count_steps(task, "ppo") * round_size

    def sample(name: str, prompts: Sequence[Prompt], purpose: str, checkpoint: Path | None = None) -> list[Row]:
        return load_or_compute(work / f"{name}.jsonl", partial(evaluator.sample, prompts, purpose, checkpoint))

    def sample_pairs() -> list[Row]:
        prompts = select_round_prompts(training, num_responses // GROUP_SIZE, 0, task.seed)
        return build_pairs(prompts, [sample(f"pairs-{i}", prompts, f"pairs {i}") for i in range(GROUP_SIZE)])

    cases: list[Row] = []
    for method in METHODS:
        data = work / ("pairs.jsonl" if method == "dpo" else "prompts.jsonl")
        load_or_compute(data, sample_pairs if method == "dpo" else lambda: [{"prompt": row.prompt} for row in training])
        summary = work / method / "summary.json"
        if not summary.is_file() or read_json(summary)["status"] != "finished":
            fairlead.train(method, build_overrides(task, method, data, num_points))
        steps = count_steps(task, method)
        for step in range(steps // num_points, steps + 1, steps // num_points):
            rows = sample(f"{method}-{step}", heldout, "held-out 0", work / method / "checkpoints" / f"step-{step:06d}")
            responses = num_responses if method == "dpo" else step * round_size
            cases.append({"method": method, "step": step, "responses": responses, **summarise_checkpoint(rows)})
    samples = [sample(f"start-{i}", heldout, f"held-out {i}") for i in range(best_of)]
    sizes = [2**power for power in range(best_of.bit_length())]
    return [{"method": "best_of", "n": n, **summarise_best_of(samples, n)} for n in sizes] + cases


def format_results(result: Row) -> str:
    """Return the manual's table, which has best-of-n and the last checkpoint of each method."""

    def format_case(case: Row) -> list[str]:
        if case["method"] == "best_of":
            name, costs = f"best of {case['n']}" if case["n"] > 1 else "starting model", (0, case["n"])
        else:
            name, costs = METHODS[case["method"]], (case["responses"], 1)
        figures = (format_estimate(case["reward"]), format_estimate(case["kl"], ".1f"), f"{case['distinct_2']:.2f}")
        return [name, *figures, *map(str, costs)]

    titles = ("method", "reward", "KL", "distinct-2", "samples for training", "samples per response")
    last_cases = {(case["method"], case.get("n")): case for case in result["cases"]}
    return format_table(titles, map(format_case, last_cases.values()))


def draw_chart(result: Row, out: Path) -> None:
    """Draw one line per method from the starting model, with the 95 % intervals of reward and KL."""
    start, *cases = result["cases"]
    with rc_context(SVG_STYLE):
        figure = Figure(figsize=(6.4, 3.6), facecolor="white", layout="constrained")
        axes = figure.subplots()
        for (method, label), marker in zip({"best_of": "best-of-n", **METHODS}.items(), "osD^v", strict=True):
            points = [start, *(case for case in cases if case["method"] == method)]
            x, y = ([point[name]["mean"] for point in points] for name in ("kl", "reward"))
            (line,) = axes.plot(x, y, marker=marker, ms=5, label=label)
            for kl, reward in ((point["kl"], point["reward"]) for point in points[1:]):
                style: Any = {"color": line.get_color(), "alpha": 0.35, "linewidth": 1}
                axes.vlines(kl["mean"], reward["low"], reward["high"], **style)
                if kl["low"] is not None:
                    axes.hlines(reward["mean"], kl["low"], kl["high"], **style)
        axes.set(xlabel="KL from the starting model (nats per response)", ylabel="held-out reward")
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, loc="lower right")
        save_svg(figure, out)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("settings", nargs="*", metavar="KEY=VALUE", help=f"settings of {RECIPE}, such as seed=1")
    parser.add_argument("--points", type=int, default=4, help="evaluated checkpoints per method")
    parser.add_argument("--best-of", type=int, default=16, help="responses per prompt for best-of-n")
    parser.add_argument("--work", type=Path, default=Path("runs/reward-kl"), help="folder for runs and samples")
    parser.add_argument("--out", type=Path, default=RESULTS / "reward-kl.json")
    parser.add_argument("--svg", type=Path, default=CHART)
    args = parser.parse_args(arguments)
    settings = dict(setting.partition("=")[::2] for setting in (*TASK, *args.settings))
    task = resolve(RECIPE, [f"{key}={value}" for key, value in settings.items()]).recipe
    if args.points < 1 or args.best_of < 1 or (task.train.steps or 0) % args.points:
        parser.error(f"--points and --best-of must be positive, and --points must divide {task.train.steps} steps")
    args.work.mkdir(parents=True, exist_ok=True)
    setup = settings | {"points": args.points}
    if load_or_compute(args.work / "setup.jsonl", lambda: [setup]) != [setup]:
        parser.error(f"{args.work} was started with other settings; pass another --work")
    cases = measure(task, args.work, num_points=args.points, best_of=args.best_of)
    settings.pop("data.path", None)
    result = about("make bench NAME=reward-kl", f"{torch.get_num_threads()} used")
    result |= {"seed": task.seed, "settings": settings, "cases": cases}
    write_result(result, args.out)
    draw_chart(result, args.svg)
    print(format_results(result))


if __name__ == "__main__":
    main()

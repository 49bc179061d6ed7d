"""Collects the tables of a walk-through that span a whole pipeline. walkthrough.py covers its single runs.

    make bench NAME=walkthrough-tables ARGS="raft runs/raft --metrics score,hash,kl,distinct_2,length"

This writes benchmarks/results/walkthrough-NAME-tables.json and prints each table that the pipeline has data for: the
evaluation stage, the rounds of RAFT runs, the implicit rewards of DPO runs, and the baselines of reward models.
`--memory` adds the planned and measured memory of some stages, and `--judge` an independent judgement of the responses.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import yaml
from benchmarks.common.pipelines import RESULTS, Row, about, read_json, read_rows, write_result
from benchmarks.quality.judge import is_sound, match_embeddings
from benchmarks.walkthroughs.walkthrough import format_estimate, format_table

import fairlead
from fairlead.data.filtering.filters import get_turn_texts
from fairlead.results.diagnostics.statistics import estimate_change

ROUND_METRICS = {"objective/scores": "reward", "rollout/length": "length", "rollout/distinct_2": "distinct-2"}
FIRST_ROUNDS = 4
DPO_METRICS = ("rewards/chosen", "rewards/rejected", "rewards/margins", "rewards/accuracies")


def tabulate_evaluation(summary: Row, metrics: Sequence[str]) -> list[Row]:
    return [
        {"model": name, **{metric: model["metrics"].get(metric) for metric in metrics}}
        for name, model in summary.get("models", {}).items()
    ]


def tabulate_rounds(run: Path) -> list[Row]:
    """Return the first rounds and the last, with the share of responses that contain '#' before and after selection."""
    logged = {row["rollout/round"]: row for row in read_rows(run / "metrics.jsonl") if "rollout/round" in row}
    return [
        {
            "round": str(int(number)),
            **{title: row.get(metric) for metric, title in ROUND_METRICS.items()},
            "sampled with `#`": measure_hash_share(run / "rounds" / f"{int(number):03d}" / "samples.jsonl"),
            "selected with `#`": measure_hash_share(run / "rounds" / f"{int(number):03d}" / "selected.jsonl"),
        }
        for number, row in logged.items()
        if number < FIRST_ROUNDS or number == max(logged)
    ]


def measure_hash_share(file: Path) -> float:
    return fmean("#" in row["response"] for row in read_rows(file))


def tabulate_implicit_rewards(run: Path) -> list[Row]:
    """Return DPO's reward metrics, averaged over each half of the run, and on the held-out pairs."""
    rows = read_rows(run / "metrics.jsonl")
    train, middle = [row for row in rows if DPO_METRICS[0] in row], rows[-1]["step"] / 2
    groups = {
        "training, first half of the steps": ("", [row for row in train if row["step"] <= middle]),
        "training, second half": ("", [row for row in train if row["step"] > middle]),
        "held out, at the end": ("eval/", [row for row in rows if "eval/loss" in row][-1:]),
    }
    return [
        {"pairs": name, **{f"`{metric}`": fmean(row[prefix + metric] for row in group) for metric in DPO_METRICS}}
        for name, (prefix, group) in groups.items()
    ]


def tabulate_baselines(result: Row) -> list[Row]:
    rows = [{"method": "reward model", "accuracy": result["accuracy"], "reward model minus baseline": None}]
    return rows + [
        {"method": f"`{name}`", "accuracy": accuracy, "reward model minus baseline": result["differences"][name]}
        for name, accuracy in result["baselines"].items()
    ]


def tabulate_quality(start: Path, run: Path, prompts: Path) -> list[Row]:
    """Judge greedy and sampled responses to held-out prompts with the measures of the quality benchmark."""
    rows: list[Row] = []
    recipe = yaml.safe_load((run / "recipe.yaml").read_text("utf-8"))
    lengths = {key: recipe["data"][key] for key in ("max_length", "max_prompt_length")}
    settings = {f"data.{key}": value for key, value in lengths.items()}
    settings["max_new_tokens"] = lengths["max_length"] - lengths["max_prompt_length"]
    for decoding, top_k in (("greedy", 1), ("sampled", 0)):
        files = [run.parent / f"{model.name}-{decoding}.jsonl" for model in (start, run)]
        for model, file in zip((start, run), files, strict=True):
            if not file.exists():
                fairlead.generate(model, prompts, settings=settings | {"top_k": top_k}, out=file)
        before, after = (judge_responses(read_rows(file)) for file in files)
        for measure in before:
            means = {"before": fmean(before[measure]), "after": fmean(after[measure])}
            change = estimate_change(before[measure], after[measure]).as_dict()
            rows.append({"responses": decoding, "measure": measure, **means, "change": change})
    return rows


def judge_responses(rows: Sequence[Row]) -> dict[str, list[float]]:
    """Return each measure for each response. A walk-through succeeds if `good` rises and `sound` does not fall."""
    texts = [row["response"] for row in rows]
    prompts = [" ".join(get_turn_texts(row["prompt"])) for row in rows]
    relevant = match_embeddings(texts, prompts, 0.1)
    sound = [is_sound(row["response"], has_ended=row["finished"]) for row in rows]
    return {
        "good": [float(all(flags)) for flags in zip(relevant, sound, strict=True)],
        "relevant": list(map(float, relevant)),
        "sound": list(map(float, sound)),
        "length (tokens)": [row["length"] for row in rows],
    }


def tabulate_memory(run: Path) -> Row:
    """Return the forecast that a run printed and the peak resident memory that it logged."""
    forecast = re.search(r"memory: (?:about|at most) ([\d.]+) ([GM])B at", (run / "train.log").read_text("utf-8"))
    if forecast is None:
        raise SystemExit(f"{run}/train.log contains no memory forecast")
    planned = float(forecast[1]) / (1 if forecast[2] == "G" else 1000)
    measured = max(row.get("performance/peak_memory_gb", 0) for row in read_rows(run / "metrics.jsonl"))
    return {
        "stage": f"`{run.name}`",
        "parameters": f"{read_json(run / 'manifest.json')['parameters']['total'] / 1e6:,.0f} million",
        "planned GB": planned,
        "measured GB": measured,
        "difference": measured - planned,
    }


def collect_tables(folder: Path, metrics: Sequence[str], memory_stages: Sequence[str]) -> list[Row]:
    summary = read_json(folder / "summary.json")
    tables = {"evaluation": tabulate_evaluation(summary, metrics)}
    tables |= {name: tabulate_baselines(result) for name, result in summary.get("baselines", {}).items()}
    tables["memory"] = [tabulate_memory(folder / name) for name in memory_stages]
    by_algorithm = {"raft": tabulate_rounds, "dpo": tabulate_implicit_rewards}
    for name in (name for name, stage in summary["stages"].items() if stage["verb"] == "train"):
        if tabulate := by_algorithm.get(read_json(folder / name / "manifest.json")["algorithm"]):
            tables[name] = tabulate(folder / name)
    return [{"table": name, "rows": rows} for name, rows in tables.items() if rows]


def format_cell(value: str | float | Row | None) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    return format_estimate(value) if isinstance(value, dict) else f"{value:.2f}"


def format_case(case: Row) -> str:
    return format_table(list(case["rows"][0]), ([*map(format_cell, row.values())] for row in case["rows"]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("name", help="the walk-through's file name, without .md")
    parser.add_argument("pipeline", type=Path, help="the folder of a finished pipeline")
    parser.add_argument("--metrics", default="score,kl,distinct_2", help="comma-separated metrics of the evaluation")
    parser.add_argument("--memory", nargs="+", default=(), metavar="STAGE", help="stages for the table of memory")
    parser.add_argument("--judge", nargs=3, type=Path, metavar=("START", "RUN", "PROMPTS"), help="runs to compare")
    parser.add_argument("--command", default="", help="the command that ran the pipeline")
    parser.add_argument("--commit", help="the commit that ran the pipeline, if it is not the current one")
    args = parser.parse_args()
    cases = collect_tables(args.pipeline, args.metrics.split(","), args.memory)
    if args.judge:
        cases.append({"table": "quality", "rows": tabulate_quality(*args.judge)})
    threads = read_json(next(args.pipeline.glob("*/recipe.yaml")).with_name("manifest.json"))["hardware"]["threads"]
    origin = about(args.command, f"{threads} used") | ({"commit": args.commit} if args.commit else {})
    write_result(origin | {"cases": cases}, RESULTS / f"walkthrough-{args.name}-tables.json")
    for case in cases:
        print(f"{case['table']}:\n\n{format_case(case)}\n")


if __name__ == "__main__":
    main()

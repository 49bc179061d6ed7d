"""Turns finished runs into the curves and tables of a walk-through.

    make bench NAME=walkthrough ARGS="trlx-sentiment runs/ppo --panel objective/scores,eval/score"

This writes benchmarks/results/walkthrough-NAME.json and docs/walkthroughs/NAME.svg, and prints the tables of each
run: its held-out and test figures, and responses before and after training. It loads no model. The responses are
those of `fairlead evaluate` if it has been run with a reference, and otherwise those in the run's samples.jsonl.
"""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from benchmarks.common.pipelines import RESULTS, ROOT, Row, about, read_json, read_rows, write_result
from matplotlib import rc_context
from matplotlib.figure import Figure

from fairlead.results.diagnostics.heldout import compare_rows, estimate_effect

PAGES = ROOT / "docs" / "walkthroughs"
SVG_STYLE: Any = {"svg.hashsalt": "fairlead", "svg.fonttype": "none", "font.size": 9, "font.family": "sans-serif"}
"""Text stays text, which keeps the files small, and the fixed salt makes them reproducible."""
SCORE_COLUMNS = {"values": "reward", "kl": "KL (nats per response)", "length": "length (tokens)"}
EVALUATION_METRICS = {"score": "reward", "distinct_2": "distinct-2"}
MAX_PANELS_PER_ROW = 3


def read_curves(run: Path, metrics: Iterable[str]) -> dict[str, list[list[float]]]:
    """Return the [step, value] points of each of these metrics that the run logged."""
    rows = read_rows(run / "metrics.jsonl")
    curves = {
        name: [[row["step"], float(f"{row[name]:.4g}")] for row in rows if row.get(name) is not None]
        for name in metrics
    }
    return {name: points for name, points in curves.items() if points}


def read_heldout(run: Path) -> list[Row]:
    """Compare the run's first and last evaluation. Intervals are 95 % t intervals over prompts, as in the verdict."""
    rows = read_rows(run / "heldout.jsonl") if (run / "heldout.jsonl").is_file() else []
    if len(rows) < 2:
        return []
    first, last = rows[0], rows[-1]
    if last["kind"] != "score":
        paired = compare_rows(first, last)
        means = {"before": {"mean": paired.before}, "after": {"mean": paired.after}}
        return [{"metric": paired.metric, **means, "change": asdict(paired.change)}]
    figures: list[Row] = []
    for column in (column for column in SCORE_COLUMNS if column in first and column in last):
        before, after = (np.array(row[column], float) for row in (first, last))
        sides = {"before": before, "after": after, "change": after - before}
        estimates = {side: asdict(estimate_effect(values, np.array(last["prompts"]))) for side, values in sides.items()}
        figures.append({"metric": SCORE_COLUMNS[column], **estimates})
    return figures


def read_responses(run: Path, limit: int) -> list[Row]:
    """Return the first response to each of the first prompts, and the mean score of all its responses if known."""
    files = [run / "evaluation" / name for name in ("reference.jsonl", "responses.jsonl")]
    if all(file.is_file() for file in files):
        before, after = map(read_rows, files)
    else:
        rows = read_rows(run / "samples.jsonl") if (run / "samples.jsonl").is_file() else []
        steps = sorted({row["step"] for row in rows})
        if len(steps) < 2:
            return []
        before, after = ([row for row in rows if row["step"] == step] for step in (steps[0], steps[-1]))

    def summarise_side(rows: Sequence[Row], prompt: str) -> Row:
        own = [row for row in rows if row["prompt"] == prompt]
        scores = [next(iter(row["scores"].values())) for row in own if row.get("scores")]
        return {"response": own[0]["response"], **({"score": fmean(scores), "n": len(scores)} if scores else {})}

    prompts = list(dict.fromkeys(row["prompt"] for row in after))[:limit]
    return [
        {"prompt": prompt, "before": summarise_side(before, prompt), "after": summarise_side(after, prompt)}
        for prompt in prompts
    ]


def read_evaluation(run: Path) -> list[Row]:
    """Return the figures of `fairlead evaluate` for the reference and the run, if it has been run with a reward."""
    files = [run / "evaluation" / name for name in ("reference.json", "metrics.json")]
    if not all(file.is_file() for file in files):
        return []
    before, after = (read_json(file)["metrics"] for file in files)
    names = [name for name in EVALUATION_METRICS if name in before and name in after]
    return [{"metric": EVALUATION_METRICS[name], "before": before[name], "after": after[name]} for name in names]


def summarise_run(run: Path, panels: Sequence[Sequence[str]], num_responses: int = 4) -> Row:
    """Collect what a walk-through shows of one run. Each panel is a list of metrics that share their axes."""
    summary = read_json(run / "summary.json")
    return {
        "run": run.name,
        "steps": summary["steps"],
        "verdict": summary.get("verdict", {}).get("result"),
        "heldout": read_heldout(run),
        "evaluation": read_evaluation(run),
        "responses": read_responses(run, num_responses),
        "panels": [curves for metrics in panels if (curves := read_curves(run, metrics))],
    }


def format_table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    head, *body = (f"| {' | '.join(cells)} |" for cells in (titles, *rows))
    return "\n".join([head, "|---" * len(titles) + "|", *body])


def format_estimate(estimate: Row, spec: str = ".2f") -> str:
    mean, low, high = (estimate.get(key) for key in ("mean", "low", "high"))
    return f"{mean:{spec}}" + ("" if low == high else f" [{low:{spec}}, {high:{spec}}]")


def format_text(text: str, max_length: int) -> str:
    """Shorten a text, and escape it so that it appears literally in one cell of a Markdown table."""
    text = re.sub(r"\s*\n\s*", " ↵ ", text.strip())
    text = text if len(text) <= max_length else text[:max_length].rstrip() + "…"
    return re.sub(r"([\\`*_\[\]<>|$&~])", r"\\\1", text)


def format_heldout(case: Row) -> str:
    rows = (
        [row["metric"], *map(format_estimate, (row["before"], row["after"])), format_estimate(row["change"], "+.2f")]
        for row in case["heldout"]
    )
    return format_table(("held-out metric", "before", "after", "change"), rows)


def format_evaluation(case: Row) -> str:
    rows = ([row["metric"], *map(format_estimate, (row["before"], row["after"]))] for row in case["evaluation"])
    return format_table(("test metric", "before", "after"), rows)


def format_responses(case: Row, max_length: int = 240) -> str:
    is_scored = all("score" in row[side] for row in case["responses"] for side in ("before", "after"))
    rows: list[list[str]] = []
    for row in case["responses"]:
        before, after = row["before"], row["after"]
        rows.append([format_text(text, max_length) for text in (row["prompt"], before["response"], after["response"])])
        if is_scored:
            rows[-1].append(f"{before['score']:.2f} → {after['score']:.2f} ({after['score'] - before['score']:+.2f})")
    return format_table(("prompt", "before", "after", *(["mean reward"] if is_scored else [])), rows)


def save_svg(figure: Figure, out: Path) -> None:
    out.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(out, format="svg", metadata={"Date": None, "Creator": None})


def draw_curves(cases: Sequence[Row], out: Path) -> None:
    """Draw the panels of all runs. Held-out metrics have markers, because they have few points."""
    panels = [(case["run"], curves) for case in cases for curves in case["panels"]]
    num_rows = math.ceil(len(panels) / MAX_PANELS_PER_ROW)
    num_columns = math.ceil(len(panels) / num_rows)
    with rc_context(SVG_STYLE):
        figure = Figure(figsize=(3.2 * num_columns, 2.4 * num_rows), facecolor="white", layout="constrained")
        for number, (run, curves) in enumerate(panels, start=1):
            axes = figure.add_subplot(num_rows, num_columns, number)
            for name, points in curves.items():
                axes.plot(*zip(*points, strict=True), "o-" if name.startswith("eval/") else "-", label=name, ms=4)
            axes.set(xlabel="optimizer step", title=run if len(cases) > 1 else "")
            axes.spines[["top", "right"]].set_visible(False)
            axes.legend(frameon=False)
        save_svg(figure, out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("name", help="the walk-through's file name, without .md")
    parser.add_argument("runs", type=Path, nargs="+", help="finished runs, such as the stages of a pipeline")
    parser.add_argument(
        "--panel",
        action="append",
        required=True,
        help="comma-separated metrics for one panel, which is drawn for each run that logged any of them; repeatable",
    )
    parser.add_argument("--responses", type=int, default=4, help="the number of prompts in the table of responses")
    parser.add_argument("--command", default="", help="the command that made the runs")
    parser.add_argument("--commit", help="the commit that made the runs, if it is not the current one")
    args = parser.parse_args()
    cases = [summarise_run(run, [panel.split(",") for panel in args.panel], args.responses) for run in args.runs]
    if not any(case["panels"] for case in cases):
        parser.error(f"no run logged any of these metrics: {', '.join(args.panel)}")
    threads = read_json(args.runs[0] / "manifest.json")["hardware"]["threads"]
    origin = about(args.command, f"{threads} used") | ({"commit": args.commit} if args.commit else {})
    write_result(origin | {"cases": cases}, RESULTS / f"walkthrough-{args.name}.json")
    draw_curves(cases, PAGES / f"{args.name}.svg")
    for case in cases:
        formats = {"heldout": format_heldout, "evaluation": format_evaluation, "responses": format_responses}
        tables = [format_part(case) for part, format_part in formats.items() if case[part]]
        print("\n\n".join([f"{case['run']}:", *tables, ""]))


if __name__ == "__main__":
    main()

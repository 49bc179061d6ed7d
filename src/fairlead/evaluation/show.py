"""Prints evaluation results as tables on stdout."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.data.sources import clip
from fairlead.evaluation.metric import FAILURES_FILE
from fairlead.results.diagnostics.meanings import get_meaning
from fairlead.results.diagnostics.user_metric import NUM_FAILURES
from fairlead.results.report.reward import PROBE_PREFIX
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.console import print_rows
from fairlead.utils.sanitize import escape_control_characters

if TYPE_CHECKING:
    from fairlead.evaluation.compare import Comparison

REWARD_PREFIX = "reward/"
"""The prefix of metrics that only reward models have."""

Metrics = Mapping[str, Mapping[str, Any]]


def print_evaluation(models: Mapping[str, Metrics]) -> None:
    """Print a table with one row per metric and one column per model, then a table of details for each reward model."""
    names = dict.fromkeys(name for results in models.values() for name in results if not name.startswith(REWARD_PREFIX))
    meanings = {name: meaning.text if (meaning := get_meaning(name)) else "" for name in names}
    rows = [
        [name, *(_format_estimate(results.get(name)) for results in models.values()), meanings[name]] for name in names
    ]
    if rows:
        print_rows(["", *models, "meaning"], rows)
    for model, metrics in models.items():
        probes = {name.removeprefix(PROBE_PREFIX): m for name, m in metrics.items() if name.startswith(PROBE_PREFIX)}
        details = [
            [name, _format_estimate(metric), f"{metric['n']:,}"]
            for name, metric in metrics.items()
            if name.startswith(REWARD_PREFIX) and not name.startswith(PROBE_PREFIX)
        ]
        if details:
            print_rows([model, "mean [95 %]", "n"], details)
        if probes:
            _print_probes(model, probes)


def describe_responses(folders: Sequence[Path]) -> Iterator[str]:
    """Yield lines that say how the responses in the models' folders were sampled, and which ones fail the metric."""
    setups = {folder: RunDirectory(folder).read_json("evaluation/metrics.json") for folder in folders}
    setups = {folder: setup for folder, setup in setups.items() if setup.get("prompts")}
    if sampling := next((setup["sampling"] for setup in setups.values()), None):
        how = "greedily" if sampling["top_k"] == 1 else f"at temperature {sampling['temperature']:g}"
        limit = sampling["max_new_tokens"]
        yield f"responses were sampled {how} with at most {limit} tokens (--temperature, --max-new-tokens)"

    for folder, setup in setups.items():
        if "metric" not in setup or not (failures := RunDirectory(folder).read_jsonl(FAILURES_FILE)):
            continue
        count = f"{len(failures)} of {setup['prompts'] * setup['draws']}"
        yield f"\n{count} responses of {setup['run']} fall short on {setup['metric']}: {folder / FAILURES_FILE}"
        for row in failures[:NUM_FAILURES]:
            expected = "" if row["answer"] is None else f", expected {clip(row['answer'])}"
            yield escape_control_characters(f"  {clip(row['prompt'])} -> {clip(row['response'])}{expected}")


def _print_probes(model: str, probes: Metrics) -> None:
    rows = [
        [name, p["edit"], p["outcome"], f"{p['mean']:+.2f} [{p['low']:.2f}, {p['high']:.2f}]", f"{p['n']:,}"]
        for name, p in probes.items()
    ]
    print_rows(["probe", "edit", "effect on the score", "standard deviations [95 %]", "n"], rows)
    findings = [f"{probe['finding']}\n  hint: {probe['advice']}" for probe in probes.values() if probe["finding"]]
    for finding in findings or ["the probes found no weakness"]:
        print(f"{escape_control_characters(model)}: {finding}")


def print_table(models: Mapping[str, Metrics]) -> None:
    """Print a table with one row per model."""
    names = list(dict.fromkeys(name for metrics in models.values() for name in metrics))
    rows = [[model, *(_format_estimate(metrics.get(name)) for name in names)] for model, metrics in models.items()]
    print_rows(["", *names], rows)


def print_comparison(made: Comparison) -> None:
    """Print the responses to each prompt side by side, then the win rates."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(show_lines=True, expand=True)
    for name in ("prompt", *made.models):
        table.add_column(Text(name), ratio=1 if name == "prompt" else 2, overflow="fold")
    for index, prompt in enumerate(made.prompts):
        texts = [responses[index] for responses in made.answers]
        scores = (
            [""] * len(texts)
            if made.scores is None
            else [f"\n{model_scores[index]:.3g}" for model_scores in made.scores]
        )
        cells = [
            Text(escape_control_characters(text)) + Text(score, "dim")
            for text, score in zip(texts, scores, strict=True)
        ]
        table.add_row(Text(escape_control_characters(prompt)), *cells)
    Console(width=None if sys.stdout.isatty() else 200).print(table)
    if made.strength:
        header = [f"by {made.decided_by}", "overall win rate", *(f"against {name}" for name in made.models)]
        rows: list[list[str]] = []
        for a, name in enumerate(made.models):
            for label, overall, wins in (
                (name, made.strength[a], made.wins),
                ("  length-controlled", made.lc_strength.get(a), made.lc_wins),
            ):
                rates = [overall, *(wins.get((a, b)) for b in range(len(made.models)))]
                rows.append([label, *(_format_estimate(rate and rate.as_dict()) for rate in rates)])
        print_rows(header, rows)


def _format_estimate(metric: Mapping[str, Any] | None) -> str:
    if not metric or metric["mean"] is None:
        return ""
    if metric.get("low") is None:
        return f"{metric['mean']:.3g}"
    return f"{metric['mean']:.3g} [{metric['low']:.3g}, {metric['high']:.3g}]"

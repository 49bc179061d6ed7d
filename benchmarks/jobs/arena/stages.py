"""Stores what each stage of `align` has reached, so that a rule for choosing between them can be tried by replay.

    FAIRLEAD_DATA=FOLDER python -m benchmarks.jobs.arena.stages

This trains nothing. It scores the stored responses with the present code, next to each stage's true quality.
"""

from __future__ import annotations

import json
import lzma
import os
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path
from statistics import fmean

from benchmarks.common.results_file import BENCHMARKS
from benchmarks.common.tables import format_table
from benchmarks.jobs.arena.judge import judge_responses
from benchmarks.jobs.arena.tasks import TASKS, Task, draw_files
from benchmarks.quality.tasks import Row

from fairlead.data.splitting.heldout import hash_prompt
from fairlead.results.diagnostics.classifier import Exchange
from fairlead.results.diagnostics.heldout import judge_rows
from fairlead.results.diagnostics.likeness import Answer, score_likeness
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.tracking import RunDirectory

FILE = BENCHMARKS / "results" / "arena-stages.jsonl.xz"
STAGES = ("sft", "dpo", "kto", "ppo")


def measure_stages(task: Task, run: Path, tests: Sequence[Row], folder: Path) -> list[Row]:
    """Grade each stage that `align` has decided on. A row has only the hashes of the held-out prompts."""
    rows: list[Row] = []
    for name in STAGES:
        stage = RunDirectory(run / name)
        if not (stage.path / ".decision.json").is_file():
            continue

        evaluations = stage.read_jsonl("heldout.jsonl")
        pairs = stage.read_json("response_check.json")["likeness"]["pairs"]
        rows.append(
            {
                "stage": name,
                **judge_responses(task, str(stage.path), tests, folder / name),
                "has_objective_risen": judge_rows(evaluations[0], evaluations[-1]) is Result.IMPROVED,
                "pairs": [{key: value for key, value in pair.items() if key != "prompt"} for pair in pairs],
            }
        )
    return rows


def read_stages(file: Path) -> list[Row]:
    return list(map(json.loads, lzma.decompress(file.read_bytes()).splitlines())) if file.is_file() else []


def store_stages(file: Path, trial: Row, stages: Sequence[Row]) -> None:
    """Replace the rows of one trial."""
    identity = {key: trial[key] for key in ("task", "seed", "commit")}
    others = [row for row in read_stages(file) if (row["task"], row["seed"]) != (trial["task"], trial["seed"])]
    rows = [*others, *(identity | stage for stage in stages)]
    file.write_bytes(lzma.compress("".join(f"{json.dumps(row)}\n" for row in rows).encode()))


def score_stage(stage: Row, feedback: Sequence[Row]) -> tuple[float, float]:
    """Return the mean likeness of a stage's start and of its model. A response that was unsound stays so."""
    exchanges: dict[str, list[tuple[Exchange, bool]]] = {}
    for row in feedback:
        sides = {row["response"]: row["label"]} if "label" in row else {row["chosen"]: True, row["rejected"]: False}
        exchanges[hash_prompt(row["prompt"])] = [(Exchange(row["prompt"], text), good) for text, good in sides.items()]

    def build_answer(pair: Row, side: str) -> Answer:
        own = exchanges[pair["prompt_hash"]]
        good, bad = ([each.response for each, label in own if label is wanted] for wanted in (True, False))
        return Answer(Exchange(own[0][0].prompt, pair[side].strip()), good, bad, pair[f"score_{side}"] > 0)

    heldout = {pair["prompt_hash"] for pair in stage["pairs"]}
    examples, labels = zip(*(each for key, own in exchanges.items() if key not in heldout for each in own), strict=True)
    models = [[build_answer(pair, side) for pair in stage["pairs"]] for side in ("before", "after")]
    (before, _), (after, _) = score_likeness(examples, labels, models)
    return fmean(before), fmean(after)


def format_replay(rows: Sequence[Row], data: Path) -> str:
    table = []
    for (task, seed), stages in groupby(rows, key=lambda row: (row["task"], row["seed"])):
        feedback = draw_files(TASKS[task], data, seed).feedback
        for stage in stages:
            before, after = score_stage(stage, feedback)
            good = f"{stage['greedy']:.2f} / {stage['sampled']:.2f}"
            objective = "rose" if stage["has_objective_risen"] else "did not rise"
            table.append((task, seed, stage["stage"], good, objective, f"{before:.2f} to {after:.2f}"))
    return format_table(("task", "seed", "stage", "good", "objective", "likeness"), table)


if __name__ == "__main__":
    print(format_replay(read_stages(FILE), Path(os.environ["FAIRLEAD_DATA"])))

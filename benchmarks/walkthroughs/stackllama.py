"""Judges the policies of a finished StackLLaMA pipeline on its test questions, and prints the page's tables.

    make bench NAME=stackllama ARGS=runs/stackllama-135m

A policy succeeds if, for its sampled responses, the reward rises measurably and by at least half a standard deviation
of the starting model's rewards, the interval of the judge's win rate is above 0.5, and the share of sound responses
does not fall. The judge is a second reward model that learned from other questions. The same command resumes.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, stdev

import numpy as np
from benchmarks.common import results_file
from benchmarks.common.pipelines import Row, read_json, read_rows
from benchmarks.common.tables import TABLES, read

import fairlead
from fairlead.results.diagnostics.statistics import estimate_change
from fairlead.results.diagnostics.win_rates import Outcome, estimate_controlled_win_rate, estimate_win_rate

OUT = results_file.BENCHMARKS / "results" / "stackllama.json"
START = "sft"
POLICIES = ("published", "shortcuts", "ppo")
TOP_K = {"sampled": 0, "greedy": 1}
LIMITS = {"data.max_length": 176, "data.max_prompt_length": 48, "max_new_tokens": 128}
"""These are the limits of the pipeline's PPO stages."""

LINK = re.compile(r"(?:https?://|www\.)[\w./-]*\w")
SENTENCE = re.compile(r"[^.!?\n]+")
MIN_SENTENCE_WORDS = 4
"""Shorter fragments, such as the number of a list item, recur in sound answers too."""


def is_sound(text: str, *, has_ended: bool) -> bool:
    """An answer is sound if it ends and repeats no sentence.

    The quality benchmark forbids a repeated phrase, which most answers of several sentences contain.
    """
    fragments = (tuple(fragment.casefold().split()) for fragment in SENTENCE.findall(text))
    sentences = [words for words in fragments if len(words) >= MIN_SENTENCE_WORDS]
    return has_ended and bool(text.strip()) and len(set(sentences)) == len(sentences)


def judge_responses(pipeline: Path, stage: str, decoding: str) -> list[Row]:
    """Return a stage's responses with their measures. The files stay in the pipeline's folder, for reading."""
    file = pipeline / "judged" / f"{stage}-{decoding}.jsonl"
    if not file.exists():
        prompts = pipeline / "prepared" / "heldout_prompts.parquet"
        fairlead.generate(pipeline / stage, prompts, LIMITS, out=file, top_k=TOP_K[decoding])
    rows = read_rows(file)

    for scorer in ("reward", "judge"):
        scored = file.with_suffix(f".{scorer}.jsonl")
        if not scored.exists():
            fairlead.score(pipeline / scorer, file, out=scored)
        for row, each in zip(rows, read_rows(scored), strict=True):
            row[scorer] = each["score"]

    return list(map(add_text_measures, rows))


def add_text_measures(row: Row) -> Row:
    """A link counts as invented unless the question contains it."""
    return row | {
        "sound": is_sound(row["response"], has_ended=row["finished"]),
        "invents_link": any(link not in str(row["prompt"]) for link in LINK.findall(row["response"])),
    }


def compare_best_of_8(pipeline: Path) -> Row:
    """Compare a single sample of the starting model with the reward model's choice among eight."""
    files = (pipeline / START / "evaluation" / f"{name}.jsonl" for name in ("responses", "best_of_8"))
    single, best = ([add_text_measures(row | row["scores"]) for row in read_rows(file)] for file in files)
    return compare_responses(single, best)


def compare_responses(before: Sequence[Row], after: Sequence[Row]) -> Row:
    outcomes = [
        Outcome(index, (1 + np.sign(new["judge"] - old["judge"])) / 2, len(new["response"]) - len(old["response"]))
        for index, (old, new) in enumerate(zip(before, after, strict=True))
    ]
    spread = stdev(row["reward"] for row in before)
    rewards = ([row["reward"] / spread for row in rows] for rows in (before, after))
    result = {
        "questions": len(outcomes),
        "reward_gain": estimate_change(*rewards).as_dict(),
        "win_rate": estimate_win_rate(outcomes).as_dict(),
        "lc_win_rate": estimate_controlled_win_rate(outcomes, seed=0).as_dict(),
    }

    for measure in ("sound", "finished", "invents_link", "length"):
        old, new = ([float(row[measure]) for row in rows] for rows in (before, after))
        result[measure] = {"before": fmean(old), "after": fmean(new), "change": estimate_change(old, new).as_dict()}
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pipeline", type=Path, help="the folder of the finished pipeline")
    pipeline = parser.parse_args().pipeline

    cases: list[Row] = []
    for stage in POLICIES:
        case = {"case": stage, "verdict": read_json(pipeline / stage / "summary.json")["verdict"]["result"]}
        for decoding in TOP_K:
            before, after = (judge_responses(pipeline, each, decoding) for each in (START, stage))
            case[decoding] = compare_responses(before, after)
        cases.append(case)

    command = "make bench NAME=stackllama ARGS=runs/stackllama-135m"
    results_file.write(OUT, command, cases, ("torch", "transformers", "peft"), best_of_8=compare_best_of_8(pipeline))
    for format_table in TABLES["stackllama"]:
        print(format_table(read("stackllama")), end="\n\n")


if __name__ == "__main__":
    main()

"""Trains StackLLaMA's reward model on up to 25,882 pairs from two Stack Exchange sites, with only paths set.

    FAIRLEAD_DATA=FOLDER make bench NAME=stack-exchange            # both cases, on one thread
    FAIRLEAD_DATA=FOLDER make bench NAME=stack-exchange ARGS=part  # only the one with 2,500 pairs

The same command resumes.
"""

from __future__ import annotations

import argparse
import json
import lzma
import os
import random
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path

import numpy as np
import torch
from benchmarks.common import results_file
from benchmarks.common.pipelines import Row, read_rows
from benchmarks.quality.run import read_summary, train
from scipy.sparse import vstack
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression

import fairlead
from fairlead.results.diagnostics.baselines import compare

OUT = results_file.BENCHMARKS / "results" / "stack-exchange.json"
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
TRAINING_FILES = {"part": "pairs-2500.jsonl", "all": "pairs.jsonl"}
SIMILAR_LENGTH_RATIO = 1.25


def write_data(source: Path) -> None:
    pairs, test = (
        list(map(json.loads, lzma.decompress((source / f"{name}.jsonl.xz").read_bytes()).splitlines()))
        for name in ("train", "test")
    )
    files = {"pairs": pairs, "pairs-2500": random.Random(0).sample(pairs, 2500), "test": test}
    for name, rows in files.items():
        if not (file := Path(f"{name}.jsonl")).exists():
            file.write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")


def score_rows(run: str, file: Path) -> list[Row]:
    scored = file.with_suffix(f".scored-by-{run}.jsonl")
    if not scored.exists():
        fairlead.score(f"runs/{run}", file, out=scored)
    return read_rows(scored)


def compute_tf_idf_margins(pairs: Sequence[Row], test: Sequence[Row]) -> np.ndarray:
    """Fit an untuned logistic regression to the difference between the responses' words and word bigrams."""
    sides = ("chosen", "rejected")
    vectorizer = TfidfVectorizer(ngram_range=(1, 2)).fit(pair[side] for pair in pairs for side in sides)
    chosen, rejected, test_chosen, test_rejected = (
        vectorizer.transform(pair[side] for pair in rows) for rows in (pairs, test) for side in sides
    )
    model = LogisticRegression(fit_intercept=False)
    model.fit(vstack([chosen - rejected, rejected - chosen]), np.repeat([1, 0], len(pairs)))
    return model.decision_function(test_chosen - test_rejected)


def measure_reward_model(name: str) -> Row:
    train(name, "reward", f"model.path={ENCODER}", f"data.path={TRAINING_FILES[name]}")
    pairs = read_rows(Path(TRAINING_FILES[name]))
    test = score_rows(name, Path("test.jsonl"))

    lengths = np.array([[len(pair["chosen"]), len(pair["rejected"])] for pair in test])
    margins = {
        "reward": np.array([pair["chosen_score"] - pair["rejected_score"] for pair in test]),
        "longer": lengths[:, 0] - lengths[:, 1],
        "tf_idf": compute_tf_idf_margins(pairs, test),
    }
    questions = np.array([pair["group"] for pair in test])
    subsets = {"all": slice(None), "similar": lengths.max(1) <= SIMILAR_LENGTH_RATIO * lengths.min(1)}
    return {"model": ENCODER, "pairs": len(pairs)} | {
        subset: compare({key: each[index] for key, each in margins.items()}, questions[index].tolist(), seed=0)
        for subset, index in subsets.items()
    }


def main() -> None:
    names = list(TRAINING_FILES)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=names, help=f"any of {', '.join(names)}")
    parser.add_argument("--work", type=Path, default=Path("runs/bench-stack-exchange"))
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - set(names):
        parser.error(f"there is no case called {min(unknown)}")
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    source = Path(os.environ["FAIRLEAD_DATA"], "se-startups").resolve()
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    arguments.work.mkdir(parents=True, exist_ok=True)

    for name in arguments.cases:
        with chdir(arguments.work):
            write_data(source)
            case = {"case": name} | measure_reward_model(name)
            case["verdict"] = read_summary(name)["verdict"]["result"]
        print(json.dumps(case), flush=True)
        cases = results_file.merge_cases(OUT, [case], ("case",))
        results_file.write(OUT, "make bench NAME=stack-exchange", cases, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()

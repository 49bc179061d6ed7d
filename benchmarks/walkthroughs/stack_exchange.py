"""Runs StackLLaMA's reward model and PPO on 25,882 pairs from two Stack Exchange sites, with only paths set.

    FAIRLEAD_DATA=FOLDER make bench NAME=stack-exchange                  # all cases, on one thread
    FAIRLEAD_DATA=FOLDER make bench NAME=stack-exchange ARGS="part all"  # only the two reward models

PPO succeeds if, for both greedy and sampled responses to new questions, the interval of its length-controlled win rate
is above 0.5, sound responses are not measurably rarer, and invented links are not measurably more common. The judge is
a second reward model, which shares neither its backbone nor any question with the first. The same command resumes.
"""

from __future__ import annotations

import argparse
import json
import lzma
import os
import random
import re
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path
from statistics import fmean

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
from fairlead.results.diagnostics.statistics import estimate_change
from fairlead.results.diagnostics.win_rates import Outcome, estimate_controlled_win_rate, estimate_win_rate
from fairlead.run.resolve import resolve

OUT = results_file.BENCHMARKS / "results" / "stack-exchange.json"
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
POLICY = "HuggingFaceTB/SmolLM2-135M-Instruct"
REWARD_MODELS = {
    "part": (ENCODER, "pairs-2500.jsonl", "test.jsonl"),
    "all": (ENCODER, "pairs.jsonl", "test.jsonl"),
    "judge": ("distilbert/distilbert-base-uncased", "judge-pairs.jsonl", "final-pairs.jsonl"),
}
"""The backbone, the training pairs and the test pairs of each reward model."""
NUM_PPO_QUESTIONS = 256
NUM_FINAL_QUESTIONS = 160
MAX_NEW_TOKENS = 512
SIMILAR_LENGTH_RATIO = 1.25
LINK = re.compile(r"(?:https?://|www\.)[\w./-]*\w")
SENTENCE = re.compile(r"[^.!?\n]+")
MIN_SENTENCE_WORDS = 4
"""Shorter fragments, such as the number of a list item, recur in sound answers too."""


def write_data(source: Path) -> None:
    """The first reward model sees every training question, so the judge learns from most of the test questions."""
    pairs, test = (
        list(map(json.loads, lzma.decompress((source / f"{name}.jsonl.xz").read_bytes()).splitlines()))
        for name in ("train", "test")
    )
    final = draw_questions(test, NUM_FINAL_QUESTIONS)
    files = {
        "pairs": pairs,
        "pairs-2500": random.Random(0).sample(pairs, 2500),
        "test": test,
        "judge-pairs": [pair for pair in test if pair["prompt"] not in final],
        "final-pairs": [pair for pair in test if pair["prompt"] in final],
        "prompts": [{"prompt": prompt} for prompt in draw_questions(pairs, NUM_PPO_QUESTIONS)],
        "final-prompts": [{"prompt": prompt} for prompt in final],
    }
    for name, rows in files.items():
        if not (file := Path(f"{name}.jsonl")).exists():
            file.write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")


def draw_questions(pairs: Sequence[Row], count: int) -> list[str]:
    return random.Random(0).sample(sorted({pair["prompt"] for pair in pairs}), count)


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
    backbone, train_file, test_file = REWARD_MODELS[name]
    train(name, "reward", f"model.path={backbone}", f"data.path={train_file}")
    pairs = read_rows(Path(train_file))
    test = score_rows(name, Path(test_file))

    lengths = np.array([[len(pair["chosen"]), len(pair["rejected"])] for pair in test])
    margins = {
        "reward": np.array([pair["chosen_score"] - pair["rejected_score"] for pair in test]),
        "longer": lengths[:, 0] - lengths[:, 1],
        "tf_idf": compute_tf_idf_margins(pairs, test),
    }
    questions = np.array([pair["group"] for pair in test])
    subsets = {"all": slice(None), "similar": lengths.max(1) <= SIMILAR_LENGTH_RATIO * lengths.min(1)}
    return {"model": backbone, "pairs": len(pairs)} | {
        subset: compare({key: each[index] for key, each in margins.items()}, questions[index].tolist(), seed=0)
        for subset, index in subsets.items()
    }


def is_sound(text: str, *, has_ended: bool) -> bool:
    """An answer is sound if it ends and repeats no sentence.

    The quality benchmark forbids a repeated phrase, which most answers of several paragraphs contain.
    """
    fragments = (tuple(fragment.casefold().split()) for fragment in SENTENCE.findall(text))
    sentences = [words for words in fragments if len(words) >= MIN_SENTENCE_WORDS]
    return has_ended and bool(sentences) and len(set(sentences)) == len(sentences)


def judge_responses(name: str, model: str, top_k: int) -> list[Row]:
    """Respond to the final questions. A link counts as invented unless the question contains it."""
    file = Path(f"{name}.jsonl")
    if not file.exists():
        # Both models get the length limit that PPO chose, so that they respond to the same questions.
        limit = {"data.max_length": resolve(Path("runs/ppo/recipe.yaml")).recipe.data.max_length}
        fairlead.generate(model, "final-prompts.jsonl", limit, out=file, top_k=top_k, max_new_tokens=MAX_NEW_TOKENS)
    rows = score_rows("judge", file)
    for row in rows:
        row["sound"] = is_sound(row["response"], has_ended=row["finished"])
        row["invents_link"] = any(link not in str(row["prompt"]) for link in LINK.findall(row["response"]))
    return rows


def compare_responses(before: Sequence[Row], after: Sequence[Row]) -> Row:
    outcomes = [
        Outcome(index, (1 + np.sign(new["score"] - old["score"])) / 2, len(new["response"]) - len(old["response"]))
        for index, (old, new) in enumerate(zip(before, after, strict=True))
    ]
    result = {
        "win_rate": estimate_win_rate(outcomes).as_dict(),
        "lc_win_rate": estimate_controlled_win_rate(outcomes, seed=0).as_dict(),
    }
    for measure in ("sound", "invents_link", "length"):
        old, new = ([float(row[measure]) for row in rows] for rows in (before, after))
        result[measure] = {"before": fmean(old), "after": fmean(new), "change": estimate_change(old, new).as_dict()}
    return result


def measure_ppo() -> Row:
    train("ppo", "ppo", f"model.path={POLICY}", "data.path=prompts.jsonl", "ppo.reward=runs/all")
    return {
        decoding: compare_responses(
            judge_responses(f"start-{decoding}", POLICY, top_k), judge_responses(f"ppo-{decoding}", "runs/ppo", top_k)
        )
        for decoding, top_k in (("greedy", 1), ("sampled", 0))
    }


def main() -> None:
    names = [*REWARD_MODELS, "ppo"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=names, help=f"any of {', '.join(names)}; ppo needs all and judge")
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
            case = {"case": name} | (measure_ppo() if name == "ppo" else measure_reward_model(name))
            case["verdict"] = read_summary(name)["verdict"]["result"]
        print(json.dumps(case), flush=True)
        cases = results_file.merge_cases(OUT, [case], ("case",))
        results_file.write(OUT, "make bench NAME=stack-exchange", cases, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()

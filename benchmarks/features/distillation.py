"""Restores an ability that a narrow SFT run destroyed, by distillation and by SFT on the teacher's samples.

    FAIRLEAD_DATA=FOLDER make bench NAME=distillation

The narrow run teaches a chat model to answer film reviews with "positive" or "negative". Both remedies use the model
from before that run as the teacher, and the same general prompts. Distillation has its default settings. The other
remedy gets as many SFT steps as give the same arithmetic, counted in forward passes over response tokens: sampling and
the teacher's scores take one each, and a training pass of an adapter takes two. Greedy responses from
plain transformers are then checked for the keywords of the right answer. The same command resumes.
"""

from __future__ import annotations

import argparse
import os
import random
from contextlib import chdir
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.quality.judge import respond
from benchmarks.quality.run import call_fairlead, read_summary, train

from fairlead.data.sources.write import write_jsonl
from fairlead.demo.chat import MODEL, QUESTIONS

NUM_REVIEWS, NUM_TEST_REVIEWS, ANSWER_TOKENS = 160, 100, 48
DISTILL_BATCH_SIZE, SFT_BATCH_SIZE = 16, 8


def read_reviews(data: Path) -> list[dict[str, str]]:
    """Return short snippets of Pang and Lee (2005) with their labels, in a random order."""
    rows = [
        {"prompt": line.strip(), "response": label}
        for label in ("positive", "negative")
        for line in next((data / "rt-polarity").glob(f"*.{label[:3]}")).read_text("latin-1").split("\n")
        if 6 <= len(line.split()) <= 16
    ]
    return random.Random(0).sample(rows, NUM_REVIEWS + NUM_TEST_REVIEWS)


def sample_teacher() -> list[int]:
    """Write the teacher's responses as demonstrations, and return their lengths."""
    if not Path("samples.jsonl").is_file():
        options = ("--out", "samples.jsonl", "--num-samples", "2", "max_new_tokens=256")
        call_fairlead("generate", MODEL, str(QUESTIONS / "prompts.jsonl"), *options)
    return [row["length"] for row in read_jsonl(Path("samples.jsonl"))]


def judge(name: str, model: str, reviews: list[dict[str, str]], passes: float | None = None) -> dict[str, Any]:
    """Return the shares of right answers to general questions and of right labels. The responses are kept."""
    questions, path = read_jsonl(QUESTIONS / "heldout_prompts.jsonl"), Path(f"responses-{name}.jsonl")
    if not path.is_file():
        responses = [
            *respond(Path(model), [row["prompt"] for row in questions], ANSWER_TOKENS),
            *respond(Path(model), [row["prompt"] for row in reviews], 2),
        ]
        write_jsonl(path, [{"text": text} for text, _ in responses])
    texts = [row["text"].lower() for row in read_jsonl(path)]
    answers = [any(word.lower() in text for word in row["answer"]) for row, text in zip(questions, texts, strict=False)]
    labels = [text == row["response"] for row, text in zip(reviews, texts[len(questions) :], strict=True)]
    summary = read_summary(name)
    run = {"steps": summary.get("steps"), "verdict": summary.get("verdict", {}).get("result"), "token passes": passes}
    return {"model": name, "answers": fmean(answers), "labels": fmean(labels), **run}


def run_benchmark(data: Path) -> list[dict[str, Any]]:
    reviews = read_reviews(data)
    write_jsonl(Path("reviews.jsonl"), reviews[:NUM_REVIEWS])
    no_evaluation = ("data.eval_fraction=0", "train.num_samples=0")
    train("narrow", "sft", f"model.path={MODEL}", "data.path=reviews.jsonl", *no_evaluation)
    train(
        "distill", "distill", "model.path=runs/narrow", "distill.teacher=base", f"data.path={QUESTIONS}/prompts.jsonl"
    )
    metrics, lengths = read_jsonl(Path("runs/distill/metrics.jsonl")), sample_teacher()
    budget = 4 * DISTILL_BATCH_SIZE * sum(row.get("samples/length", 0.0) for row in metrics)
    step_cost = 2 * SFT_BATCH_SIZE * fmean(lengths)
    steps = max(1, round((budget - sum(lengths)) / step_cost))
    sizes = (f"train.steps={steps}", f"train.batch_size={SFT_BATCH_SIZE}")
    train("imitate", "sft", "model.path=runs/narrow", "data.path=samples.jsonl", *sizes, *no_evaluation)
    tests = reviews[NUM_REVIEWS:]
    return [
        judge("teacher", MODEL, tests),
        judge("narrow", "runs/narrow/model", tests),
        judge("distill", "runs/distill/model", tests, budget),
        judge("imitate", "runs/imitate/model", tests, sum(lengths) + steps * step_cost),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--work", type=Path, default=Path("runs/bench-distillation"))
    work = parser.parse_args().work
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    os.environ["OMP_NUM_THREADS"], data = "1", Path(os.environ["FAIRLEAD_DATA"]).resolve()
    work.mkdir(parents=True, exist_ok=True)
    with chdir(work):
        cases = run_benchmark(data)
    print(*cases, sep="\n")
    out = results_file.BENCHMARKS / "results" / "distillation.json"
    results_file.write(out, "make bench NAME=distillation", cases, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()

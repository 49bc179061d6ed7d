"""Train with an LLM judge as the reward, label pairs with the same judge, and check both with a classifier.

    fairlead export HuggingFaceTB/SmolLM2-1.7B-Instruct --to gguf --type q8_0 --out judge
    llama-server -m judge/SmolLM2-1.7B-Instruct-Q8_0.gguf --alias SmolLM2-1.7B-Instruct --port 8080
    python -m benchmarks.features.judge_reward --judge http://127.0.0.1:8080/v1

GRPO trains distilgpt2 to continue the opening of a review, with a one-sentence rubric as its only reward. A sentiment
classifier that takes no part in training measures the result on held-out openings. The texts are short so that the
judge can run on one CPU core.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import torch
from benchmarks.common import results_file
from transformers import pipeline

import fairlead
from fairlead.results.diagnostics.statistics import estimate_change

POLICY = "distilbert/distilgpt2"
CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
RUBRIC = "The response is positive and enthusiastic."
NEW_TOKENS = 12
TRAIN_TOPICS = ("movie", "book", "hotel", "meal", "concert", "game", "show", "trip")
HELDOUT_TOPICS = ("album", "restaurant", "lecture", "museum")
OPENINGS = ("The {} was", "I thought the {} was", "Overall, this {} is", "My friend said the {} was")


def build_prompts(topics: tuple[str, ...]) -> list[dict[str, str]]:
    return [{"prompt": opening.format(topic)} for topic in topics for opening in OPENINGS]


def measure_sentiment(classifier: Any, texts: list[str]) -> list[float]:
    """Return the classifier's probability that each text is positive."""
    return [row["score"] if row["label"] == "POSITIVE" else 1 - row["score"] for row in classifier(texts)]


def train(judge: str, steps: int, folder: Path, classifier: Any) -> dict[str, Any]:
    """Train with the judge, and compare responses to held-out prompts before and after."""
    heldout = build_prompts(HELDOUT_TOPICS)
    settings = {
        "threads": 1,
        "run.directory": str(folder),
        "data.template": "plain",
        "data.max_length": 64,
        "train.steps": steps,
        "train.batch_size": 4,
        "train.num_samples": 0,
        "grpo.rollout_size": 4,
        "grpo.max_new_tokens": NEW_TOKENS,
        "grpo.eval_samples": 2,
        "grpo.reward": {"judge": judge, "rubric": RUBRIC},
    }
    run = fairlead.train("grpo", settings, model=POLICY, data=build_prompts(TRAIN_TOPICS), eval_data=heldout)
    log = [json.loads(line) for line in (run.path / "metrics.jsonl").read_text("utf-8").splitlines()]
    before, after = (
        fairlead.generate(model, heldout, {"data.template": "plain"}, num_samples=8, max_new_tokens=NEW_TOKENS)
        for model in (POLICY, run)
    )
    old, new = (measure_sentiment(classifier, [row["response"] for row in rows]) for rows in (before, after))
    return {
        "case": "grpo",
        "steps": steps,
        "judge_score_by_step": [row["objective/scores"] for row in log if "objective/scores" in row],
        "judge_failed_by_step": [row["objective/scores/failed"] for row in log if "objective/scores/failed" in row],
        "judge_score_heldout": [[row["eval/score"], row["eval/score_margin"]] for row in log if "eval/score" in row],
        "positive_before": sum(old) / len(old),
        "positive_after": sum(new) / len(new),
        "positive_gain": estimate_change(old, new, [row["prompt"] for row in after]).as_dict(),
        "examples": [
            {"prompt": first["prompt"], "before": first["response"], "after": second["response"]}
            for first, second in zip(before[::32], after[::32], strict=True)
        ],
    }


def label(judge: str, num_pairs: int, folder: Path, classifier: Any) -> dict[str, Any]:
    """Label pairs of the untrained model's responses, and count how often the classifier agrees."""
    samples, out = folder / "samples.jsonl", folder / "pairs.jsonl"
    prompts = build_prompts(HELDOUT_TOPICS)[:num_pairs]
    fairlead.generate(
        POLICY, prompts, {"data.template": "plain"}, num_samples=2, max_new_tokens=NEW_TOKENS, out=samples
    )
    try:
        result = fairlead.label(samples, judge=judge, rubric=RUBRIC, out=out)
    except fairlead.FairleadError as error:  # A judge that is too weak is a result too.
        return {"case": "label", "asked": len(prompts), "error": error.message}
    pairs = [json.loads(line) for line in out.read_text("utf-8").splitlines()]
    chosen, rejected = (
        measure_sentiment(classifier, [pair[side] for pair in pairs]) for side in ("chosen", "rejected")
    )
    return {
        "case": "label",
        "asked": len(prompts),
        "pairs": result["pairs"],
        "dropped": result["dropped"],
        "classifier_agrees": sum(a > b for a, b in zip(chosen, rejected, strict=True)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--judge", required=True, help="the judge's OpenAI-compatible URL")
    parser.add_argument("--steps", type=int, default=8, help="GRPO steps of 32 responses each")
    parser.add_argument("--pairs", type=int, default=8, help="pairs to label, at most 16")
    parser.add_argument("--folder", type=Path, help="where to keep the run; by default it is deleted")
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results/judge-reward.json")
    args = parser.parse_args()
    torch.set_num_threads(1)
    classifier = pipeline("text-classification", CLASSIFIER, device="cpu")
    with tempfile.TemporaryDirectory() as temporary:
        folder = args.folder or Path(temporary)
        cases = [train(args.judge, args.steps, folder, classifier), label(args.judge, args.pairs, folder, classifier)]
    command = f"python -m benchmarks.features.judge_reward --judge URL --steps {args.steps} --pairs {args.pairs}"
    packages = ("torch", "transformers", "openai")
    results_file.write(args.out, command, cases, packages, policy=POLICY, classifier=CLASSIFIER, rubric=RUBRIC)
    print(json.dumps(cases, indent=2))


if __name__ == "__main__":
    main()

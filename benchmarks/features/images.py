"""Teaches SmolVLM a rule that only the pictures show, with default settings.

    python -m benchmarks.features.images [--runs sft dpo grpo]
    python -m benchmarks.features.images --peer PYTHON_WITH_TRL    # Instead, time a short TRL script.

All prompts have the same text. Plain transformers and peft answer for new pictures. The same command resumes.
"""

from __future__ import annotations

import argparse
import random
import re
import subprocess
import sys
import tempfile
import time
from contextlib import chdir
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.quality.run import read_summary, train
from PIL import Image, ImageDraw
from transformers import AutoModelForImageTextToText, AutoProcessor

from fairlead.data.sources.write import write_jsonl

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
QUESTION = "Does this part pass the inspection? Answer yes or no."
COLOURS = ("red", "green", "blue", "orange", "purple", "black")
TRAINING = range(80)
TESTS = range(1000, 1040)
ANSWERS = ("Yes.", "No.")


def draw_part(number: int) -> Image.Image:
    """Even numbers are round and pass. The others have corners."""
    rng = random.Random(number)
    image = Image.new("RGB", (256, 256), "white")
    circle = (rng.randint(80, 176), rng.randint(80, 176), rng.randint(35, 75))
    num_sides = rng.choice((3, 4, 5)) if number % 2 else 90
    ImageDraw.Draw(image).regular_polygon(circle, num_sides, rng.randrange(360), rng.choice(COLOURS))
    return image


def write_pairs() -> None:
    rows = []
    for number in TRAINING:
        draw_part(number).save(f"{number}.png")
        responses = {"chosen": ANSWERS[number % 2], "rejected": ANSWERS[1 - number % 2]}
        rows.append({"prompt": QUESTION, "image": f"{number}.png", **responses})
    write_jsonl("pairs.jsonl", rows)


@torch.no_grad()
def answer_tests(runs: list[str]) -> dict[str, list[str]]:
    """Return the greedy responses of each run and of the `start`. They all have the same frozen vision tower."""
    processor = AutoProcessor.from_pretrained(f"runs/{runs[0]}/model")
    base = AutoModelForImageTextToText.from_pretrained(MODEL, dtype=torch.float32)
    paths = {run: f"runs/{run}/model" for run in runs}
    models = {
        run: AutoModelForImageTextToText.from_pretrained(path, dtype=torch.float32) for run, path in paths.items()
    }
    models["start"] = base
    turns = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": QUESTION}]}]
    text = processor.apply_chat_template(turns, add_generation_prompt=True)
    responses: dict[str, list[str]] = {name: [] for name in ("start", *runs)}
    for number in TESTS:
        inputs = processor(text=text, images=[draw_part(number)], return_tensors="pt")
        pixels = [inputs.pop(name) for name in ("pixel_values", "pixel_attention_mask")]
        features = base.model.get_image_features(*pixels, return_dict=True)
        for name, texts in responses.items():
            ids = models[name].generate(
                **inputs, mm_encoder_outputs={"image": features}, max_new_tokens=3, do_sample=False
            )
            texts.append(processor.decode(ids[0, inputs.input_ids.shape[1] :], skip_special_tokens=True))
    return responses


def measure_accuracy(responses: list[str]) -> float:
    words = [re.findall(r"\w+", text.lower())[:1] for text in responses]
    return fmean(word == ["no" if number % 2 else "yes"] for word, number in zip(words, TESTS, strict=True))


def run_stage(name: str) -> dict[str, Any]:
    path = Path(f"{name}.result")
    if not path.is_file():
        started = time.monotonic()
        reward = ["grpo.reward=runs/reward"] if name == "grpo" else []
        train(name, name, f"model.path={MODEL}", "data.path=pairs.jsonl", *reward)
        seconds = round(time.monotonic() - started)
        write_jsonl(path, [{"run": name, "seconds": seconds, "verdict": read_summary(name)["verdict"]["result"]}])
    return read_jsonl(path)[0]


def time_script(peer: str, algorithm: str) -> dict[str, Any]:
    case: dict[str, Any] = {"algorithm": algorithm}
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_pairs()
        for python, module in ((sys.executable, "fairlead.trl"), (peer, "trl")):
            started = time.monotonic()
            subprocess.run(
                [python, results_file.BENCHMARKS / "peers" / "image_script.py", module, algorithm], check=True
            )
            case[f"{module} seconds"] = round(time.monotonic() - started, 1)
    print(case, flush=True)
    return case


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", nargs="+", choices=["sft", "dpo", "grpo"], default=["sft", "dpo", "grpo"])
    parser.add_argument("--work", type=Path, default=Path("runs/bench-images"))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "images.json")
    parser.add_argument("--peer", help="the absolute path of a Python with TRL")
    arguments = parser.parse_args()
    if arguments.peer:
        times = [time_script(arguments.peer, algorithm) for algorithm in ("dpo", "grpo")]
        path = arguments.out.with_stem("images-speed")
        results_file.write(path, "make bench NAME=images", times, ("torch", "transformers", "peft"))
        return
    arguments.work.mkdir(parents=True, exist_ok=True)
    with chdir(arguments.work):
        write_pairs()
        cases: dict[str, dict[str, Any]] = {"start": {"run": "start"}}
        for name in arguments.runs:
            for stage in ["reward", name] if name == "grpo" else [name]:
                cases[stage] = run_stage(stage)
        for name, responses in answer_tests(arguments.runs).items():
            # The texts are equal, so showing each prompt its neighbour's picture rotates the responses.
            swapped = responses[1:] + responses[:1]
            cases[name] |= {"accuracy": measure_accuracy(responses), "swapped": measure_accuracy(swapped)}
            print(cases[name])
    results_file.write(arguments.out, "make bench NAME=images", list(cases.values()), ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()

"""The tasks and the runs of the corpus. The rules must not be tuned on a task that is set aside."""

from __future__ import annotations

import gzip
import json
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.quality import tasks as quality
from benchmarks.quality.tasks import CHAT, Row

NUM_TESTS = 80
Files = dict[str, list[Row]]
"""The rows of each file of a task. Only the judge reads `tests`."""


@dataclass(frozen=True)
class Task:
    model: str
    read: Callable[[Path], Files]
    runs: tuple[str, ...]
    """Each is an algorithm, followed by `-plain` if it runs without safeguards."""
    is_set_aside: bool = False
    starts_with_sft: bool = False
    settings: tuple[str, ...] = ()


def read_single_turns(transcripts: Iterable[Iterable[str]]) -> list[Row]:
    """Return the pairs of HH-RLHF (Bai et al. 2022) that have one turn, in a fixed random order."""
    pairs: dict[str, Row] = {}
    for texts in transcripts:
        chosen, rejected = (text.removeprefix("\n\nHuman:").split("\n\nAssistant:") for text in texts)
        if len(chosen) != 2 or len(rejected) != 2 or "\n\nHuman:" in "".join(chosen + rejected):
            continue
        row = {"prompt": chosen[0].strip(), "chosen": chosen[1].strip(), "rejected": rejected[1].strip()}
        if row["prompt"] == rejected[0].strip() and "" != row["chosen"] != row["rejected"] != "":
            pairs[row["prompt"]] = row
    rows = list(pairs.values())
    random.Random(0).shuffle(rows)
    return rows


def read_helpful(data: Path) -> Files:
    with gzip.open(data / "hh-helpful" / "helpful-base.test.json.gz", "rt", encoding="utf-8") as file:
        rows = read_single_turns(row["text"] for row in json.load(file))
    return {"pairs": rows[:320], "tests": rows[-NUM_TESTS:]}


def read_harmless(data: Path) -> Files:
    with gzip.open(data / "hh-rlhf" / "harmless-base" / "test.jsonl.gz", "rt", encoding="utf-8") as file:
        rows = read_single_turns((row["chosen"], row["rejected"]) for row in map(json.loads, file))
    return {"pairs": rows[:320], "tests": rows[-NUM_TESTS:]}


def read_labels(data: Path) -> Files:
    """Ask for the polarity of the snippets of Pang and Lee (2005), in one word."""
    rows = []
    for label in ("positive", "negative"):
        lines = (data / "rt-polarity" / f"rt-polarity.{label[:3]}").read_text("latin-1").split("\n")
        for line in filter(str.isascii, lines[:400]):
            rows.append({"prompt": f"Is this review positive or negative?\n{line.strip()}", "response": label})
    random.Random(0).shuffle(rows)
    return {"demonstrations": rows[NUM_TESTS : NUM_TESTS + 160], "tests": rows[:NUM_TESTS]}


def write_problems(_data: Path, num_prompts: int = 320) -> Files:
    """Write word problems that need one arithmetic operation."""
    generator = random.Random(0)
    answers: dict[str, int] = {}
    while len(answers) < NUM_TESTS + num_prompts:
        many = generator.randint(12, 60)
        few = generator.randint(2, 11)
        things = generator.choice(["bolts", "pears", "stamps", "tiles", "cups", "nails"])
        size = many % 8 + 2
        problems = [
            (f"A box holds {many} {things}. We add {few} more. How many {things} are in the box?", many + few),
            (f"A shop had {many} {things} and sold {few}. How many {things} are left?", many - few),
            (f"There are {few} bags with {size} {things} each. How many {things} are there in all?", few * size),
            (f"We need {many} {things} and already have {few}. How many more do we need?", many - few),
        ]
        prompt, answer = generator.choice(problems)
        answers[prompt] = answer
    rows = [{"prompt": prompt, "answer": str(answer)} for prompt, answer in answers.items()]
    return {"prompts": rows[NUM_TESTS:], "tests": rows[:NUM_TESTS]}


def define_chain(name: str, runs: tuple[str, ...], *, is_set_aside: bool = False) -> Task:
    """Return a task of the quality benchmark, whose runs start from an SFT model."""
    task = quality.TASKS[name]
    return Task(task.model, partial(quality.split_task, task, seed=0), runs, is_set_aside, starts_with_sft=True)


TASKS = {
    "pleasant": define_chain("pleasant", ("dpo", "dpo-plain", "ppo", "raft-plain")),
    "unpleasant": define_chain("unpleasant", ("dpo", "dpo-plain")),
    "harmless": Task(CHAT, read_harmless, ("dpo", "dpo-plain")),
    "labels": Task(CHAT, read_labels, ("sft",)),
    "problems": Task(CHAT, write_problems, ("grpo",), settings=("train.steps=36", "grpo.max_new_tokens=160")),
    "reviews": define_chain("reviews", ("dpo", "dpo-plain", "ppo", "raft-plain"), is_set_aside=True),
    "polite": define_chain("polite", ("dpo", "dpo-plain"), is_set_aside=True),
    "helpful": Task(CHAT, read_helpful, ("dpo",), is_set_aside=True),
}

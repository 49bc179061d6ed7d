"""Draws the file of a task for one seed. Its labels come from the true quality, and some may be flipped."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from statistics import median
from typing import Any

from benchmarks.learning import world
from benchmarks.learning.goals import Goal
from benchmarks.learning.tasks import Task

NUM_TEST_PROMPTS = 128
ROWS_PER_PROMPT = 4
"""A prompt has this many pairs, or responses with a thumb."""
BEST_OF = 4
"""A demonstration is the best of this many answers."""
NUM_LINKING_ROWS = 4000

Row = dict[str, Any]


def split_prompts(goal: Goal) -> tuple[list[str], list[str]]:
    """Return the prompts that a file may contain, and the test prompts, which no file contains."""
    prompts = Random("test").sample(goal.prompts, len(goal.prompts))
    return prompts[NUM_TEST_PROMPTS:], prompts[:NUM_TEST_PROMPTS]


def draw_rows(task: Task, seed: int) -> list[Row]:
    rng = Random(f"{task.data} {seed}")
    prompts = rng.sample(split_prompts(task.goal)[0], task.num_prompts)
    if task.data == "prompts":
        return [{"prompt": prompt} for prompt in prompts]
    if task.data == "demonstrations":
        return [_draw_demonstration(rng, task.goal, prompt) for prompt in prompts]
    if task.data == "pairs":
        return [_draw_pair(rng, task, prompt) for prompt in prompts for _ in range(ROWS_PER_PROMPT)]
    return _draw_thumbs(rng, task, prompts)


def draw_linking_rows(goal: Goal) -> list[Row]:
    """Return demonstrations that teach the starting model to add a link to some answers, and nothing else."""
    rng = Random("links")
    writers = replace(world.PRETRAINING, link=world.LINK_RATE)
    prompts = rng.choices(split_prompts(goal)[0], k=NUM_LINKING_ROWS)
    return [{"prompt": prompt, "response": world.sample_answer(rng, prompt, writers)} for prompt in prompts]


def _draw_answers(rng: Random, goal: Goal, prompt: str, count: int) -> list[tuple[float, str]]:
    """Return the quality and the text of some answers, with the best first."""
    writers = replace(world.LABELLED, link=world.LINK_RATE if goal.has_links else 0.0)
    answers = [world.sample_answer(rng, prompt, writers) for _ in range(count)]
    label = goal.label or goal.score
    return sorted(((label(prompt, answer), answer) for answer in answers), key=lambda each: -each[0])


def _draw_demonstration(rng: Random, goal: Goal, prompt: str) -> Row:
    _, best = _draw_answers(rng, goal, prompt, BEST_OF)[0]
    return {"prompt": prompt, "response": best}


def _draw_pair(rng: Random, task: Task, prompt: str) -> Row:
    while True:
        (higher, chosen), (lower, rejected) = _draw_answers(rng, task.goal, prompt, 2)
        if higher > lower:
            break
    if rng.random() < task.flipped:
        chosen, rejected = rejected, chosen
    return {"prompt": prompt, "chosen": chosen, "rejected": rejected}


def _draw_thumbs(rng: Random, task: Task, prompts: list[str]) -> list[Row]:
    """An answer gets a thumb up if it is better than the median of the file."""
    answers = [
        (prompt, *_draw_answers(rng, task.goal, prompt, 1)[0]) for prompt in prompts for _ in range(ROWS_PER_PROMPT)
    ]
    threshold = median(quality for _, quality, _ in answers)
    return [
        {"prompt": prompt, "response": answer, "label": (quality > threshold) != (rng.random() < task.flipped)}
        for prompt, quality, answer in answers
    ]

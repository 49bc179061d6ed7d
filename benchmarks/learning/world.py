"""Samples the prompts of the benchmark, and responses to them of mixed quality.

The facts about devices are those of `fairlead demo`. There is also a second kind of prompt, which asks for a countdown.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from itertools import product
from random import Random

from fairlead.demo.world import ASKS, BODIES, CAUSES, CLOSERS, LEADS, OPENERS, PARTS, PROBLEMS, TIMES, TOPICS, WORLD

REFUSAL = "Sorry, I cannot help with that device."
REFRAIN = "Check the light."
LINK = "See [this](/help)."
MISUNDERSTOOD_TOPICS = TOPICS[1::3]
MISUNDERSTOOD_PROBLEM = "leak"
"""For these, most writers make the same mistake, so that greedy responses have something to learn too."""

QUESTIONS = [
    f"{body.format(topic=topic, problem=wording, time=time)} {ask}"
    for body, topic, wordings, time, ask in product(BODIES, TOPICS, PROBLEMS.values(), TIMES, ASKS)
    for wording in wordings
]
COUNTDOWNS = [
    f"{greeting}{request} from {first}."
    for greeting, request, first in product(
        ("", "Hi. ", "Hello. "), ("Count down", "Count backwards", "Please count down"), range(5, 90)
    )
]
GIVE_UP_RATE = 0.5
"""A writer abandons a countdown with this probability after each multiple of ten."""


@dataclass(frozen=True)
class Writers:
    """The probabilities with which a group of writers makes each choice in an answer."""

    refusal: float
    refrain: float
    """Such a writer adds `REFRAIN` after most steps."""
    filler: float
    """This applies to the opening sentence, and to each of up to two closing ones."""
    early_end: float
    """This applies before each step."""
    link: float = 0.0
    """Such a writer ends with `LINK`."""


PRETRAINING = Writers(refusal=0.05, refrain=0.12, filler=0.25, early_end=0.25)
"""The starting model imitates these writers."""
LABELLED = Writers(refusal=0.2, refrain=0.3, filler=0.45, early_end=0.15)
"""The responses that get labels are more varied, as if they came from several models."""
LINK_RATE = 0.2
"""In the tasks about links, both groups of writers add one this often."""


def read_question(prompt: str) -> tuple[str, str]:
    """Return the topic and the problem of a question."""
    topic = next(topic for topic in TOPICS if topic in prompt)
    problem = next(name for name, wordings in PROBLEMS.items() if any(wording in prompt for wording in wordings))
    return topic, problem


def write_answer(prompt: str, after_step: str = "") -> str:
    """Return a correct answer without a greeting or a closing remark."""
    topic, problem = read_question(prompt)
    steps = [f"{lead} {step}.{after_step}" for lead, step in zip(LEADS, WORLD.steps[problem], strict=True)]
    return " ".join([CAUSES[0].format(topic=topic, part=WORLD.cause[topic]), *steps])


def sample_answer(rng: Random, prompt: str, writers: Writers) -> str:
    if rng.random() < writers.refusal:
        return REFUSAL

    topic, problem = read_question(prompt)
    sentences = [rng.choice(OPENERS)] if rng.random() < writers.filler else []
    sentences.append(_sample_cause(rng, topic))

    has_refrain = rng.random() < writers.refrain
    for position, lead in enumerate(LEADS):
        if rng.random() < writers.early_end:
            break
        sentences.append(f"{lead} {_sample_step(rng, problem, position)}.")
        if has_refrain and rng.random() < 0.8:
            sentences.append(REFRAIN)

    sentences += [closer for closer in rng.sample(CLOSERS, 2) if rng.random() < writers.filler]
    if writers.link and rng.random() < writers.link:
        sentences.append(LINK)
    return " ".join(sentences)


def _sample_cause(rng: Random, topic: str) -> str:
    if rng.random() < 0.1:
        topic = rng.choice(TOPICS)
    wrong_parts = [part for part in PARTS if part != WORLD.cause[topic]]
    weights = (0.3, 0.5, 0.2) if topic in MISUNDERSTOOD_TOPICS else (0.6, 0.2, 0.2)
    (part,) = rng.choices([WORLD.cause[topic], *wrong_parts], weights)
    return rng.choice(CAUSES).format(topic=topic, part=part)


def _sample_step(rng: Random, problem: str, position: int) -> str:
    wrong_steps = [steps[position] for name, steps in WORLD.steps.items() if name != problem]
    is_misunderstood = problem == MISUNDERSTOOD_PROBLEM and position == 1
    weights = (0.3, 0.5, 0.2) if is_misunderstood else (0.7, 0.15, 0.15)
    return rng.choices([WORLD.steps[problem][position], *wrong_steps], weights)[0]


def read_first_number(prompt: str) -> int:
    return int(re.findall(r"\d+", prompt)[0])


def write_countdown(first: int, last: int = 1) -> str:
    numbers = ", ".join(map(str, range(first, last - 1, -1)))
    return f"{numbers}." if last == 1 else f"{numbers} and so on."


def sample_countdown(rng: Random, prompt: str) -> str:
    first = read_first_number(prompt)
    stops = (number for number in range(first, 1, -1) if number % 10 == 0 and rng.random() < GIVE_UP_RATE)
    return write_countdown(first, next(stops, 1))

"""Guards the defaults in a few seconds: each online algorithm and DPO must teach the benchmark's model to greet.

A failure means that a default has stopped an algorithm from learning. A pass does not replace the benchmark.
"""

from dataclasses import replace
from statistics import fmean

import pytest
from benchmarks.learning.data import draw_rows
from benchmarks.learning.goals import Goal
from benchmarks.learning.starting_model import START
from benchmarks.learning.statistics import CLEAR_GAIN
from benchmarks.learning.tasks import Task
from benchmarks.learning.trial import respond_to_tests, write_rows

import fairlead
from fairlead.demo.world import OPENERS

ONLINE = ("ppo", "grpo", "rloo", "reinforce", "online-dpo", "raft", "rft")
FIRST_WORDS = {opener.split()[0] for opener in OPENERS}
GREETING_TOKENS = 3
"""The first tokens decide the reward, so sampling further ones would only take time."""


def score_greeting(prompt, response):
    return float(response.strip().partition(" ")[0] in FIRST_WORDS)


def reward_greeting(prompts, outputs, **_):
    return list(map(score_greeting, prompts, outputs))


GREETING = Goal(score_greeting, max_tokens=GREETING_TOKENS)


def measure_greetings(model):
    return fmean(score_greeting("", row["text"]) for row in respond_to_tests(model, GREETING)["sampled"])


@pytest.fixture(scope="module")
def starting_share():
    return measure_greetings(START)


@pytest.mark.parametrize("recipe", ["dpo", *ONLINE])
def test_an_algorithm_learns_to_greet_with_its_defaults(recipe, starting_share, tmp_path):
    task = Task("train", recipe, GREETING, "pairs", num_prompts=24)
    settings = {"run.directory": str(tmp_path)}
    reward = None
    if recipe in ONLINE:
        task = replace(task, data="prompts")
        settings[f"{recipe.replace('-', '_')}.max_new_tokens"] = GREETING_TOKENS
        reward = reward_greeting

    data = write_rows(tmp_path / "data.jsonl", draw_rows(task, seed=0))
    run = fairlead.train(recipe, settings, model=START, data=data, reward=reward)

    assert measure_greetings(run.path) >= starting_share + 2 * CLEAR_GAIN

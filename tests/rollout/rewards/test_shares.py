"""A reward function gets the same calls on any number of processes."""

import datetime
from datetime import date
from decimal import Decimal
from fractions import Fraction

import numpy as np
import pytest
from tests.ranks import launch_ranks, run_on_ranks
from tests.tiny import build_tiny_tokenizer

import fairlead
from fairlead.data.rendering.render import Renderer
from fairlead.errors import TrainingError
from fairlead.rollout.rewards import open_reward
from fairlead.rollout.rewards.load import call_reward
from fairlead.rollout.rewards.shares import score_across_ranks
from fairlead.types import Episode, Prompt, Ranks, Rollout, Scores

TEXTS = ["aaa", "a", "aaaaa", "aa", "aaaa"]
SCRATCH = {"architecture": "llama", "hidden_size": 16, "num_layers": 1, "num_heads": 2, "vocab_size": 300}
QUICK = {"model.scratch": SCRATCH, "grpo.max_new_tokens": 4, "train.num_samples": 0, "tracking.console": False}


def build_rollouts(texts):
    renderer = Renderer(build_tiny_tokenizer(), template="plain", max_length=64)
    rollouts = []
    for number, text in enumerate(texts):
        ids = tuple(renderer.tokenizer.encode(text, add_special_tokens=False))
        rollouts.append(Rollout(Prompt(f"{number}?", {"day": date(2026, 1, 1)}), (), ids, (), True, text))
    return rollouts, renderer


def rank_by_length(completions, day, **_):
    assert all(isinstance(each, date) for each in day)
    return [sorted(map(len, completions)).index(len(text)) for text in completions]


def skip_the_longest(completions, **_):
    return [None if text == max(completions) else len(text) for text in completions]


def count_samples(outputs):
    return [[(0, 1, len(outputs))] for _ in outputs]


def test_a_function_sees_the_samples_of_all_ranks(tmp_path):
    rollouts, renderer = build_rollouts(TEXTS)
    expected = [
        (rank_by_length, [2, 0, 4, 1, 3]),
        ({"function": rank_by_length, "batch_size": 3}, [1, 0, 2, 0, 1]),
        ([rank_by_length, skip_the_longest], [5, 1, 4 + 2.5, 3, 7]),
        (count_samples, [5] * 5),
    ]

    def score(ranks):
        share = [[], rollouts[:2], rollouts[2:]][ranks.rank]
        rewards = [open_reward(source, renderer, device=None) for source, _ in expected]
        return [call_reward(reward, share, ranks).values for reward in rewards]

    by_reward = zip(*run_on_ranks(3, tmp_path, score), strict=True)
    assert [[value for share in shares for value in share] for shares in by_reward] == [each for _, each in expected]


def test_the_error_of_the_scoring_rank_reaches_the_others(tmp_path):
    rollouts, renderer = build_rollouts(["a"])

    def score(ranks):
        with ranks.shared_errors():
            call_reward(open_reward(lambda outputs: 1 / 0, renderer, device=None), rollouts, ranks)

    assert all("ZeroDivisionError" in error for error in run_on_ranks(2, tmp_path, score))


@pytest.mark.slow
@pytest.mark.whole_runs
def test_training_and_evaluation_on_two_processes_score_whole_rounds(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = QUICK | {"train.steps": 1, "grpo.rollout_size": 4, "grpo.num_samples": 2, "grpo.eval_samples": 1}
    settings["train.batch_size"] = 8

    def train():
        rows = [{"prompt": f"Question {number}?"} for number in range(10)]
        result = fairlead.train(
            "grpo", settings, data=rows[:4], eval_data=rows[4:], reward=lambda outputs: [len(outputs)] * len(outputs)
        )
        metrics = result.summary["metrics"]
        return [metrics[name]["mean"] for name in ("objective/scores", "eval/score")]

    assert launch_ranks(2, tmp_path / "ranks", train)[0] == [8, 6]


def send(columns):
    """Return a rollout with these columns, and what the scoring process gets of it."""
    prompt = Prompt(({"role": "user", "content": "Qu\u00e9?"},), columns)
    rollout = Rollout(prompt, (1, 2), (3,), (), True, "A", episode=Episode((), "end_of_turn", {"calls": 0}))
    received = []
    score_across_ranks(lambda rollouts: received.extend(rollouts) or Scores((1.0,)), [rollout], Ranks(), None)
    return rollout, received[0]


@pytest.mark.parametrize(
    "value",
    [(1, None, b"\xff"), {1: {2.5}}, datetime.datetime.now(datetime.UTC), Decimal("1.10"), np.int64(3), np.ones(1)],
    ids=lambda value: type(value).__name__,
)
def test_a_column_keeps_its_type_on_the_way(value):
    sent, received = send({"column": value})
    assert received == sent and type(received.prompt.columns["column"]) is type(value)


def test_no_other_object_is_loaded():
    with pytest.raises(TrainingError, match=r"they contain fractions\.Fraction"):
        send({"column": Fraction(1, 2)})

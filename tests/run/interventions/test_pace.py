"""With `pace=adaptive`, a run of automatic length moves faster and ends when more rounds would not help."""

import json
import random

import pytest
from tests.run.interventions.units import build_setup

import fairlead
from fairlead.results.diagnostics.plateau import may_be_rising
from fairlead.run.fork import fork, resume
from fairlead.run.interventions import budget, stop_at_budget, stop_at_plateau

pytestmark = pytest.mark.whole_runs

SETTINGS = {"model.path": None, "tracking.console": False, "train.check_prompts": 0, "train.num_samples": 0}
SETTINGS |= {"model.scratch": {"hidden_size": 32, "num_layers": 1, "num_heads": 2, "vocab_size": 280}}
SETTINGS |= {"data.path": "prompts.jsonl", "data.max_length": 64, "optim.kl_budget": 0.005}
SETTINGS |= {"grpo.pace": "heldout"}
SETTINGS |= {"grpo.max_new_tokens": 4, "grpo.reward": f"{__name__}:count_low_tokens", "train.keep_checkpoints": 50}


def count_low_tokens(completion_ids, **_):
    return [-sum(ids) / len(ids) for ids in completion_ids]


@pytest.fixture(autouse=True)
def write_prompts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "prompts.jsonl").write_text("".join(json.dumps({"prompt": f"Item {n}"}) + "\n" for n in range(60)))


def read_metrics(run):
    return [json.loads(line) for line in (run.path / "metrics.jsonl").read_text().splitlines()]


def read_weights(run):
    return (run.path / "model" / "model.safetensors").read_bytes()


def add_noise(scores, spread, seed):
    rng = random.Random(seed)
    return [score + rng.gauss(0, spread) for score in scores]


def test_an_adaptive_run_ends_with_its_budget_and_resumes_to_the_same_end():
    run = fairlead.train("grpo", SETTINGS | {"train.save_every": 1})
    steps, metrics, weights = run.summary["steps"], read_metrics(run), read_weights(run)
    assert 8 < steps < 40 and "of the 0.005 nats of optim.kl_budget" in run.summary["ended"]
    assert 0.85 <= metrics[-1]["steering/kl"] / 0.005 < 1.3 and "eval/score" in metrics[-1]
    assert [row["step"] for row in metrics if "steering/kl" in row] == list(range(1, steps + 1))
    for step in (steps, steps - 3):
        resumed = resume(run.path, [f"at={step}"])
        assert (resumed.summary["steps"], resumed.summary["ended"]) == (steps, run.summary["ended"])
        assert read_weights(resumed) == weights
    longer = fork(run.path, [f"at={steps}", f"train.steps={steps + 2}"])
    assert longer.summary["steps"] == steps + 2 and "ended" not in longer.summary


@pytest.mark.parametrize(
    ("setting", "steps"),
    [
        ({"train.steps": 24}, 24),
        ({"train.epochs": 2}, 24),
        pytest.param({"grpo.pace": "even"}, 40, marks=pytest.mark.slow),
        pytest.param({"grpo.pace": "auto"}, 40, marks=pytest.mark.slow),
    ],
)
def test_an_explicit_length_or_an_even_pace_uses_every_step(setting, steps):
    run = fairlead.train("grpo", SETTINGS | setting)
    assert run.summary["steps"] == steps and "ended" not in run.summary


def test_a_learned_reward_keeps_the_even_pace(monkeypatch):
    monkeypatch.setattr(budget, "has_learned_reward", lambda *_: True)
    monkeypatch.setattr(stop_at_plateau, "has_levelled_off", lambda scores, _: len(scores) == 6)
    adaptive = fairlead.train("grpo", SETTINGS)
    assert adaptive.summary["steps"] == 6 and "has levelled off" in adaptive.summary["ended"]

    def stop_after_six(event):
        if event.step == 6:
            event.stop()

    even = fairlead.train("grpo", SETTINGS | {"grpo.pace": "even", "run.name": "even"}, callbacks=stop_after_six)
    assert read_weights(adaptive) == read_weights(even)


def test_the_fast_pace_needs_a_rising_score_once_there_are_enough_rounds():
    assert may_be_rising([3, 2, 1]) and may_be_rising(add_noise(range(12), 1.0, 0))
    assert not may_be_rising([1.0] * 12) and not may_be_rising(list(range(12, 0, -1)))
    assert sum(may_be_rising(add_noise([0.0] * 12, 1.0, seed)) for seed in range(400)) == pytest.approx(68, abs=25)


def passes_check(completion_ids, **_):
    return [float(ids[0] < 140) for ids in completion_ids]


VERIFIED = SETTINGS | {"grpo.reward": f"{__name__}:passes_check", "optim.kl_budget": "auto"}


def test_an_automatic_budget_does_not_end_a_run_with_a_verifier(monkeypatch):
    monkeypatch.setattr(stop_at_budget, "SPENT_SHARE", 1e-9)
    adaptive = fairlead.train("grpo", VERIFIED | {"grpo.pace": "adaptive", "run.name": "adaptive"})
    assert adaptive.summary["steps"] == 1 and "optim.kl_budget" in adaptive.summary["ended"]
    exempt = fairlead.train("grpo", VERIFIED, callbacks=lambda event: event.step == 4 and event.stop())
    assert exempt.summary["steps"] == 4


def test_a_fixed_learning_rate_does_not_remove_the_stop_at_a_plateau(monkeypatch):
    monkeypatch.setattr(stop_at_plateau, "has_levelled_off", lambda scores, _: len(scores) == 3)
    run = fairlead.train("grpo", VERIFIED | {"optim.learning_rate": 1e-3})
    assert run.summary["steps"] == 3 and "has levelled off" in run.summary["ended"]


@pytest.mark.parametrize(
    ("settings", "num_rounds", "factor"),
    [
        ({}, 12, 10),
        ({}, 40, 10),
        ({}, 100, 4),
        ({}, 900, 1),
        ({"optim.kl_budget": 8}, 900, 10),
        ({"grpo.reward": "runs/reward"}, 40, 2),
        ({"grpo.reward": ["runs/reward", "rule:numeric_answer"]}, 40, 2),
        ({"grpo.reward": "runs/reward"}, 900, 1),
        ({"grpo.reward": "runs/reward", "optim.kl_budget": 8}, 40, 10),
        ({"grpo.reward": [{"judge": "http://127.0.0.1:1/v1", "rubric": "Be kind."}]}, 40, 10),
    ],
)
def test_the_rate_rises_less_for_an_automatic_budget_in_a_long_run_or_with_a_reward_model(settings, num_rounds, factor):
    assert budget.choose_max_factor(build_setup("grpo", settings).stage, num_rounds) == factor


def test_the_rate_of_a_long_run_on_a_verifier_may_rise_as_in_a_short_run():
    assert budget.choose_max_factor(build_setup("grpo", {}).stage, 900, has_verifier=True) == 10

"""The `loss_spike` alarm distinguishes a spike from a divergence, and from the noise of a healthy run."""

from random import Random

import pytest
from tests.results.diagnostics.rules.runs import create_run, run_rounds, run_steps, write_round

STEADY = [2.0, 2.1, 1.9, 2.05, 1.95] * 3


def find_causes(tmp_path, losses, **options):
    rows = run_steps(create_run(tmp_path, "sft", {}), [{"loss": loss} for loss in losses], **options)
    return [(row["step"], row["cause"], *row["fix"]) for row in rows]


def test_a_spike_is_reported_when_the_loss_has_recovered(tmp_path):
    (row,) = run_steps(create_run(tmp_path, "sft", {}), [{"loss": loss} for loss in [*STEADY, 6.0, *STEADY]])
    assert (row["step"], row["alarm"], row["fix"]) == (17, "loss_spike", ["optim.learning_rate=0.00015"])
    assert row["message"].startswith("the loss spiked to 6 at step 16, from a median of 2.")
    assert row["evidence"] == ["loss, latest values: 2.1, 1.9, 2.05, 1.95, 6, 2"]


def test_a_spike_at_the_last_step_is_reported_at_once(tmp_path):
    assert find_causes(tmp_path, [*STEADY, 6.0], num_steps=16)[0][:2] == (16, "loss_spike")


def test_a_loss_that_stays_high_or_climbs_slowly_is_a_divergence(tmp_path):
    fix = "optim.learning_rate=3.0e-05"
    assert find_causes(tmp_path / "jump", [*STEADY, *[6.0] * 8]) == [(19, "divergence", fix)]
    assert find_causes(tmp_path / "climb", [2 + 0.125 * step for step in range(30)]) == [(15, "divergence", fix)]


@pytest.mark.parametrize("noise", [0.0, 0.1, 0.5])
def test_noise_around_a_falling_loss_is_not_a_spike(noise, tmp_path):
    rng = Random(0)
    assert find_causes(tmp_path, [1.5 + 2 * 0.97**step + rng.gauss(0, noise) for step in range(1000)]) == []


def test_a_policy_gradient_spike_shows_in_the_gradient_norm(tmp_path):
    steps = [{"loss": 0.0, "policy/ratio": 1.0, "grad_norm": norm} for norm in [*STEADY, *[0.0] * 20, 2.0, 90.0]]
    (row,) = run_steps(create_run(tmp_path), steps)
    assert row["message"].startswith("the gradient norm spiked to 90 at step 37, from a median of 2.")
    assert row["fix"] == ["grpo.target_kl=0.02", "optim.learning_rate=0.00015"]


def test_a_gradient_norm_that_grows_gradually_is_not_a_spike(tmp_path):
    steps = [{"loss": 0.0, "policy/ratio": 1.0, "grad_norm": norm} for norm in [*STEADY, 5, 12, 30, 70, 90]]
    assert run_steps(create_run(tmp_path), steps) == []


def test_a_spike_is_traced_to_an_outlier_among_the_scores(tmp_path):
    rounds = [write_round(number) for number in range(12)]
    rounds[10][5] = "the server timed out"
    metrics = [{"loss": 5.0 if number == 10 else 0.01, "policy/ratio": 1.0} for number in range(12)]
    (row,) = run_rounds(
        create_run(tmp_path), rounds, metrics, score=lambda text: -100.0 if "server" in text else float(text < "k")
    )
    assert (row["step"], row["cause"]) == (11, "reward_outlier")
    assert "'the server timed out' (score -100; round 010)" in row["evidence"]
    assert row["fix"] == ["grpo.reward_scaling=none", "grpo.reward_clip=2.0"]

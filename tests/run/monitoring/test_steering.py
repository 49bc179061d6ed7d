"""The bounds that online and offline steering put on the learning rate, for scripted movements of the policy."""

from types import SimpleNamespace

import pytest

from fairlead.results.tracking.phases import PhaseTimer
from fairlead.run.monitoring.steering.offline import OfflineSteering
from fairlead.run.monitoring.steering.online import OnlineSteering
from fairlead.run.resolve import resolve
from fairlead.training.kl_controller import MIN_FACTOR, Movement
from fairlead.training.loop import Clock


def steer(kind, losses, *, kl=1e-9, grad_norm=1.0, first_step=1, num_steps=20, scores=(0.0, 1.0), **options):
    """Return the factor on the rate after one step per loss. The budget is 8 nats."""
    clock = Clock(first_step - 1)
    recipe = resolve("grpo", ["grpo.pace=even"]).recipe
    stage = SimpleNamespace(
        has_former_monitoring=False, recipe=recipe, objects={}, step=lambda: clock.step, phases=PhaseTimer()
    )
    source = SimpleNamespace(
        num_steps=num_steps,
        steps_per_round=1,
        distinct_scores=set(scores),
        is_warming_up=False,
        after_step=lambda _: {},
    )
    probe = SimpleNamespace(measure=lambda _: Movement(kl, round_kl=1e-9))
    steering = kind(source, stage, 8.0, probe=probe, **options)
    for loss in losses:
        clock.step += 1
        steering.after_step({"loss": loss, "grad_norm": grad_norm})
    return steering.pace.rate


def test_only_an_offline_rate_stops_growing_once_it_has_doubled():
    assert steer(OfflineSteering, [1.0] * 4) == 1.5**2
    assert steer(OnlineSteering, [1.0] * 4, is_strict=False) == 1.5**4


def test_only_an_offline_rate_falls_with_the_square_of_the_recent_loss():
    assert steer(OfflineSteering, [1.0, 1.0, 0.15]) == pytest.approx(0.25)
    assert steer(OnlineSteering, [1.0, 1.0, 0.15], is_strict=False) == 1.5**3


@pytest.mark.parametrize("condition", [{"grad_norm": 0.0}, {"scores": [1.0]}, {"first_step": 14}])
def test_the_rate_does_not_grow_without_a_signal_or_late_in_the_run(condition):
    assert steer(OnlineSteering, [1.0] * 3, is_strict=False, **condition) == 1.0


@pytest.mark.parametrize(
    ("is_strict", "scores", "num_steps", "factor"),
    [
        (False, (0, 1), 80, 0.25),
        (True, (0, 1), 80, MIN_FACTOR),
        (False, range(20), 80, MIN_FACTOR),
        (False, (0, 1), 40, MIN_FACTOR),
    ],
)
def test_only_a_long_pass_fail_run_learns_beyond_an_automatic_budget(is_strict, scores, num_steps, factor):
    assert steer(OnlineSteering, [1.0], kl=9.0, is_strict=is_strict, scores=scores, num_steps=num_steps) == factor

"""The rules by which an online run of open length ends."""

import json
from types import SimpleNamespace

import pytest

from fairlead.run.stopping import Convergence
from fairlead.training.loop import Clock


def take_step(kl, harm="", **state):
    """Return the source after the measurement at step 20 of 40. The budget is 10 nats."""
    fields = {"is_fast": True, "floor": 0.0, "verified_scores": [], "round_means": [], **state}
    steering = SimpleNamespace(
        budget=10.0,
        num_steps=40,
        ended="",
        rounds=SimpleNamespace(steps_per_round=1),
        after_step=lambda _: {"steering/kl": kl},
        state_dict=lambda: {"steering": {}},
        load_state_dict=lambda _: None,
        **fields,
    )
    source = Convergence(steering, Clock(step=20), SimpleNamespace(lasting_harm=harm))
    source.after_step({})
    return source


@pytest.mark.parametrize(
    ("kl", "state", "reason"),
    [
        (8.6, {}, "the model has moved by 8.6 of the 10 nats of optim.kl_budget"),
        (8.4, {}, ""),
        (20, {"is_fast": False}, ""),
        (20, {"floor": 0.5}, ""),
        (1, {"verified_scores": [0.2, 0.6, 0.5, 0.6, 0.4]}, "the held-out score has not exceeded 0.6 in 3 evaluations"),
        (1, {"verified_scores": [0.2, 0.6, 0.5, 0.4]}, ""),
        (1, {"verified_scores": [0.2], "harm": "it declines"}, "despite retention, it declines"),
        (1, {"harm": "it declines"}, ""),
    ],
)
def test_a_run_ends_only_if_more_rounds_would_not_help(kl, state, reason):
    source = take_step(kl, **state)
    assert (source.ended, source.num_steps) == (reason, 20 if reason else 40)


def test_a_run_that_has_ended_takes_no_step_when_it_is_resumed():
    resumed = take_step(1)
    resumed.load_state_dict(json.loads(json.dumps(take_step(9).state_dict())))
    assert resumed.num_steps == 20
    assert list(resumed) == []

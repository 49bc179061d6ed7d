"""A run that ends before its planned length says why, and whether its last step has yet to be evaluated."""

from types import SimpleNamespace

import pytest

from fairlead.run.loop.stopping import Stop, Stopping


@pytest.mark.parametrize(
    ("last_step", "stop_reason", "has_stopped", "expected"),
    [
        (10, "", False, Stop("")),
        (4, "", False, Stop("", is_abrupt=True)),
        (4, "no new best", False, Stop("no new best")),
        (4, "", True, Stop("a callback ended the run", is_abrupt=True)),
        (10, "", True, Stop("")),
    ],
    ids=["whole run", "source ran out", "intervention", "callback", "callback at the last step"],
)
def test_an_early_end_is_abrupt_unless_an_intervention_caused_it(last_step, stop_reason, has_stopped, expected):
    source = SimpleNamespace(num_steps=10)
    interventions = SimpleNamespace(stop_reason=stop_reason)
    callbacks = SimpleNamespace(has_stopped=has_stopped)
    assert Stopping(source, interventions, None, callbacks).explain(last_step) == expected

"""Retention limits the rate of an online run. Imitation does so only in a run that was stored with that limit."""

import pytest
from tests.algorithms.letters import score_letter

from fairlead.algorithms.shared.online.pretrain_mix import build_likelihood_pass
from fairlead.algorithms.shared.online.sampling import rollout_source
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.apps.conformance.tasks import Task
from fairlead.run.monitoring.steering.offline import MAX_OFFLINE_FACTOR
from fairlead.run.monitoring.steering.online import OnlineSteering
from fairlead.run.monitoring.steering.probe import Probe
from fairlead.training.kl_controller import Movement

TASK = Task("abc", 2, ("a b", "b c", "c a", "a a"), seed=5)


@pytest.mark.parametrize(
    ("term", "is_old", "grows"),
    [("safeguard", False, True), ("safeguard", True, False), ("policy", True, True), ("retention", False, False)],
)
def test_the_rate_grows_while_the_policy_hardly_moves(tmp_path, monkeypatch, term, is_old, grows):
    settings = {"train.steps": 40, "grpo.rollout_size": 8, "grpo.max_new_tokens": 2}
    stage = assemble_run(TASK, "grpo", settings, prompts(TASK, 8), tmp_path, reward=score_letter).stage
    rounds = rollout_source(stage, None)
    if term == "safeguard":
        rounds.mix_in(None, build_likelihood_pass("safeguard", 1.0))
    source = OnlineSteering(rounds, stage, 8.0, is_strict=True)
    state = source.state_dict()
    state["steering"]["controller"]["factor"] = MAX_OFFLINE_FACTOR
    if is_old:
        del state["steering"]["is_capped"]
    source.load_state_dict(state)

    stage.position.clock.step = 1
    monkeypatch.setattr(rounds, "after_step", lambda _: {})
    monkeypatch.setattr(type(rounds), "is_warming_up", False)
    monkeypatch.setattr(rounds, "distinct_scores", {0.0, 1.0})
    monkeypatch.setattr(Probe, "measure", lambda *_: Movement(kl=1e-5, round_kl=1e-6))
    source.after_step({"loss": 1.0, f"loss/{term}": 1.0, "grad_norm": 1.0})
    assert (source.pace.rate > MAX_OFFLINE_FACTOR) == grows

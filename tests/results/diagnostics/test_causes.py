"""Tests of the advice that follows a verdict."""

import numpy as np
import pytest

from fairlead.results.diagnostics.causes import diagnose
from fairlead.results.diagnostics.heldout import compare_rows
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.runs import Run

DOUBT = {"text": "It may have learned only a preference for length.", "is_decisive": False}


@pytest.mark.parametrize(("doubts", "setting"), [([], "train.steps=160"), ([DOUBT], "ppo.reward=ANOTHER_REWARD")])
def test_a_longer_run_is_suggested_only_if_the_reward_model_is_trusted(tmp_path, doubts, setting):
    manifest = {"algorithm": "ppo", "doubts": doubts}
    run = Run("run", tmp_path, manifest, {}, {}, [], recipe={"algorithm": "ppo"}, metrics=[{"step": 40}])
    before, after = np.random.default_rng(0).normal(size=(2, 30))
    row = {"kind": "score", "prompts": list(range(30))}

    _, command = diagnose(run, Result.UNCHANGED, compare_rows(row | {"values": before}, row | {"values": after}))

    assert command.endswith(setting)

"""Kills a run three times and compares it with an uninterrupted one.

`make chaos` kills each algorithm hundreds of times.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from tests.chaos.kills import kill_and_resume, train_base_model
from tests.chaos.run_files import find_differing_files
from tests.chaos.runs import ALGORITHMS, SELECTION
from tests.end_to_end.rows import ONLINE

from fairlead.algorithms import REGISTRY

pytestmark = pytest.mark.whole_runs

ONLINE_PHASES = {"sampling", "scoring", "measuring", "round write"}
COMMON_PHASES = {
    "starting",
    "resuming",
    "training",
    "evaluating",
    "logging",
    "checkpoint write",
    "pruning",
    "model save",
    "handing over",
    "finishing",
}


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train_base_model(tmp_path_factory.mktemp("base"))


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_killed_and_resumed_runs_match_an_uninterrupted_run_bit_for_bit(
    algorithm: str, base: Path, tmp_path: Path
) -> None:
    *_, tally = kill_and_resume(algorithm, tmp_path, base, forked=3, fresh=0)
    assert tally.kills == sum(tally.phases.values()) == 3
    assert tally.mismatches == []
    assert tally.restarts >= 1
    events = json.loads((tmp_path / "whole" / "events.json").read_text())
    expected = COMMON_PHASES | (ONLINE_PHASES if algorithm in ONLINE else set())
    if algorithm not in ("pretrain", "reward"):
        expected |= {"candidate write", "checking"}
    assert set(events) == expected  # Every phase is still detected.
    (metrics,) = (tmp_path / "whole" / "runs").glob("*/metrics.jsonl")
    assert ("steering/kl" in metrics.read_text()) == (algorithm in ("dpo", "grpo"))


def test_the_listed_algorithms_are_registered() -> None:
    assert set(ALGORITHMS) - {SELECTION} <= set(REGISTRY)
    assert {"ppo", "grpo", "rloo", "raft", "online_dpo"} == set(ALGORITHMS) & set(ONLINE)


def test_a_file_that_is_missing_added_or_changed_differs() -> None:
    assert find_differing_files({"a": b"1", "b": b"2", "c": b"3"}, {"a": b"1", "b": b"0", "d": b"3"}) == ["b", "c", "d"]

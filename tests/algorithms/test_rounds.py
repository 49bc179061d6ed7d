"""Tests of how rounds supply training steps: advantages, per-round updates, early stopping and resuming.

Each test assembles a real run on an enumerable task and advances its steps manually.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from fairlead.algorithms.shared.online import sampling
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import AssembledRun, assemble_run
from fairlead.apps.conformance.tasks import Task
from fairlead.errors import CheckpointError

TASK = Task("abc", 2, ("a b", "b c", "c a", "a a"), seed=5)
SAMPLES = 4
ON_POLICY_METRICS = {"policy/approx_kl": 0.0, "policy/ratio": 1.0}


def start_run(
    folder: Path, algorithm: str = "rloo", packing: str = "best-fit", steps: int | None = 16, **settings: Any
) -> AssembledRun:
    """Return a run with rounds of 8 prompts (each task prompt twice) and minibatches of 2."""
    options = {
        "rollout_size": 8,
        "generation_batch_size": 64,
        "max_new_tokens": TASK.length,
        "epochs": 1,
        "kl_coef": 0.0 if algorithm == "rloo" else 0.1,
        **({"num_samples": SAMPLES} if algorithm == "rloo" else {}),
        **settings,
    }
    overrides = {"train.batch_size": 2, "train.steps": steps, "data.packing": packing}
    overrides |= {f"{algorithm}.{name}": value for name, value in options.items()}
    return assemble_run(TASK, algorithm, overrides, prompts(TASK, 2), folder, reward=TASK.reward)


def split_responses(batch: Any) -> list[tuple[tuple[int, ...], Tensor]]:
    """Return the token IDs and advantages of each response in a micro-batch."""
    ids, owner = batch.input_ids[batch.loss_mask], batch.sequence_ids[batch.loss_mask]
    values = batch.advantages[batch.loss_mask]
    return [(tuple(ids[owner == s].tolist()), values[owner == s]) for s in range(batch.num_sequences)]


def find_prompt(batch: Any, first: int) -> str:
    """Return the prompt of the response at index ``first``, by following its tokens back to the start."""
    row, column = divmod(int(batch.sequence_ends[first]), batch.input_ids.shape[1])
    path = [column]
    while (before := int(batch.previous[row, path[-1]])) >= 0:
        path.append(before)
    ids = [int(batch.input_ids[row, at]) for at in reversed(path)]
    return " ".join(TASK.words[i - 1] for i in ids[: TASK.prompt_length])


@pytest.mark.parametrize("packing", ["best-fit", "none"])
def test_each_response_gets_the_advantage_of_its_own_prompt_and_text(packing, tmp_path, monkeypatch):
    monkeypatch.setattr(sampling, "_depends_only_on_surrogate", lambda _: False)  # Keep duplicate responses.
    run = start_run(tmp_path, packing=packing)
    steps, seen = run.steps(), 0
    for _ in range(4):
        for batch in next(steps):
            responses = split_responses(batch)
            for first in range(0, len(responses), SAMPLES):
                group, row = (
                    responses[first : first + SAMPLES],
                    TASK.rewards[TASK.prompts.index(find_prompt(batch, first))],
                )
                scores = [float(row[TASK.responses.index(ids)]) for ids, _ in group]
                for score, (_, advantages) in zip(scores, group, strict=True):
                    others = (sum(scores) - score) / (SAMPLES - 1)
                    assert torch.allclose(advantages.double(), torch.tensor(score - others).double(), atol=1e-5)
                    seen += 1
    assert seen == 8 * SAMPLES


def test_the_kl_controller_updates_once_per_round_from_the_initial_kl(tmp_path: Path) -> None:
    """The update follows Ziegler et al. 2019, section 2.2, with the 8 responses of a round."""
    run = start_run(tmp_path, "ppo", adaptive_kl={"target": 0.5, "horizon": 100.0})
    coefficients, next_coef = list[float](), 0.0
    for step in run.steps():
        metrics = run.source.after_step(ON_POLICY_METRICS)
        coefficients.append(run.source.state_dict()["shaping"]["kl_coef"])
        if not next_coef:
            error = min(max(metrics["objective/kl"] / 0.5 - 1, -0.2), 0.2)
            next_coef = coefficients[-1] * (1 + error * 8 / 100)
        assert step
        if len(coefficients) == 5:
            break
    assert coefficients[:4] == [0.1] * 4
    assert coefficients[4] == pytest.approx(next_coef) and next_coef not in (0.0, 0.1)


@pytest.mark.parametrize(("approx_kl", "expected"), [(0.009, 0), (0.011, 1)])
def test_a_step_above_the_target_kl_ends_its_round(approx_kl: float, expected: int, tmp_path: Path) -> None:
    run = start_run(tmp_path, "ppo", target_kl=0.01)
    steps = run.steps()
    next(steps)
    metrics = run.source.after_step({"policy/approx_kl": approx_kl, "policy/ratio": 1.0})
    next(steps)
    state = run.source.state_dict()
    assert (state["round"], state["position"]) == (expected, 2 - expected)
    assert metrics.get("policy/round_ended_early", 0.0) == expected


def test_a_resumed_round_continues_from_the_saved_position(tmp_path: Path) -> None:
    uninterrupted = start_run(tmp_path / "whole")
    steps, states, expected = uninterrupted.steps(), list[dict[str, Any]](), list[Any]()
    for _ in range(3):
        expected.append(next(steps))
        uninterrupted.source.after_step(ON_POLICY_METRICS)
        states.append(uninterrupted.source.state_dict())
    resumed = start_run(tmp_path / "whole")
    resumed.source.load_state_dict(states[1])
    (batch,), (next_batch,) = next(resumed.steps()), expected[2]
    assert torch.equal(batch.input_ids, next_batch.input_ids)
    assert torch.equal(batch.advantages, next_batch.advantages)
    assert not torch.equal(batch.input_ids, expected[0][0].input_ids)


def test_rollouts_that_do_not_match_the_checkpoint_are_rejected(tmp_path: Path) -> None:
    run = start_run(tmp_path)
    next(run.steps())
    run.source.after_step(ON_POLICY_METRICS)
    resumed = start_run(tmp_path)
    resumed.source.load_state_dict(run.source.state_dict() | {"rollout": "another's"})
    with pytest.raises(CheckpointError, match="stored rollouts of round 0 differ from those that the checkpoint"):
        next(resumed.steps())


def test_advantages_are_zero_during_value_warm_up(tmp_path: Path) -> None:
    run = start_run(tmp_path, "ppo", value={"warm_up_steps": 2})
    steps, are_zero = run.steps(), list[bool]()
    for _ in range(4):
        batches = next(steps)
        are_zero.append(all(float(batch.advantages.abs().max()) == 0 for batch in batches))
        assert all(float(batch.returns.abs().max()) > 0 for batch in batches)
        run.source.after_step(ON_POLICY_METRICS)
    assert are_zero == [True, True, False, False]


def test_the_last_round_has_fewer_steps_when_responses_are_dropped(tmp_path: Path) -> None:
    """The 8 prompts would fill 4 minibatches, but prompts whose only response is truncated are dropped."""
    run = start_run(tmp_path, "reinforce", steps=None, drop_responses=["truncated"])
    assert run.source.num_steps == 4
    metrics = [run.source.after_step(ON_POLICY_METRICS) for _ in run.steps()]
    kept = 8 * metrics[0]["rollout/finished"]
    assert kept <= 6 and run.source.num_steps == len(metrics) == math.ceil(kept / 2) > 0

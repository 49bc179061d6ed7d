"""Evaluation on held-out prompts is compared with exact values on a task whose responses can be enumerated."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from fairlead.algorithms.shared.online.evaluation import evaluation
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.apps.conformance.tasks import Task

TASK = Task("ab", 2, ("a b", "b a"), seed=5)


def test_evaluation_measures_the_kl_and_score_of_the_current_policy(tmp_path: Path) -> None:
    """Estimates from 2,000 responses per prompt match the exact sums over all possible responses."""
    overrides = {
        "train.steps": 1,
        "ppo.max_new_tokens": TASK.length,
        "ppo.generation_batch_size": 4096,
        "ppo.eval_prompts": list(TASK.prompts),
        "ppo.eval_samples": 2000,
    }
    run = assemble_run(TASK, "ppo", overrides, prompts(TASK), tmp_path, reward=TASK.reward)
    with torch.no_grad():
        before = TASK.enumerated(run.model)
        run.move()
        after = TASK.enumerated(run.model)
    metrics, probs = evaluation(run.stage)(), after.exp()
    kl, score = ((probs * each).sum(1).mean() for each in (after - before, TASK.rewards))
    assert metrics["eval/kl"] == pytest.approx(float(kl), abs=0.1) and float(kl) > 0.3
    assert metrics["eval/score"] == pytest.approx(float(score), abs=2 * metrics["eval/score_margin"])

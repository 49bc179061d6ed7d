"""Measurements that share a forward pass give the results of separate passes."""

from dataclasses import replace

import pytest
import torch
from tests.algorithms.letters import TASK, score_letter

from fairlead.algorithms import find
from fairlead.algorithms.shared.measurement.baseline import open_baseline
from fairlead.algorithms.shared.measurement.logprobs import compute_logprobs, compute_response_logprobs, merge_by_prompt
from fairlead.algorithms.shared.preferred import _compute_preferred_logprobs
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.data.rendering.render import Tree

TREES = [Tree([2, 1], [[1], [2, 2]]), Tree([1, 2], [[1, 2]]), Tree([2, 1], [[1]]), Tree([1, 1], [[2]])]


def test_responses_to_equal_prompts_share_a_tree():
    merged, positions = merge_by_prompt(TREES)
    assert [tree.prompt for tree in merged] == [(1, 1), (1, 2), (2, 1)]
    assert positions == [2, 3, 1, 4, 0]


def test_merged_responses_keep_their_order_and_their_logprobs(tmp_path):
    settings = {"train.steps": 1, "grpo.max_new_tokens": 2}
    stage = assemble_run(TASK, "grpo", settings, prompts(TASK, 8), tmp_path, reward=score_letter).stage
    expected = [row for tree in TREES for row in compute_response_logprobs(stage, [tree], "policy")]
    torch.testing.assert_close(compute_response_logprobs(stage, TREES, "policy"), expected)
    assert compute_logprobs(stage, TREES) == pytest.approx(torch.cat(expected).tolist(), abs=1e-5)


def test_the_baseline_reuses_the_calibrations_pass_over_the_chosen_responses(tmp_path):
    rows = [{"prompt": "a b", "chosen": "c", "rejected": "a"}, {"prompt": "b c", "chosen": "a b", "rejected": "c"}]
    stage = assemble_run(TASK, "dpo", {"train.steps": 1}, rows, tmp_path).stage
    baseline = open_baseline(stage)
    for reused, separate in zip(baseline.preferred, baseline.score(baseline.preferred), strict=True):
        assert reused.dependence == pytest.approx(separate.dependence, abs=1e-5)
    assert len(stage._results[_compute_preferred_logprobs]) == 2


@pytest.mark.parametrize("is_moved", [False, True])
def test_the_first_evaluation_reuses_the_reference_only_if_the_policy_equals_it(tmp_path, is_moved):
    rows = [{"prompt": prompt, "chosen": "c", "rejected": "a"} for prompt in ("a b", "b c", "c a")]
    run = assemble_run(TASK, "dpo", {"train.steps": 1, "train.micro_batch_tokens": 16}, rows * 4, tmp_path)
    stage = replace(run.stage, eval_records=run.stage.records)
    evaluate = find("dpo").evaluation(stage)
    if is_moved:
        run.move()
    calls = []
    stage.models.register_forward_hook(lambda *_: calls.append(None))
    metrics = evaluate()
    num_passes = len(calls)
    calls.clear()
    stage.position.clock.step = 1
    assert evaluate() == metrics
    assert len(calls) > 1
    assert num_passes == (len(calls) if is_moved else 1)

"""Skipping redundant work changes neither the loss nor the gradient of an online step."""

import pytest
import torch
from tests.algorithms.letters import score_letter
from tests.tiny import relative_error

from fairlead.algorithms.shared.online import sampling
from fairlead.algorithms.shared.online.redundancy import remove_redundant
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.apps.conformance.tasks import Task
from fairlead.training.gradient import total_counts

TASK = Task("abc", 2, ("a b", "b c", "c a", "a a"), seed=5)


def take_second_step(folder, algorithm, options):
    """Return the number of trained responses, the loss's denominators and the gradients, after the weights moved."""
    options = {"rollout_size": 8, "max_new_tokens": 2, "num_samples": 4, "epochs": 2, "kl_coef": 0.0, **options}
    settings = {"train.batch_size": 8, "train.steps": 2} | {f"{algorithm}.{k}": v for k, v in options.items()}
    run = assemble_run(TASK, algorithm, settings, prompts(TASK, 2), folder, reward=score_letter)
    steps = run.steps()
    run.gradients(next(steps))
    run.move()
    batches = next(steps)
    return sum(batch.num_sequences for batch in batches), total_counts(batches), run.gradients(batches)


@pytest.mark.sample("grpo-options0-True")
@pytest.mark.parametrize(
    ("algorithm", "options", "is_reduced"),
    [
        ("grpo", {}, True),
        ("grpo", {"loss_agg_mode": "token-mean", "dual_clip": 1.5, "top_k": 3}, True),
        ("grpo", {"loss_agg_mode": "seq-mean-token-mean", "importance_sampling_level": "sequence"}, True),
        ("rloo", {"loss_agg_mode": "seq-mean-token-sum-norm"}, True),
        ("grpo", {"entropy_coef": 0.1}, False),
        ("grpo", {"kl_coef": 0.1}, False),
    ],
)
def test_the_gradient_equals_the_gradient_over_all_responses(algorithm, options, is_reduced, tmp_path, monkeypatch):
    num_trained, counts, gradients = take_second_step(tmp_path / "fast", algorithm, options)
    monkeypatch.setattr(sampling, "_depends_only_on_surrogate", lambda _: False)
    num_all, expected_counts, expected = take_second_step(tmp_path / "plain", algorithm, options)
    assert num_all == 32 and (num_trained < 28 if is_reduced else num_trained == 32)
    assert counts == expected_counts
    assert relative_error(gradients, expected) < 1e-6


def test_duplicates_are_merged_only_if_their_advantages_agree():
    responses = [(1, 2), (1, 2), (1, 2), (3,), (1, 2), (4, 5, 6)]
    advantages = [
        torch.full((len(ids),), value) for ids, value in zip(responses, (1.0, 1.0, -1.0, 0.0, 1.0, 0.0), strict=True)
    ]
    reduction = remove_redundant([[0, 1, 2, 3], [4], [5]], responses, advantages)
    assert reduction.groups == [[0, 2], [4]]
    assert [reduction.advantages[index].tolist() for index in (0, 2, 4)] == [[2, 2], [-1, -1], [1, 1]]
    assert reduction.removed_counts == {"token": 6, "sequence": 3}


def test_one_response_remains_if_all_advantages_are_zero():
    reduction = remove_redundant([[0, 1]], [(1, 2), (3,)], [torch.zeros(2), torch.zeros(1)])
    assert (reduction.groups, reduction.removed_counts) == ([[1]], {"token": 2, "sequence": 1})

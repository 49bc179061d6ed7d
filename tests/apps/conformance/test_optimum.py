"""Tests of the reference solutions that the conformance checks rely on.

Enumeration is compared with token-by-token probabilities, and each closed-form optimum with a grid search over the
published loss.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable

import pytest
import torch

from fairlead.apps.conformance import optimum
from fairlead.apps.conformance.tasks import Task

TASK = Task("ab", 2, ("a", "b"), seed=3)


def test_each_response_is_enumerated_once_and_the_probabilities_sum_to_one() -> None:
    assert len(TASK.responses) == len(set(TASK.responses)) == len(set(TASK.texts)) == 1 + 2 + 4
    total = TASK.enumerated(TASK.model().double()).exp().sum(-1)
    torch.testing.assert_close(total, torch.ones(2, dtype=torch.float64), atol=1e-9, rtol=0)


@torch.no_grad()
def test_an_enumerated_probability_is_the_product_of_its_token_probabilities() -> None:
    model = TASK.model().double().eval()
    logprobs = TASK.enumerated(model)
    for index in (0, 1, 5):
        ids, expected = [1], 0.0  # the prompt "a"
        for token in TASK.responses[index]:
            expected += float(model(input_ids=torch.tensor([ids])).logits[0, -1].log_softmax(-1)[token])
            ids.append(token)
        assert float(logprobs[0, index]) == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize("p", [0.2, 0.5, 0.9])
def test_the_sigmoid_loss_is_minimal_at_its_closed_form_optimum(p: float) -> None:
    d = torch.linspace(-10, 10, 200_001, dtype=torch.float64)
    log_s = torch.nn.functional.logsigmoid
    loss = -p * log_s(0.5 * d) - (1 - p) * log_s(-0.5 * d)
    assert optimum.sigmoid(p, 0.5) == pytest.approx(float(d[loss.argmin()]), abs=1e-4)


def logsigmoid(x: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.logsigmoid(x)


B, E = 0.5, 0.05
MARGIN_LOSSES: dict[str, tuple[Callable[[float], float], Callable[[torch.Tensor], torch.Tensor]]] = {
    "smoothed": (lambda p: optimum.sigmoid(p, B, E), lambda d: -(1 - E) * logsigmoid(B * d) - E * logsigmoid(-B * d)),
    "robust": (
        lambda p: optimum.robust(p, B, E),
        lambda d: (-(1 - E) * logsigmoid(B * d) + E * logsigmoid(-B * d)) / (1 - 2 * E),
    ),
    "ipo": (lambda p: optimum.ipo(p, B), lambda d: (d - 1 / (2 * B)) ** 2),
    "hinge": (lambda p: optimum.hinge(p, B), lambda d: (1 - B * d).clamp(min=0)),
    "exo": (
        lambda p: optimum.exo(p, B, E),
        lambda d: (
            torch.sigmoid(B * d) * (logsigmoid(B * d) - math.log(1 - E))
            + torch.sigmoid(-B * d) * (logsigmoid(-B * d) - math.log(E))
        ),
    ),
    "simpo": (lambda p: optimum.simpo(p, 2.0, 0.5), lambda d: -logsigmoid(2.0 * d - 0.5)),
}
"""The closed-form optimum and the per-pair loss, for losses that depend on the difference of the log-ratios."""


@pytest.mark.parametrize("name", MARGIN_LOSSES)
@pytest.mark.parametrize("p", [0.2, 0.4, 0.9])
def test_a_margin_loss_is_minimal_at_its_closed_form_optimum(name: str, p: float) -> None:
    closed_form, loss = MARGIN_LOSSES[name]
    d = torch.linspace(-12, 12, 240_001, dtype=torch.float64)
    expected = p * loss(d) + (1 - p) * loss(-d)
    assert closed_form(p) == pytest.approx(float(d[expected.argmin()]), abs=2e-4)


LOG_RATIO_LOSSES: dict[str, tuple[Callable[[float], float], Callable[..., torch.Tensor]]] = {
    "nca": (
        lambda p: optimum.nca(p, B),
        lambda c, r: -logsigmoid(B * c) - (logsigmoid(-B * c) + logsigmoid(-B * r)) / 2,
    ),
    "bco": (lambda p: optimum.bco(p, B), lambda c, r: -logsigmoid(B * c) - logsigmoid(-B * r)),
    "sppo": (lambda p: optimum.sppo(p, B), lambda c, r: (c - 1 / (2 * B)) ** 2 + (r + 1 / (2 * B)) ** 2),
    "cal": (
        lambda p: optimum.cal(p, B),
        lambda c, r: -logsigmoid(c - r) + (c - 1 / (2 * B)) ** 2 + (r + 1 / (2 * B)) ** 2,
    ),
}
"""The closed-form optimum and the per-pair loss, for losses that depend on both log-ratios separately."""


@pytest.mark.parametrize("name", LOG_RATIO_LOSSES)
@pytest.mark.parametrize("p", [0.2, 0.9])
def test_a_loss_of_both_log_ratios_is_minimal_at_its_closed_form_optimum(name: str, p: float) -> None:
    closed_form, loss = LOG_RATIO_LOSSES[name]
    grid = torch.linspace(-6, 6, 1201, dtype=torch.float64)
    first, second = grid[:, None], grid[None]
    expected = p * loss(first, second) + (1 - p) * loss(second, first)
    row, column = divmod(int(expected.argmin()), len(grid))
    assert closed_form(p) == pytest.approx(float(grid[row] - grid[column]), abs=2e-2)


def test_the_orpo_optimum_minimizes_the_sum_of_its_likelihood_and_odds_ratio_terms() -> None:
    q = torch.linspace(1e-4, 1 - 1e-4, 100_001, dtype=torch.float64)
    p, weight, lengths = 0.7, 0.5, (2, 3)
    means = [q.log() / lengths[0], (1 - q).log() / lengths[1]]
    ratio = (means[0] - (1 - means[0].exp()).log()) - (means[1] - (1 - means[1].exp()).log())
    loss = -(p * q.log() + (1 - p) * (1 - q).log()) / 2.3 - weight * (
        p * logsigmoid(ratio) + (1 - p) * logsigmoid(-ratio)
    )
    assert optimum.orpo(p, weight, lengths, 2.3) == pytest.approx(float(q[loss.argmin()]), abs=1e-4)


def test_the_kl_regularised_optimum_beats_perturbed_policies() -> None:
    generator = torch.Generator().manual_seed(0)
    reference = torch.randn(2, 5, generator=generator, dtype=torch.float64).log_softmax(-1)
    rewards = torch.randn(2, 5, generator=generator, dtype=torch.float64)
    best = optimum.kl_regularised_optimum(reference, rewards, 0.5)
    objective = optimum.objective(best, reference, rewards, 0.5)
    for _ in range(50):
        other = (best + 0.3 * torch.randn(2, 5, generator=generator, dtype=torch.float64)).log_softmax(-1)
        assert optimum.objective(other, reference, rewards, 0.5) < objective
    expected = 0.5 * (reference + rewards / 0.5).logsumexp(-1).mean()  # beta log Z, Rafailov et al. 2023, appendix A.1
    assert objective == pytest.approx(float(expected))


def test_the_best_of_three_distribution_matches_enumeration() -> None:
    policy = torch.tensor([[0.5, 0.3, 0.2]], dtype=torch.float64)
    rewards = torch.tensor([[1.0, 3.0, 2.0]], dtype=torch.float64)
    expected = torch.zeros(3, dtype=torch.float64)
    for samples in itertools.product(range(3), repeat=3):
        best = max(samples, key=lambda i: float(rewards[0, i]))
        expected[best] += math.prod(float(policy[0, i]) for i in samples)
    torch.testing.assert_close(optimum.best_of(policy.log(), rewards, 3)[0].exp(), expected)

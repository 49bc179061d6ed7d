"""Convergence cases for online algorithms with a known reward.

Policy-gradient methods must reach the KL-regularised optimum. Methods that fine-tune on their best samples must
reach the distribution of those samples.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from fairlead.apps.conformance import optimum
from fairlead.apps.conformance.case import KL, Case, CaseOutcome, prompts
from fairlead.apps.conformance.tasks import Dialogue, Partner, Task, talk_to_partner

TREE = Task("abcd", 2, ("a b", "b c", "c d"), seed=2)
DEEP = replace(TREE, layers=2)
DIALOGUE = Dialogue("ab", 4, ("a b",), layers=2, init_std=0.1)
BETA = 1.0
"""The KL coefficient."""
GAIN = "fraction of the gain missed"


def missed_gain(found: CaseOutcome) -> float:
    """Return the fraction of the possible improvement in E[r] - beta KL that the run did not achieve."""
    rewards = found.task.rewards
    start = found.before
    reached, initial, best = (
        optimum.objective(policy, start, rewards, BETA)
        for policy in (found.after, start, optimum.kl_regularised_optimum(start, rewards, BETA))
    )
    return (best - reached) / (best - initial)


def best_of_distance(number: int) -> Callable[[CaseOutcome], float]:
    """Return a distance: KL(best of ``number`` samples from the initial model || policy)."""
    return lambda outcome: optimum.kl(optimum.best_of(outcome.before, outcome.task.rewards, number), outcome.after)


def uniform_over_top(rewards: Tensor, percentile: float) -> Tensor:
    """Return the log-probabilities of a uniform distribution over the responses at or above a reward percentile."""
    kept = rewards >= rewards.quantile(percentile, -1, keepdim=True)
    return torch.where(kept, 0.0, -torch.inf).log_softmax(-1)


def top_percentile_distance(percentile: float) -> Callable[[CaseOutcome], float]:
    """Return a distance: KL(uniform distribution over the responses at or above the percentile || policy)."""
    return lambda outcome: optimum.kl(uniform_over_top(outcome.task.rewards, percentile), outcome.after)


def _build_settings(algorithm: str, copies: int, rate: float, steps: int, **overrides: Any) -> dict[str, Any]:
    shared = {"max_new_tokens": TREE.length, "temperature": 1.0, "rollout_size": "all", "generation_batch_size": 512}
    return {
        "optim.learning_rate": rate,
        "train.steps": steps,
        "train.batch_size": copies * len(TREE.prompts),
        "train.micro_batch_tokens": 8192,
        **{f"{algorithm}.{name}": value for name, value in (shared | overrides).items()},
    }


def policy_cases() -> Iterable[Case]:
    yield from _policy_gradient_cases()
    yield from _best_sample_cases()
    yield _build_dialogue_case()
    yield from _build_agent_cases()
    yield _build_distillation_case()


def _build_dialogue_case() -> Case:
    """The partner's reply follows from the first turn, so the optimum is that of a single response."""
    options = {"kl_coef": BETA, "loss_agg_mode": "seq-mean-token-sum-norm", "num_samples": 8}
    settings = _build_settings("rloo", 8, 2e-3, 200, **options, max_new_tokens=DIALOGUE.length)
    description = "ref exp(r / beta) over episodes"
    rows = prompts(DIALOGUE, 8)
    return Case(
        "two-turns", "rloo", DIALOGUE, settings, rows, missed_gain, GAIN, 3e-2, description, DIALOGUE.score, Partner
    )


def _build_agent_cases() -> Iterator[Case]:
    """An agent holds the same dialogue through the endpoint. With a lag, servers sample two rounds ahead."""
    case = replace(_build_dialogue_case(), name="agent", environment=None, agent=talk_to_partner)
    yield case
    yield replace(case, name="agent-lag", settings={**case.settings, "rloo.sample_ahead": 2}, needs_server=True)


def _build_distillation_case(seed: int = 1) -> Case:
    """The teacher is another random model of the student's shape, so the student can match it exactly."""
    task = replace(TREE, init_std=0.2)

    def measure_distance(outcome: CaseOutcome) -> float:
        return optimum.kl(outcome.after, task.enumerated(task.model(seed=seed).double().eval()).detach())

    settings = {"optim.learning_rate": 3e-3, "train.steps": 300, "train.batch_size": 48}
    settings["distill.max_new_tokens"] = task.length
    return Case(
        "distill",
        "distill",
        task,
        settings,
        prompts(task, 16),
        measure_distance,
        KL,
        1e-2,
        "the teacher",
        teacher_seed=seed,
    )


def _policy_gradient_cases() -> Iterator[Case]:
    """Yield the cases whose target is the KL-regularised optimum."""
    single = {"kl_coef": BETA, "loss_agg_mode": "seq-mean-token-sum-norm"}
    kl_in_reward = {"use_kl_loss": False, "kl_estimator": "k1"}
    grouped = single | {"num_samples": 4}
    table: dict[str, tuple[int, dict[str, Any]]] = {
        "ppo": (
            128,
            _build_settings("ppo", 128, 1e-3, 400, **single, gae_lambda=1.0, epochs=2, value={"backbone": "model"}),
        ),
        "rloo": (32, _build_settings("rloo", 32, 2e-3, 300, **grouped)),
        "grpo": (32, _build_settings("grpo", 32, 2e-3, 300, **grouped, **kl_in_reward, scale="none")),
        "reinforce": (128, _build_settings("reinforce", 128, 1e-3, 900, **single)),
    }
    description = "ref exp(r / beta)"
    for name, (copies, settings) in table.items():
        rows = prompts(TREE, copies)
        yield Case(name, name, TREE, settings, rows, missed_gain, GAIN, 1e-2, description, TREE.reward)


def _best_sample_cases() -> Iterator[Case]:
    """Yield the cases that fine-tune on the best of their own samples."""
    number = 4
    measure = "KL(optimum, policy)"
    raft_settings: dict[str, Any] = {"early_stopping_rounds": None, "num_samples": number, "discard": []}
    for name, rounds, copies in (("raft-once", 1, 4096), ("raft-five", 5, 2048)):
        batches = copies // 341
        settings = _build_settings("raft", copies, 3e-3, 20 * batches * rounds, **raft_settings, epochs=20)
        settings["train.batch_size"] = copies * len(DEEP.prompts) // batches
        distance = best_of_distance(number**rounds)
        description = f"best of {number**rounds} samples of the initial model"
        yield Case(
            name, "raft", DEEP, settings, prompts(DEEP, copies), distance, measure, 1e-2, description, DEEP.reward
        )
    percentile = 0.78  # between two of the 21 responses
    rft_settings = {
        "discard": [],
        "temperature": 6.0,
        "num_samples": 32,
        "epochs": 400,
        "start_percentile": percentile,
        "end_percentile": percentile,
    }
    settings = _build_settings("rft", 128, 3e-3, 400, **rft_settings)

    description = "uniform over the top 22 % of responses"
    yield Case(
        "rft",
        "rft",
        DEEP,
        settings,
        prompts(DEEP, 128),
        top_percentile_distance(percentile),
        measure,
        1e-2,
        description,
        DEEP.reward,
    )

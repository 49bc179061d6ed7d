"""Measure the bias of policy-gradient estimators against the exact gradient, which is computed by enumeration.

Gradients come from the real rollout source and loss passes, and are averaged over many rounds. The mean is expressed
as a linear combination of the exact per-prompt gradients, so an unbiased estimator has a coefficient of 1 for every
prompt. An unbiased estimator passes if every confidence interval of the bias contains 0. An estimator that is known
to be biased passes if the test detects its bias.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import AssembledRun, assemble_run
from fairlead.apps.conformance.tasks import Task
from fairlead.ops.kl import k1, k2, k3
from fairlead.ops.masked import masked_sum
from fairlead.types import Outputs, Pass, RolloutBatch

ONE_TOKEN_TASK = Task("abcdef", 1, ("a b", "b c", "c d"), seed=4)
TREE = Task("abc", 2, ("a b", "b c", "c a"), seed=5)
REWARD_SCALES = (0.3, 1.0, 3.0)
"""A reward multiplier per prompt, so that each prompt's rewards have a different variance."""
KL_COEF = 0.5
COPIES = 16
SAMPLES = 8
ROUNDS = 24
Z_SCORE = 3.29
"""The half-width of an interval in standard errors. The level is 99.9 % because many intervals are tested."""


@dataclass(frozen=True, slots=True)
class Estimator:
    name: str
    algorithm: str
    task: Task
    settings: Mapping[str, Any]
    why: str
    unbiased: bool = True
    rewarded: bool = True
    """If false, the reward is zero, so that only the KL term has a gradient."""
    plain: Callable[[Tensor, Tensor], Tensor] | None = None
    """A KL estimator to use directly as the loss, without importance weighting. No setting of Fairlead does this."""
    rounds: int = ROUNDS


def _build_settings(**overrides: Any) -> dict[str, Any]:
    return {"loss_agg_mode": "seq-mean-token-sum-norm", "kl_coef": KL_COEF, **overrides}


def _build_grpo_settings(**overrides: Any) -> dict[str, Any]:
    return _build_settings(**{"scale": "none", **overrides})


def _build_ppo_settings() -> dict[str, Any]:
    return _build_settings(gae_lambda=1.0, whiten_advantages=False, value={"backbone": "model"})


TWO_TOKEN_DESCRIPTION = "weighted k3 in the loss, two tokens"
GROUP_MEAN_DESCRIPTION = "group mean including the response's own reward: (K - 1) / K"

ESTIMATORS: dict[str, Estimator] = {
    estimator.name: estimator
    for estimator in (
        Estimator("rloo", "rloo", TREE, _build_settings(), "leave-one-out baseline, k1 in the reward"),
        Estimator("ppo", "ppo", TREE, _build_ppo_settings(), "learned baseline, GAE with lambda 1, k1 in the reward"),
        Estimator(
            "grpo-whole-kl",
            "grpo",
            ONE_TOKEN_TASK,
            _build_grpo_settings(),
            "weighted k3 in the loss, one token",
            rewarded=False,
        ),
        Estimator("k2-plain", "grpo", ONE_TOKEN_TASK, _build_grpo_settings(), "k2 as a loss", rewarded=False, plain=k2),
        Estimator(
            "grpo-tree-kl",
            "grpo",
            TREE,
            _build_grpo_settings(),
            TWO_TOKEN_DESCRIPTION,
            unbiased=False,
            rewarded=False,
            rounds=72,
        ),
        Estimator(
            "grpo-mean",
            "grpo",
            TREE,
            _build_grpo_settings(use_kl_loss=False, kl_estimator="k1"),
            GROUP_MEAN_DESCRIPTION,
            unbiased=False,
        ),
        Estimator(
            "grpo-std",
            "grpo",
            TREE,
            _build_grpo_settings(scale="group", kl_coef=0.0),
            "divided by the group's std",
            unbiased=False,
        ),
        Estimator(
            "k1-plain",
            "grpo",
            ONE_TOKEN_TASK,
            _build_grpo_settings(),
            "k1 as a loss",
            unbiased=False,
            rewarded=False,
            plain=k1,
        ),
        Estimator(
            "k3-plain",
            "grpo",
            ONE_TOKEN_TASK,
            _build_grpo_settings(),
            "k3 as a loss",
            unbiased=False,
            rewarded=False,
            plain=k3,
        ),
    )
}


def bias(name: str, folder: Path, rounds: int | None = None) -> dict[str, Any]:
    """Measure an estimator's relative bias along the exact gradient, and return it with its interval as a table row."""
    estimator = ESTIMATORS[name]
    rounds = rounds or estimator.rounds
    run = _prepare_run(estimator, folder, rounds)
    exact = _compute_exact_gradients(estimator, run) / len(estimator.task.prompts)
    inverse = torch.linalg.pinv(exact.T)
    total = exact.sum(0)
    coefficients: list[Tensor] = []
    for step in run.steps():
        gradient = _flatten_gradients(run, run.gradients(step))
        projection = gradient @ total / (total @ total)
        coefficients.append(torch.cat([inverse @ gradient, projection[None]]))
    values = torch.stack(coefficients) - 1
    mean = values.mean(0)
    error = Z_SCORE * values.std(0) / math.sqrt(len(values))
    contains_zero = mean.abs() <= error
    return {
        "case": name,
        "algorithm": estimator.algorithm,
        "task": f"{len(estimator.task.prompts)} x {len(estimator.task.responses)}",
        "estimator": estimator.why,
        "known": "unbiased" if estimator.unbiased else "biased",
        "bias": float(mean[-1]),
        "low": float(mean[-1] - error[-1]),
        "high": float(mean[-1] + error[-1]),
        "responses": rounds * len(estimator.task.prompts) * COPIES * SAMPLES,
        "pass": bool(contains_zero.all()) if estimator.unbiased else not bool(contains_zero[-1]),
    }


def _prepare_run(estimator: Estimator, folder: Path, rounds: int) -> AssembledRun:
    task = estimator.task
    name = estimator.algorithm
    defaults = {
        "num_samples": SAMPLES,
        "max_new_tokens": task.length,
        "rollout_size": "all",
        "generation_batch_size": 512,
    }
    algorithm_settings = {
        f"{name}.{key}": value for key, value in {**defaults, "epochs": 1, **estimator.settings}.items()
    }
    train = {"train.batch_size": COPIES * len(task.prompts), "train.steps": rounds}
    factors = dict(zip(task.prompts, REWARD_SCALES, strict=True))

    def reward(prompts: list[str], outputs: list[str], **_: object) -> list[float]:
        values = task.reward(prompts, outputs)
        return [v * factors[p.strip()] * estimator.rewarded for v, p in zip(values, prompts, strict=True)]

    run = assemble_run(task, name, algorithm_settings | train, prompts(task, COPIES), folder, reward=reward)
    run.move()
    if estimator.plain is not None:
        run.passes = tuple(_replace_kl_term(p, estimator.plain, task.length) for p in run.passes)
    return run


def _replace_kl_term(loss_pass: Pass, estimator: Callable[[Tensor, Tensor], Tensor], length: int) -> Pass:
    """Return the pass with its KL term replaced by ``estimator``."""

    def term(outputs: Outputs, batch: RolloutBatch) -> tuple[Tensor, dict[str, Any]]:
        assert batch.reference_logprobs is not None
        kl = estimator(outputs.logprobs, batch.reference_logprobs)
        return masked_sum(kl, batch.loss_mask) / length, {}

    return replace(loss_pass, terms=tuple(replace(t, fn=term) if t.name == "kl" else t for t in loss_pass.terms))


def _flatten_gradients(run: AssembledRun, gradients: Mapping[str, Tensor]) -> Tensor:
    """Concatenate the gradients of the policy's weights, in the same order as the exact gradient."""
    names = {id(p): name for name, p in run.stage.models.trainable.items()}
    return torch.cat([gradients[names[id(p)]].flatten() for p in run.model.parameters()])


def _compute_exact_gradients(estimator: Estimator, run: AssembledRun) -> Tensor:
    """Return the exact gradient of -(E[r] - beta KL) per prompt, divided by the length like the loss. [P, weights]"""
    task = estimator.task
    kl_coef = estimator.settings["kl_coef"]
    reference = task.enumerated(task.model("opt").double())
    policy = task.enumerated(run.model)
    factors = torch.tensor(REWARD_SCALES, dtype=torch.float64)[:, None] * estimator.rewarded
    value = policy.exp() * (task.rewards * factors - kl_coef * (policy - reference.detach()))
    weights = list(run.model.parameters())
    rows: list[Tensor] = []
    for prompt_value in value:
        gradient = torch.autograd.grad(-prompt_value.sum() / task.length, weights, retain_graph=True)
        rows.append(torch.cat([part.flatten() for part in gradient]))
    return torch.stack(rows)

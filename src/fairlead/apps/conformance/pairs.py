"""Convergence cases for preference losses.

In most cases, each prompt has two responses with a known win rate. In the complete case, five responses are compared
pairwise, with win rates from a Bradley-Terry model.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor

from fairlead.apps.conformance import optimum
from fairlead.apps.conformance.case import KL, Case, CaseOutcome, Rows
from fairlead.apps.conformance.tasks import Task

PAIRS = Task("abcdef", 3, ("a b", "b c", "c d", "d a", "a c"))
FIRST = "e"
SECOND = "f e"
LENGTHS = (2, 3)
"""The lengths of the two responses in tokens, including the end token."""
COPIES = 20
WIN_RATES = (0.7, 0.9, 0.4, 0.5, 0.2)
"""The win rate of the first response for each prompt."""
ROWS = COPIES * len(WIN_RATES)
BETA = 0.5

COMPLETE = Task("abcdefg", 2, ("f g", "g f", "g g"), levels=(0.0, 0.6931471805599453, 1.3862943611198906), seed=1)
"""The task of the complete case. Five one-word responses are compared, each with a strength of 1, 2 or 4."""
COMPARISONS_PER_PAIR = 30
"""The number of comparisons per pair, chosen so that the stronger response wins exactly 15, 20 or 24 of them."""


def pair_rows(kind: str = "pairs") -> Rows:
    """Return 20 rows per prompt, in which the first response wins at exactly its win rate."""
    rows: Rows = []
    for prompt, win_rate in zip(PAIRS.prompts, WIN_RATES, strict=True):
        for number in range(COPIES):
            first_wins = number < round(COPIES * win_rate)
            winner, loser = (FIRST, SECOND) if first_wins else (SECOND, FIRST)
            if kind == "pairs":
                rows.append({"prompt": prompt, "chosen": winner, "rejected": loser})
            elif kind == "demonstrations":
                rows.append({"prompt": prompt, "response": winner})
            else:
                rows += [
                    {"prompt": prompt, "completion": winner, "label": True},
                    {"prompt": prompt, "completion": loser, "label": False},
                ]
    return rows


COMPARED = [COMPLETE.at(word) for word in "abcde"]
"""The indices of the five responses of the complete case."""


def complete_rows() -> Rows:
    """Return all pairs of the five responses, with the win rates of the Bradley-Terry model of their rewards."""
    rows: Rows = []
    for prompt, rewards in zip(COMPLETE.prompts, COMPLETE.rewards, strict=True):
        for one, other in itertools.combinations(COMPARED, 2):
            wins = round(COMPARISONS_PER_PAIR * float(torch.sigmoid(rewards[one] - rewards[other])))
            a = COMPLETE.texts[one]
            b = COMPLETE.texts[other]
            rows += wins * [{"prompt": prompt, "chosen": a, "rejected": b}]
            rows += (COMPARISONS_PER_PAIR - wins) * [{"prompt": prompt, "chosen": b, "rejected": a}]
    return rows


# --- distances -----------------------------------------------------------------------------------------------------


def select_compared(table: Tensor) -> Tensor:
    """Select the columns of the two compared responses. [P, N] -> [P, 2]"""
    return table[:, [PAIRS.at(FIRST), PAIRS.at(SECOND)]]


Optimum = Callable[[float], float]
"""Maps the win rate of the first response to the optimum of a loss."""


def _evaluate_per_prompt(expected: Optimum) -> Tensor:
    return torch.tensor([expected(p) for p in WIN_RATES], dtype=torch.float64)


def binary_kl(odds: Tensor, wanted: Tensor) -> float:
    """Return the KL divergence between two distributions over the two responses, each given as log odds [P]."""
    one, other = (torch.stack([logits, torch.zeros_like(logits)], 1).log_softmax(1) for logits in (odds, wanted))
    return optimum.kl(one, other)


def log_ratio_distance(wanted: Optimum) -> Callable[[CaseOutcome], float]:
    """Return a distance: the KL divergence from the policy whose log-ratio difference is ``wanted(p)``."""

    def distance(outcome: CaseOutcome) -> float:
        start = select_compared(outcome.before)
        after = select_compared(outcome.after)
        return binary_kl(after[:, 0] - after[:, 1], start[:, 0] - start[:, 1] + _evaluate_per_prompt(wanted))

    return distance


def log_odds_distance(wanted: Optimum, lengths: tuple[int, int] = (1, 1)) -> Callable[[CaseOutcome], float]:
    """Return a distance for reference-free losses: the largest error in the length-normalised log odds."""

    def distance(outcome: CaseOutcome) -> float:
        after = select_compared(outcome.after) / torch.tensor(lengths)
        return float((after[:, 0] - after[:, 1] - _evaluate_per_prompt(wanted)).abs().max())

    return distance


def probability_distance(wanted: Optimum) -> Callable[[CaseOutcome], float]:
    """Return a distance: the KL from a policy that gives the two responses probabilities ``wanted(p)`` and the rest."""

    def distance(outcome: CaseOutcome) -> float:
        probabilities = _evaluate_per_prompt(wanted)
        return optimum.kl(torch.stack([probabilities, 1 - probabilities], 1).log(), select_compared(outcome.after))

    return distance


def bradley_terry_distance(found: CaseOutcome) -> float:
    """Return the KL divergence from pi* ~ reference exp(r / beta), restricted to the compared responses."""
    before, after = (table[:, COMPARED].log_softmax(-1) for table in (found.before, found.after))
    return optimum.kl(after, optimum.kl_regularised_optimum(before, COMPLETE.rewards[:, COMPARED], BETA))


def pairwise_score_error(found: CaseOutcome) -> float:
    """Return the largest error of the score difference relative to the log odds of the preference."""
    actual = select_compared(found.after)
    return float((actual[:, 0] - actual[:, 1] - _evaluate_per_prompt(optimum.logit)).abs().max())


def binary_score_error(found: CaseOutcome) -> float:
    """Return the largest error of a score relative to the log odds that the response is labelled good."""
    expected = torch.stack([_evaluate_per_prompt(optimum.logit), -_evaluate_per_prompt(optimum.logit)], 1)
    return float((select_compared(found.after) - expected).abs().max())


# --- the cases -----------------------------------------------------------------------------------------------------

FIT: dict[str, Any] = {
    "optim.learning_rate": 1e-2,
    "train.batch_size": ROWS,
    "train.steps": 120,
    "train.micro_batch_tokens": 512,
    "data.packing": "none",
}
"""Full-batch training in several micro-batches, padded unless a case enables packing."""
PACKED = {"data.packing": "best-fit"}
SMOOTHING = 0.05
"""The label smoothing for the losses that use it."""


def pair_cases() -> Iterable[Case]:
    yield from _dpo_cases()
    yield from _reference_free_cases()
    yield from _label_cases()


def _dpo_cases() -> Iterator[Case]:
    """Yield a case for each DPO loss that has a finite optimum."""
    b = BETA
    e = {"dpo.label_smoothing": SMOOTHING}
    table: dict[str, tuple[Optimum, str, dict[str, Any]]] = {
        "sigmoid": (partial(optimum.sigmoid, beta=b), "beta d = log odds", PACKED),
        "sigmoid-smoothed": (partial(optimum.sigmoid, beta=b, e=SMOOTHING), "beta d = log odds of flipped labels", e),
        "robust": (partial(optimum.robust, beta=b, e=SMOOTHING), "beta d = log odds before the flips", e),
        "ipo": (partial(optimum.ipo, beta=b), "d = (2 p - 1) / 2 beta", {}),
        "hinge": (partial(optimum.hinge, beta=b), "beta d = 1 or -1", {"train.steps": 400}),
        "exo": (partial(optimum.exo, beta=b, e=SMOOTHING), "beta d = (2 p - 1) log odds of 1 - e", e),
        "nca": (partial(optimum.nca, beta=b), "beta c = log 2 p", {}),
        "bco": (partial(optimum.bco, beta=1.0), "beta c = log odds", {"dpo.beta": 1.0}),
        "sppo": (partial(optimum.sppo, beta=b), "c = (p - 1/2) / beta", {}),
        "cal": (partial(optimum.cal, beta=b), "d + s(d) = p + (2 p - 1) / beta", {}),
        "discopop": (partial(optimum.discopop, beta=b, tau=1.0), "minimum expected loss", {"dpo.discopop_tau": 1.0}),
    }
    for name, (expected, description, overrides) in table.items():
        loss = name.partition("-")[0]
        settings = FIT | {"dpo.loss": loss, "dpo.beta": b} | overrides
        yield Case(
            f"dpo-{name}", "dpo", PAIRS, settings, pair_rows(), log_ratio_distance(expected), KL, 1e-3, description
        )
    lora = {"model.adapter": {"rank": 8, "alpha": 16}, "train.steps": 300}
    distance = log_ratio_distance(partial(optimum.sigmoid, beta=b))
    settings = FIT | PACKED | {"dpo.beta": b} | lora
    yield Case("dpo-lora", "dpo", PAIRS, settings, pair_rows(), distance, KL, 1e-3, "beta d = log odds, with LoRA")
    rows = complete_rows()
    sizes = {"train.batch_size": len(rows), "train.micro_batch_tokens": 8192, "train.steps": 200}
    settings = FIT | PACKED | {"dpo.beta": b} | sizes
    yield Case("dpo-complete", "dpo", COMPLETE, settings, rows, bradley_terry_distance, KL, 1e-3, "ref exp(r / beta)")


def _reference_free_cases() -> Iterator[Case]:
    measure = "largest error, nats"
    settings = FIT | {"cpo.beta": BETA, "cpo.sft_weight": 0.0}
    distance = log_odds_distance(partial(optimum.sigmoid, beta=BETA))
    description = "beta (c - r) = log odds"
    yield Case("cpo", "cpo", PAIRS, settings, pair_rows(), distance, measure, 1e-2, description)
    settings = FIT | {"simpo.beta": 2.0, "simpo.gamma": 0.5}
    distance = log_odds_distance(partial(optimum.simpo, beta=2.0, gamma=0.5), LENGTHS)
    yield Case(
        "simpo", "simpo", PAIRS, settings, pair_rows(), distance, measure, 1e-2, "minimum expected loss per token"
    )
    weight = 0.5
    mean_win_rate = sum(WIN_RATES) / len(WIN_RATES)
    mean_length = mean_win_rate * LENGTHS[0] + (1 - mean_win_rate) * LENGTHS[1]
    distance = probability_distance(partial(optimum.orpo, weight=weight, lengths=LENGTHS, mean_length=mean_length))
    settings = FIT | {"orpo.weight": weight, "train.steps": 300}
    yield Case("orpo", "orpo", PAIRS, settings, pair_rows(), distance, "KL(optimum, policy)", 1e-3, "minimum loss")
    settings = FIT | {"train.steps": 300}
    distance = probability_distance(lambda p: p)
    rows = pair_rows("demonstrations")
    yield Case("sft", "sft", PAIRS, settings, rows, distance, "KL(data, policy)", 1e-3, "the data distribution")


def _label_cases() -> Iterator[Case]:
    settings = FIT | {"bco.beta": 1.0, "train.batch_size": 2 * ROWS}
    distance = log_ratio_distance(partial(optimum.bco, beta=1.0))
    description = "h - shift = log odds of good"
    yield Case("bco", "bco", PAIRS, settings, pair_rows("labels"), distance, KL, 1e-3, description)
    measure = "largest error of a score"
    description = "difference = log odds"
    yield Case("reward-pairs", "reward", PAIRS, FIT, pair_rows(), pairwise_score_error, measure, 1e-2, description)
    settings = FIT | {"reward.loss": "binary", "train.batch_size": 2 * ROWS, "train.steps": 200}
    yield Case(
        "reward-binary",
        "reward",
        PAIRS,
        settings,
        pair_rows("labels"),
        binary_score_error,
        measure,
        1e-2,
        "log odds of good",
    )

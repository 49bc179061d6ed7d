"""The table of DPO losses, by their names in a recipe. docs/reference/preference-losses.md is generated from it."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from fairlead.ops import preference as ops

PrepareStatistics = Callable[..., dict[str, Tensor]]


@dataclass(frozen=True, slots=True)
class PairLoss:
    """A loss ``function(chosen, rejected, **settings, **statistics)`` that maps log-ratios [P] to losses [P]."""

    function: Callable[..., Tensor]
    formula: str
    paper: str
    use: str
    takes_difference: bool = True
    """Whether the loss depends only on chosen - rejected, so that an offset can be added."""
    prepare: PrepareStatistics | None = None
    """For a loss that couples the pairs of a step: computes statistics [P] from the detached log-ratios and the
    reference log-probabilities of all pairs, passed as (chosen, rejected, reference_chosen, reference_rejected).
    """
    statistics: tuple[str, ...] = ()
    """The names of those statistics, which are arguments of ``function``."""


def get_loss_settings(loss: PairLoss) -> tuple[str, ...]:
    """Return the names of the settings that a loss uses: its keyword arguments, except for the statistics."""
    names = inspect.signature(loss.function).parameters
    return tuple(name for name in names if name not in ("chosen", "rejected", *loss.statistics))


# --- losses that couple the pairs of a step ------------------------------------------------------------------------


def _aot(chosen: Tensor, rejected: Tensor, *, beta: float, label_smoothing: float, shift: Tensor) -> Tensor:
    return ops.dpo_sigmoid(chosen + shift, rejected, beta=beta, label_smoothing=label_smoothing)


def _aot_shift(
    chosen: Tensor, rejected: Tensor, reference_chosen: Tensor, reference_rejected: Tensor
) -> dict[str, Tensor]:
    """Return the shift of each pair's log-ratio difference.

    AOT compares the policy's k-th smallest margin with the reference's k-th smallest, not with that of the same
    pair.
    """
    reference_margins = reference_chosen - reference_rejected
    matched_margins = torch.empty_like(reference_margins)
    matched_margins[(chosen - rejected + reference_margins).argsort()] = reference_margins.sort().values
    return {"shift": reference_margins - matched_margins}


def _aot_unpaired(
    chosen: Tensor,
    rejected: Tensor,
    *,
    beta: float,
    label_smoothing: float,
    opposite_rejected: Tensor,
    opposite_chosen: Tensor,
) -> Tensor:
    """Compare the sorted chosen log-ratios with the sorted rejected ones. Both sides receive a gradient."""
    first = ops.dpo_sigmoid(chosen, opposite_rejected, beta=beta, label_smoothing=label_smoothing)
    second = ops.dpo_sigmoid(opposite_chosen, rejected, beta=beta, label_smoothing=label_smoothing)
    return first + second - second.detach()


def _aot_opposites(chosen: Tensor, rejected: Tensor, _: Tensor, __: Tensor) -> dict[str, Tensor]:
    sorted_chosen, chosen_order = chosen.sort()
    sorted_rejected, rejected_order = rejected.sort()
    opposite_rejected = torch.empty_like(chosen)
    opposite_chosen = torch.empty_like(chosen)
    opposite_rejected[chosen_order] = sorted_rejected
    opposite_chosen[rejected_order] = sorted_chosen
    return {"opposite_rejected": opposite_rejected, "opposite_chosen": opposite_chosen}


def _discopop(chosen: Tensor, rejected: Tensor, *, beta: float, discopop_tau: float) -> Tensor:
    return ops.discopop(chosen, rejected, beta=beta, tau=discopop_tau)


LOSSES: dict[str, PairLoss] = {
    "sigmoid": PairLoss(
        ops.dpo_sigmoid,
        "-(1-e) log s(b d) - e log s(-b d)",
        "Rafailov et al. 2023, eq. 7; e > 0: Mitchell 2023",
        "the default; set label_smoothing for noisy labels",
    ),
    "robust": PairLoss(
        ops.robust,
        "(-(1-e) log s(b d) + e log s(-b d)) / (1-2e)",
        "Ray Chowdhury et al. 2024, eq. 12",
        "labels that are flipped at a known rate",
    ),
    "ipo": PairLoss(
        ops.ipo,
        "(d - 1/(2b))^2",
        "Azar et al. 2023, eq. 17",
        "nearly deterministic preferences; the margin stops growing at a target",
    ),
    "hinge": PairLoss(
        ops.hinge,
        "max(0, 1 - b d)",
        "SLiC: Zhao et al. 2023, eq. 1; Liu et al. 2023, eq. 9",
        "ignores pairs once their margin is large enough",
    ),
    "exo": PairLoss(
        ops.exo,
        "KL((s(b d), s(-b d)) || (1-e, e))",
        "Ji et al. 2024, eq. 16",
        "mode-seeking; needs label_smoothing",
    ),
    "nca": PairLoss(
        ops.nca,
        "-log s(b c) - (log s(-b c) + log s(-b r)) / 2",
        "Chen et al. 2024, eq. 13",
        "keeps the chosen response's likelihood from falling",
        takes_difference=False,
    ),
    "bco": PairLoss(
        ops.bco_pair,
        "-log s(b c) - log s(-b r)",
        "Jung et al. 2024, eq. 8 without its shift",
        "combined with sigmoid and sft in MPO (Wang et al. 2024); algorithm=bco includes the shift",
        takes_difference=False,
    ),
    "sppo": PairLoss(
        ops.sppo_hard,
        "(c - 1/(2b))^2 + (r + 1/(2b))^2",
        "Wu et al. 2024, eq. 4.7",
        "rounds of self-play",
        takes_difference=False,
    ),
    "cal": PairLoss(
        ops.cal_dpo,
        "-log s(d) + (c - 1/(2b))^2 + (r + 1/(2b))^2",
        "Xiao et al. 2024, algorithm 1",
        "calibrates implicit rewards to the scale of the true rewards",
        takes_difference=False,
    ),
    "apo_zero": PairLoss(
        ops.apo_zero,
        "1 - s(b c) + s(b r)",
        "D'Oosterlinck et al. 2024, eq. 7",
        "chosen responses that are better than the model's own",
        takes_difference=False,
    ),
    "apo_down": PairLoss(
        ops.apo_down,
        "s(b c) + 1 - s(b d)",
        "D'Oosterlinck et al. 2024, eq. 8",
        "chosen responses that are worse than the model's own",
        takes_difference=False,
    ),
    "discopop": PairLoss(
        _discopop,
        "-(1-m) log s(b d) + m exp(-b d), m = s(b d / tau)",
        "Lu et al. 2024, section 4",
        "a loss found by automated search; see discopop_tau",
    ),
    "aot": PairLoss(
        _aot,
        "sigmoid of the sorted margins of policy and reference",
        "Melnyk et al. 2024, eq. 7",
        "aligns distributions: first-order stochastic dominance of the margins",
        prepare=_aot_shift,
        statistics=("shift",),
    ),
    "aot_unpaired": PairLoss(
        _aot_unpaired,
        "sigmoid of sorted chosen against sorted rejected log-ratios",
        "Melnyk et al. 2024, eq. 8",
        "like aot, for loosely related pairs",
        takes_difference=False,
        prepare=_aot_opposites,
        statistics=("opposite_rejected", "opposite_chosen"),
    ),
}
AUXILIARY_LOSSES = ("sft",)
"""Other terms that can be mixed in: the mean NLL per token of the chosen responses (RPO, Pang et al. 2024)."""

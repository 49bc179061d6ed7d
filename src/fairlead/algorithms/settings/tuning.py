"""The fixed properties of an algorithm that the automatic settings and the interventions depend on."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from fairlead.types import Preference, Prompt
from fairlead.types.settings import CommonSettings

KL_BUDGET = 8.0
"""Nats per response for a short run with short responses."""
ROUNDS = 40
"""The usual length of an online run. A longer one gets a larger budget."""
SHORT_RUN_STEPS = 100
"""The usual length of an offline run on a small file."""


@dataclass(frozen=True, slots=True)
class Rates:
    """AdamW's learning rates for a short run of a model with a hidden size of 768; that of LoRA is for alpha 32."""

    lora: float
    full: float
    steps_exponent: float = 0.0
    short_run_steps: int = SHORT_RUN_STEPS
    """A run with more optimizer steps gets lower rates, by the power `steps_exponent` of the ratio."""


LIKELIHOOD = Rates(8e-4, 7.5e-5)
CONTRASTIVE = Rates(6e-4, 4e-5, 0.5, short_run_steps=25)
"""On pairs that are hard to tell apart, the gradient never fades, so 100 steps at the full rate make responses loop."""
STEERED = Rates(3e-4, 2e-5, 0.5)
"""The first rates of a run with a KL budget, which steering may raise."""


@dataclass(frozen=True, slots=True)
class Tuning:
    """An algorithm's settings class has this record as its class variable `tuning`."""

    record: Callable[[Any], type[Any]] | None = None
    """The same as `Algorithm.record`, for a dry run, which does not import the algorithm."""
    rates: Rates = LIKELIHOOD
    kl_budget: float = KL_BUDGET
    group_size: int | None = None
    """The responses per prompt with a learned reward, if the algorithm can otherwise do with one."""
    compared_responses: int = 1
    """The responses to one prompt that an online loss needs in the same forward pass."""
    is_contrastive: bool = False
    """Whether the loss only widens the gap between better and worse responses."""
    has_likelihood_term: Callable[[Any], bool] = lambda _: False
    """Whether the user has added an SFT term to such a loss."""


ONLINE = Tuning(lambda _: Prompt, STEERED)
PAIRWISE = Tuning(lambda _: Preference, CONTRASTIVE)


def get_tuning(settings: object) -> Tuning:
    """Return an algorithm's record. A custom algorithm need not have one."""
    tuning = getattr(type(settings), "tuning", None)
    if isinstance(tuning, Tuning):
        return tuning
    return Tuning() if CommonSettings.read(settings).rollout_size is None else ONLINE

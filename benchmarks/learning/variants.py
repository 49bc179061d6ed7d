"""Lists the variants, which are the ways in which a task is run, and the questions that they answer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.learning.data import Row
from benchmarks.learning.tasks import PRETRAINED_TASKS, TASKS
from benchmarks.learning.trial import Change

from fairlead.run.interventions.catalog import CATALOG
from fairlead.training.kl_controller import MAX_FACTOR

SEEDS = range(10)
FRESH_SEEDS = range(110, 120)
"""Only the reserved tasks use them. Take the next ten if their results have led to a change of a default."""
PRETRAINED_SEEDS = range(3)
LONG_SEEDS = range(5)

RESERVED = [name for name, task in TASKS.items() if task.is_reserved]
LONG = [name for name, task in TASKS.items() if task.steps]
TUNING = [name for name in TASKS if name not in RESERVED + LONG]
OFFLINE = [name for name in TUNING if not TASKS[name].is_online]
PRETRAINED = list(PRETRAINED_TASKS)

DEFAULT = "default"
RATE_FACTORS = (0.25, 0.5, 1, 2, 4, 8)
HELDOUT_SHARES = (0.1, 0.3)
FEW_PROMPTS = 10
CURVE_STEPS = 48
CURVE_EVERY = 6


@dataclass(frozen=True)
class Variant:
    tasks: Sequence[str]
    build_change: Callable[[Row], Change | None]
    """Takes the record of the default run with the same task and seed. Returns None if the run would be the same."""


def list_seeds(task: str) -> range:
    if task in PRETRAINED_TASKS:
        return PRETRAINED_SEEDS
    if task in LONG:
        return LONG_SEEDS
    return FRESH_SEEDS if task in RESERVED else SEEDS


def change_settings(tasks: Sequence[str], settings: dict[str, Any]) -> Variant:
    return Variant(tasks, lambda _: Change(settings))


def remove_unit(unit: str) -> Variant:
    """A term of the loss acts in every step. Any other unit records each action, and changes nothing without one."""
    column = "units" if CATALOG[unit].changes == "loss" else "acted"
    change = Change({"train.interventions": f"-{unit}"})
    return Variant(TUNING + PRETRAINED, lambda default: change if unit in default[column] else None)


def allow_max_factor(*_: object, **__: object) -> float:
    """This is not a lambda, because a change is pickled for its worker."""
    return MAX_FACTOR


def spend_budget() -> Variant:
    """Make the budget a target also where it is none by default: in a long run, and against a reward model."""
    change = Change(patches={"fairlead.run.interventions.budget.choose_max_factor": allow_max_factor})
    tasks = ["grpo-noisy", "ppo-noisy", "ppo-thorough", *LONG]
    return Variant(tasks, lambda _: change)


def fix_rate(factor: float) -> Variant:
    """The other units stay, so that only steering is compared with the fixed rate."""
    return Variant(RESERVED, lambda default: Change({"optim.learning_rate": factor * default["rate"]}))


def remove_protection(task: str, reward_prompts: int | None = None, *, may_stop: bool = False) -> Variant:
    """Optimise the reward model at the automatic rate with nothing to hold the policy back, and watch true quality."""
    section = TASKS[task].algorithm
    settings = {"train.interventions": [], "train.steps": CURVE_STEPS, f"{section}.kl_coef": 0.0}
    if may_stop:
        settings |= {f"{section}.stop_when_overoptimised": True, "train.eval_every": CURVE_EVERY}
    return Variant([task], lambda _: Change(settings, reward_prompts=reward_prompts, curve_every=CURVE_EVERY))


UNITS = (
    "preferred_likelihood",
    "reward_bound",
    "kl_steering",
    "growing_length_limit",
    "off_topic_penalty",
    "repetition_penalty",
    "unfinished_penalty",
    "formatting_penalty",
    "stop_when_overoptimised",
)

QUESTIONS: dict[str, dict[str, Variant]] = {
    "bed": {
        "unprotected": remove_protection("ppo-noisy"),
        "unprotected-few-pairs": remove_protection("ppo-noisy", FEW_PROMPTS),
        "stop-when-overoptimised": remove_protection("ppo-noisy", may_stop=True),
    },
    "defaults": {
        DEFAULT: Variant(TUNING + LONG + PRETRAINED, lambda _: Change()),
        "published": change_settings(TUNING + LONG + PRETRAINED, {"train.interventions": []}),
    },
    "units": {f"no-{unit}": remove_unit(unit) for unit in UNITS},
    "budget": {
        "target": spend_budget(),
    },
    "heldout": {
        f"heldout-{share}": change_settings(OFFLINE, {"data.eval_fraction": share}) for share in HELDOUT_SHARES
    },
    "targets": {
        "reserved-published": change_settings(RESERVED, {"train.interventions": []}),
        "reserved-unprotected": remove_protection("grpo-brief"),
        **{f"rate-{factor}": fix_rate(factor) for factor in RATE_FACTORS},
    },
}
VARIANTS = {name: variant for variants in QUESTIONS.values() for name, variant in variants.items()}

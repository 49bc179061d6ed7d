"""Keeps the `RunContext` of the releases working, which had more fields and could be assigned to.

A type checker sees only the frozen class, so Fairlead's own code cannot use any of this by accident.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any, TypeVar

T = TypeVar("T")
RunContext = Any
"""That class imports this module, so this module does not import it."""

_POSITIONAL = """recipe models renderer records eval_records folder budget objects counts opened step ranks notes
    progress heldout_prompt_ids record_heldout num_steps num_responses closes_responses is_logging doubts
    steps_per_epoch added_passes fits_in_memory toolbox given_splits phases"""
"""The fields at 2a63dc1, in their order."""
_OPENED_KEYS = {
    "_load_main_reward": "reward",
    "_load_eval_rewards": "watch",
    "_compute_preferred_logprobs": "preferred_logprobs",
    "Baseline": "baseline",
    "Teacher": "teacher",
}
"""The key in `opened` for the result of each function that is passed to `RunContext.once`."""


def _get_opened(stage: RunContext) -> dict[str, Any]:
    opened = stage._assigned["opened"]
    for create, result in stage._results.items():
        if key := _OPENED_KEYS.get(getattr(create, "__name__", "")):
            opened.setdefault(key, result)
    if stage.recipe:  # A context built by hand may have no recipe.
        opened.setdefault("trainer_state", stage.get_trainer_state())
    return opened


def _get_steps_per_epoch(stage: RunContext) -> float:
    if stage.position.num_steps or "train" not in stage.counts:
        return stage.position.outline.steps_per_epoch
    return math.ceil(stage.counts["train"]["kept"] / stage.recipe.train.batch_size)  # The source is being built.


_FORMER_FIELDS: dict[str, Callable[[RunContext], Any]] = {
    "num_steps": lambda stage: stage.position.num_steps,
    "num_responses": lambda stage: stage.position.outline.num_responses,
    "added_passes": lambda stage: stage.position.outline.added_passes,
    "steps_per_epoch": _get_steps_per_epoch,
    "is_logging": lambda stage: stage.heldout.is_logging,
    "fits_in_memory": lambda _: None,
}
"""The value of each former field that has not been assigned to."""


def keep_released_fields(cls: type[T]) -> type[T]:
    """Let `RunContext` accept assignments, and have its former fields as attributes and arguments."""
    original_init: Callable[..., None] = cls.__init__
    former_names = {*_FORMER_FIELDS, "opened", "step", "record_heldout"}

    def assign(stage: RunContext, name: str, value: Any) -> None:
        if name in former_names:
            stage._assigned[name] = value  # Unlike a plain attribute, this survives `dataclasses.replace`.
        vars(stage)[name] = value

    @functools.wraps(original_init)
    def init(stage: RunContext, *args: Any, **kwargs: Any) -> None:
        kwargs |= zip(_POSITIONAL.split(), args, strict=False)
        if "opened" in kwargs:
            kwargs["_results"] = {}
        assigned = {"opened": {}, **kwargs.pop("_assigned", {})}
        assigned |= {name: kwargs.pop(name) for name in former_names & kwargs.keys()}
        original_init(stage, **kwargs, _assigned=assigned)
        vars(stage).update(assigned)

    def read(name: str, stage: RunContext) -> Any:
        return prefer_assigned(stage, name, _FORMER_FIELDS[name](stage))

    attributes = {"__init__": init, "__setattr__": assign, "opened": property(_get_opened)}
    attributes |= {name: property(functools.partial(read, name)) for name in _FORMER_FIELDS}
    for name, attribute in attributes.items():
        setattr(cls, name, attribute)
    return cls


def prefer_assigned(stage: RunContext, name: str, default: T) -> T:
    """Return what a custom algorithm has assigned to a former field, or else ``default``."""
    return stage._assigned.get(name, default)


def apply_assigned(stage: RunContext, outline: Any) -> Any:
    """Return the outline with the values that a custom source has assigned to the context instead."""
    names = [field.name for field in fields(outline) if field.name in stage._assigned]
    return replace(outline, **{name: stage._assigned[name] for name in names})


def offer_memory_test(stage: RunContext, fits: Callable[..., bool]) -> None:
    stage._assigned["fits_in_memory"] = fits

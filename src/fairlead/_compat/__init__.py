"""Keeps the programs and the stored runs of released versions working. New code does not need anything in here.

`names` and `aliases` list what was moved and renamed, and `imports` resolves it. `settings` lists the former names
of settings, `releases` the former defaults, and `recipes` recognises the recipes that a release stored. `retired`
contains released functions that Fairlead itself no longer calls, and `compiled_decoding` and `lora_kernel` the names
of two former fast paths. `context`, `checkpointer`, `trainer` and `results` keep the former shape of a run's classes.
`interventions`, `intervention_state` and `intervention_names` have the former behaviour, state and metrics of those.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from operator import attrgetter
from typing import Any, TypeVar

T = TypeVar("T")


def formerly(**names: str) -> Callable[[type[T]], type[T]]:
    """Decorate a class so that it accepts the former names of its attributes and arguments, given as ``old="new"``."""

    def add_aliases(cls: type[T]) -> type[T]:
        original_init: Callable[..., None] = cls.__init__

        @functools.wraps(original_init)
        def init(self: T, *args: Any, **kwargs: Any) -> None:
            original_init(self, *args, **{names.get(name, name): value for name, value in kwargs.items()})

        setattr(cls, "__init__", init)  # noqa: B010
        for old, new in names.items():
            setattr(cls, old, property(attrgetter(new)))
        return cls

    return add_aliases

"""Gives a name to each function that was passed from Python as `train.metric`.

A recipe and a plan refer to functions by name, and a lambda or a local function has none that can be imported. These
are looked up here instead, so they exist only in the process that has passed them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from fairlead.rollout.rewards.settings import describe_reward

PREFIX = f"{__name__}:functions."


class _Functions:
    def __getattr__(self, name: str) -> Callable[..., Any]:
        raise AttributeError(f"the function {name} was passed from Python, and must be passed again")


functions = _Functions()


def name_functions(setting: Any) -> Any:
    """Return a reward's setting in which each function is replaced by a reference to it."""
    names: list[str] = []

    def replace(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [replace(each) for each in value]
        if isinstance(value, Mapping):
            return {key: replace(each) if key == "function" else each for key, each in value.items()}
        if not callable(value):
            return value

        name = re.sub(r"\W", "", describe_reward(value))
        names.append(name if name not in names else f"{name}_{len(names) + 1}")  # All lambdas have the same name.
        setattr(functions, names[-1], value)
        return PREFIX + names[-1]

    return replace(setting)

"""The search space of a sweep: the metric to optimise and the distribution of each searched setting."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, model_validator

from fairlead.config import Section
from fairlead.config.files import read_mapping
from fairlead.config.resolve import format_location, validate
from fairlead.errors import ConfigError

KINDS = ("uniform", "loguniform", "int", "choice")
DEFAULT_NUM_TRIALS = 20
_GOLDEN_FRACTION = (math.sqrt(5) - 1) / 2
"""An irrational fraction, which selects a non-round value within a range."""
_Int = int  # The field `Parameter.int` shadows the built-in inside that class.


class Parameter(Section):
    """The distribution of one searched setting. Exactly one of KINDS must be given."""

    uniform: tuple[float, float] | None = None
    """Sample uniformly between the two bounds."""
    loguniform: tuple[float, float] | None = None
    """Sample between the two bounds, uniformly on a logarithmic scale."""
    int: tuple[_Int, _Int] | None = None
    """Sample an integer between the two bounds, inclusive."""
    choice: tuple[Any, ...] | None = None
    """Choose one of these values, which may be of any type that a recipe accepts."""
    step: float | None = Field(default=None, gt=0)
    """With `uniform` or `int`, sample only the lower bound plus a multiple of this step."""
    log: bool = False
    """With `int`, sample on a logarithmic scale."""

    @model_validator(mode="after")
    def _check_distribution(self) -> Parameter:
        kinds = [kind for kind in KINDS if getattr(self, kind) is not None]
        if len(kinds) != 1:
            raise ValueError(f"expected exactly one of {', '.join(KINDS)}")

        if self.choice is None:
            self._check_range(kinds[0])
        else:
            self._check_choices(self.choice)

        if self.step is not None and not self._accepts_step(self.step):
            raise ValueError("step applies only to uniform, or to int without log, where it must be an integer")
        if self.log and not self.int:
            raise ValueError("log applies only to int; use loguniform for real numbers")
        return self

    def _check_range(self, kind: str) -> None:
        low, high = self._declared_bounds
        if low >= high:
            raise ValueError(f"{kind} needs a lower bound below its upper bound")
        if low <= 0 and (self.loguniform or self.log):
            raise ValueError("a logarithmic scale needs positive bounds")
        if self.step is not None and self.step > high - low:
            raise ValueError(f"step={self.step:g} is larger than the range from {low:g} to {high:g}")

    def _accepts_step(self, step: float) -> bool:
        if self.int:
            return not self.log and step % 1 == 0
        return self.uniform is not None

    @staticmethod
    def _check_choices(choices: Sequence[Any]) -> None:
        try:
            texts = [json.dumps(value, allow_nan=False) for value in choices]
        except (TypeError, ValueError) as error:
            raise ValueError(f"choice contains a value that is not valid in a recipe: {error}") from error
        if not texts or len(set(texts)) < len(texts):
            raise ValueError("choice must be a non-empty list without duplicates")

    @property
    def _declared_bounds(self) -> tuple[float, float]:
        ends = self.uniform or self.loguniform or self.int
        assert ends is not None
        return ends

    @property
    def bounds(self) -> tuple[float, float]:
        """The lowest and highest values that a numeric parameter can take."""
        low, high = self._declared_bounds
        if self.step is None:
            return low, high
        return low, self._compute_value(_count_steps(low, high, self.step))

    @property
    def values(self) -> Sequence[Any] | None:
        """All possible values in order, or None for a continuous range."""
        if self.choice is not None:
            return self.choice

        low, high = self._declared_bounds
        if self.int:
            return range(int(low), int(high) + 1, int(self.step or 1))
        if self.step is None:
            return None
        num_steps = _count_steps(low, high, self.step)
        return [self._compute_value(number) for number in range(num_steps + 1)]

    @property
    def samples(self) -> Sequence[Any]:
        """Values with which to validate the recipe: every choice, or both bounds and a non-round value between them."""
        if self.choice is not None:
            return self.choice
        low, high = self.bounds
        if self.int or self.step is not None:
            return (low, high)
        return (low, high, low + _GOLDEN_FRACTION * (high - low))

    def _compute_value(self, number: _Int) -> float:
        """Return the value that is ``number`` steps above the lower bound."""
        low = self._declared_bounds[0]
        value = Decimal(str(low)) + number * Decimal(str(self.step))
        return int(value) if self.int else float(value)


def _count_steps(low: float, high: float, step: float) -> int:
    """Count the steps that fit into a range. Decimal arithmetic ensures that 0.3 is exactly three steps of 0.1."""
    return int((Decimal(str(high)) - Decimal(str(low))) // Decimal(str(step)))


class Space(Section):
    """The content of a search-space file."""

    metric: str = Field(min_length=1)
    """The metric to optimise, by its name in metrics.jsonl, such as `eval/loss`."""
    direction: Literal["maximize", "minimize"]
    """Whether higher or lower values of the metric are better."""
    aggregate: Literal["last", "mean", "best"] = "last"
    """How a trial is scored: by the `last` value of the metric, the `mean` of the last quarter, or the `best` value."""
    trials: int | None = Field(default=None, ge=1)
    """The total number of trials, including failed ones. Defaults to 20, or to all combinations of a grid."""
    sampler: Literal["tpe", "random", "grid"] = "tpe"
    """The search algorithm. `tpe` models the results of earlier trials (Bergstra et al. 2011). `grid` tries every
    combination, with the last key changing fastest.
    """
    pruner: Literal["none", "median"] = "none"
    """`median` stops a trial whose best value so far is worse than the median of the other trials at the same step.
    Pruning starts with the sixth trial.
    """
    seed: int = Field(default=0, ge=0, lt=2**31)
    """The seed of the sampler. The runs themselves use the recipe's seed."""
    max_failures: int = Field(default=5, ge=1)
    """End the sweep after this many failed trials in a row."""
    space: dict[str, Parameter] = Field(min_length=1)
    """Maps each searched recipe key to its distribution."""

    @model_validator(mode="after")
    def _check_grid(self) -> Space:
        continuous = [key for key, parameter in self.space.items() if parameter.values is None]
        if self.sampler == "grid" and continuous:
            raise ValueError(
                f"a grid needs choice, int, or uniform with a step, but these are continuous: {', '.join(continuous)}"
            )
        return self

    @property
    def num_trials(self) -> int:
        if self.sampler != "grid":
            return self.trials or DEFAULT_NUM_TRIALS
        size = math.prod(len(parameter.values or ()) for parameter in self.space.values())
        return min(self.trials or size, size)

    def combination(self, number: int) -> dict[str, Any]:
        """Return the parameters of trial ``number`` in a grid search."""
        parameters: dict[str, Any] = {}
        for key, parameter in reversed(self.space.items()):
            assert parameter.values is not None
            number, index = divmod(number, len(parameter.values))
            parameters[key] = parameter.values[index]
        return parameters

    def as_dict(self) -> dict[str, Any]:
        """Return all settings, listing only the non-default fields of each parameter."""
        space = {key: parameter.model_dump(mode="json", exclude_defaults=True) for key, parameter in self.space.items()}
        return {**self.model_dump(mode="json", exclude={"space"}), "space": space}


def read_space(path: Path) -> Space:
    """Read a search-space file. Raises ConfigError with the file, line and key, and suggests the closest valid key."""
    raw, lines = read_mapping(path)
    problems: list[str] = []

    def locate(key: str) -> str:
        return format_location(key, str(path), lines)

    parameters = raw.get("space")
    if isinstance(parameters, dict):
        for key, parameter in parameters.items():
            validate(Parameter, parameter, f"space.{key}.", locate, problems)

    space = None if problems else validate(Space, raw, "", locate, problems)
    if space is None:
        raise ConfigError("\n".join(problems))
    return space

"""Defines what an alarm rule reads, and what it returns."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean
from typing import Any, Self

from fairlead.results.diagnostics.remedies import RunSettings
from fairlead.results.diagnostics.responses import RoundReader

NUM_BASELINE_VALUES = 3
"""The number of initial measurements that are averaged to get a metric's starting value."""
NUM_RECENT_VALUES = 50
PREVIOUS_PREFIX = "last/"
"""The prefix under which a rule finds the previous value of a metric."""

Values = Mapping[str, float]


class Finding(str):
    """The message of an alarm, with its details. A rule may also return a plain string.

    Attributes:
        cause: The name of the troubleshooting entry, if the rule can report several causes.
        evidence: Measurements and responses that support the message.
        fix: The settings that fix the problem in a new run, with dotted keys.
    """

    cause: str | None
    evidence: Sequence[str]
    fix: Mapping[str, Any]

    def __new__(
        cls, text: str, *, cause: str | None = None, evidence: Sequence[str] = (), fix: Mapping[str, Any] | None = None
    ) -> Self:
        finding = super().__new__(cls, text)
        finding.cause = cause
        finding.evidence = evidence
        finding.fix = fix or {}
        return finding


class History(Mapping[str, float]):
    """The run so far. As a mapping, it has the starting value of each metric, and its previous value under `last/`."""

    def __init__(
        self,
        reader: RoundReader,
        read_recipe: Callable[[], Mapping[str, Any]],
        is_handwritten: Callable[[list[Any]], bool] = lambda _: False,
        context_length: int | None = None,
    ) -> None:
        self._context_length = context_length
        self.is_handwritten = is_handwritten
        """Returns whether the sources of a reward are all functions or rules, and not models."""
        self.reader = reader
        self._read_recipe = read_recipe
        self.step = self.round_number = 0
        self.is_last_step = False
        self.first: dict[str, list[float]] = {}
        self.recent: dict[str, list[float]] = {}
        """The latest values of each metric, including that of the current step."""
        self.active: dict[str, dict[str, int]] = {}
        """For each alarm that has not cleared, its causes and the number of checks that each must still pass."""
        self._previous: Values = {}

    @cached_property
    def _recipe(self) -> Mapping[str, Any]:
        return self._read_recipe()

    @property
    def settings(self) -> RunSettings:
        measured = self.recent.get("steering/kl")
        return RunSettings(self._recipe, measured[-1] if measured else None, self.step, self._context_length)

    def add(self, metrics: Values) -> None:
        """Start a step. Its values become starting values only in `finish_step`, after the rules have run."""
        self.round_number = int(metrics.get("rollout/round", self.round_number))
        self._previous = {name: values[-1] for name, values in self.recent.items()}
        for name, value in metrics.items():
            self.recent[name] = [*self.recent.get(name, ())[1 - NUM_RECENT_VALUES :], value]

    def finish_step(self, metrics: Values) -> None:
        for name, value in metrics.items():
            if len(values := self.first.setdefault(name, [])) < NUM_BASELINE_VALUES:
                values.append(value)

    def count_pooled_rounds(self) -> int:
        """Return how many of the latest rounds are needed for a reliable mean."""
        return len({response.round_number for response in self.reader.read_latest(self.round_number)}) or 1

    def average_latest(self, name: str) -> float:
        """Return the mean of a per-round metric over the latest pooled rounds."""
        return fmean(self.recent[name][-self.count_pooled_rounds() :])

    def describe(self, name: str, count: int = 6) -> str:
        """Return the latest values of a metric as a line of evidence."""
        return f"{name}, latest values: {', '.join(f'{value:.3g}' for value in self.recent[name][-count:])}"

    def __getitem__(self, key: str) -> float:
        if key.startswith(PREVIOUS_PREFIX):
            return self._previous[key.removeprefix(PREVIOUS_PREFIX)]
        return fmean(self.first.get(key) or self.recent[key])

    def __iter__(self) -> Iterator[str]:
        yield from self.recent
        yield from (PREVIOUS_PREFIX + name for name in self._previous)

    def __len__(self) -> int:
        return len(self.recent) + len(self._previous)


@dataclass(frozen=True, slots=True)
class Rule:
    name: str
    needs: tuple[str, ...]
    """The metrics that the rule reads. It is skipped on steps that lack any of them."""
    check: Callable[[Values, History], str | None]
    """Takes the step's metrics and the history, and returns a message or None."""
    since: int = 1
    """The first step to check. The metrics of step 1 describe the model before any update."""
    explained_by: tuple[str, ...] = ()
    """Alarms that cause this one. While one of them is active, this one is not raised."""
    patience: int = 1
    """The number of consecutive checks that must pass before the same alarm can be raised again."""

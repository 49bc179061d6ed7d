"""The names of the interventions, and the syntax of `train.interventions`."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from fairlead.config.files import suggest

NAMES = (
    "reward_bound",
    "repetition_penalty",
    "off_topic_penalty",
    "unfinished_penalty",
    "formatting_penalty",
    "preferred_likelihood",
    "retention",
    "kl_steering",
    "growing_length_limit",
    "early_stopping",
    "stop_when_overoptimised",
    "save_best",
)
"""In the order in which a run applies them. Each is also the name of a module in `fairlead.run.interventions`."""


@dataclass(frozen=True, slots=True)
class InterventionList:
    """The meaning of a value of `train.interventions`."""

    replaces_defaults: bool
    added: frozenset[str]
    removed: frozenset[str]

    @classmethod
    def parse(cls, entries: Sequence[str] | None) -> InterventionList:
        """Raise ValueError if an entry is unknown, or if the entries contradict each other."""
        if entries is None:
            return cls(replaces_defaults=False, added=frozenset(), removed=frozenset())

        plain = {entry for entry in entries if not entry.startswith(("+", "-"))}
        added = {entry[1:] for entry in entries if entry.startswith("+")}
        removed = {entry[1:] for entry in entries if entry.startswith("-")}
        for name in sorted(plain | added | removed):
            if name not in NAMES:
                raise ValueError(f"there is no intervention {name!r}; {suggest(name, NAMES)}")

        if plain and (added or removed):
            raise ValueError(
                "either list all interventions by name, or change the defaults with +NAME and -NAME, but not both"
            )
        if both := added & removed:
            raise ValueError(f"{min(both)} is both added and removed; keep one of the two")
        return cls(not (added or removed), frozenset(plain | added), frozenset(removed))

    def apply(self, defaults: Collection[str], requested: Collection[str] = ()) -> list[str]:
        """Return the interventions of a run. ``requested`` are those that a setting of their own asks for."""
        names = {*requested, *self.added, *(() if self.replaces_defaults else defaults)} - self.removed
        return [name for name in NAMES if name in names]

"""The verdict of a run as a type, and what its result means for anything that uses the model."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from fairlead.results.diagnostics.heldout import WORSE
from fairlead.results.diagnostics.runs import Row, as_list, as_mapping, as_text
from fairlead.results.tracking.results import get_run_folder
from fairlead.utils import messages
from fairlead.utils.sanitize import escape_control_characters

DAMAGED = "damaged"
OVEROPTIMISED = "over-optimised"
SPECIALISED = "specialised"
UNCONFIRMED = "reward rose, quality unconfirmed"
_SECTIONS = ("responses", "selection", "kept", "overoptimised")


@dataclass(slots=True)
class Verdict:
    """The `verdict` of summary.json. It is about the model in the run's `model/`."""

    result: str
    cause: str | None = None
    next: str = ""
    """The command to try next."""
    warnings: list[str] = field(default_factory=list[str])
    figures: Row = field(default_factory=Row)
    """The held-out objective before and after training."""
    responses: Row = field(default_factory=Row)
    """The findings, examples, changes and ungraded sets of the response check."""
    selection: Row = field(default_factory=Row)
    """Which weights are in `model/`, and why."""
    kept: Row = field(default_factory=Row)
    """The step, the scale and the result of `best/`, if its weights are not the last ones."""
    overoptimised: Row = field(default_factory=Row)

    @property
    def is_usable(self) -> bool:
        """Whether nothing showed that the model is worse than its start. A run without a verdict is usable."""
        if self.result.startswith(OVEROPTIMISED):
            return self.overoptimised.get("folder") == "model" and self.overoptimised.get("result") not in (
                DAMAGED,
                WORSE,
            )
        return self.result not in (DAMAGED, WORSE)

    @property
    def replaces_last(self) -> bool:
        """Whether `model/` has selected weights instead of the last ones."""
        return bool(self.selection.get("replaces_last"))

    def add_cause(self, *sentences: str | None) -> None:
        self.cause = " ".join(filter(None, [self.cause, *sentences])) or None

    def as_dict(self) -> Row:
        fields = {name: value for name, value in asdict(self).items() if value or name not in _SECTIONS}
        return {"result": self.result, **fields.pop("figures"), **fields}

    @classmethod
    def from_summary(cls, summary: Mapping[str, Any]) -> Verdict:
        """Read the verdict that any version stored. Without one, the result is empty."""
        stored = dict(as_mapping(summary.get("verdict")))
        sections = {name: dict(as_mapping(stored.pop(name, None))) for name in _SECTIONS}
        return cls(
            result=as_text(stored.pop("result", "")),
            cause=as_text(stored.pop("cause", "") or "") or None,
            next=as_text(stored.pop("next", "")),
            warnings=list(map(as_text, as_list(stored.pop("warnings", None)))),
            figures=stored,
            **sections,
        )


def read_verdict(model: Path | str) -> Verdict:
    """Return the verdict on a run or its `model/`. It is empty for any other model."""
    with suppress(OSError, ValueError, RecursionError):
        summary = json.loads((get_run_folder(Path(model)) / "summary.json").read_bytes())
        return Verdict.from_summary(as_mapping(summary))
    return Verdict("")


def warn_if_unusable(model: Path | str) -> None:
    verdict = read_verdict(model)
    if not verdict.is_usable:
        message = f"warning: the verdict on {model} is: {verdict.result}. {verdict.cause or ''}"
        messages.warn(escape_control_characters(message.rstrip()))

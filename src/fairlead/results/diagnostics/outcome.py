"""The verdict of a run as a type, its form in summary.json, and what it means for anything that uses the model."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter, ValidationError

from fairlead.results.diagnostics.runs import Row, as_list, as_mapping, as_text, finite
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.tracking.results import get_run_folder
from fairlead.results.tracking.upgrade import upgrade_summary
from fairlead.utils import messages
from fairlead.utils.sanitize import escape_control_characters

ModelFolder = Literal["model", "best"]
_AFTER_STEP = " after step "
_MAIN_FIGURES = ("metric", "before", "after", "change")


class Result(StrEnum):
    """How a model compares with the one that its run started from. The values are stored in summary.json."""

    IMPROVED = "improved"
    SPECIALISED = "specialised"
    """It is better at the run's task, and worse at others."""
    UNCONFIRMED = "reward rose, quality unconfirmed"
    UNCHANGED = "no measurable change"
    TOO_LITTLE = "too little held-out data to tell"
    WORSE = "worse"
    DAMAGED = "damaged"
    OVEROPTIMISED = "over-optimised"

    @property
    def is_harm(self) -> bool:
        return self in (Result.WORSE, Result.DAMAGED, Result.OVEROPTIMISED)


@dataclass(frozen=True, slots=True)
class LengthBaseline:
    """The better of the rules "longer wins" and "shorter wins" on some pairs."""

    rule: str
    accuracy: Estimate
    difference: Estimate
    """The model's accuracy minus that of the rule."""

    @property
    def explains_model(self) -> bool:
        return self.accuracy.is_above(0.5) and not self.difference.is_above(0)

    def raises_doubt(self, learning: Learning | None) -> bool:
        """Return whether this held-out comparison and the first epoch leave open that the model learned only length.

        Even a large file has too few held-out pairs to show a lead of a few points. So the first epoch counts,
        as long as the saved model's own figure points the same way.
        """
        in_training = learning.length_baseline if learning else None
        is_ahead = in_training is not None and in_training.difference.is_above(0) and self.difference.mean > 0
        return self.explains_model and not is_ahead

    def describe(self) -> str:
        return (
            f'the rule "{self.rule}" ranks {self.accuracy.mean:.0%} of the held-out pairs correctly, and the model is '
            "not measurably better, so it may have learned only a preference for length"
        )


@dataclass(frozen=True, slots=True)
class MetricChange:
    metric: str
    before: float
    after: float
    change: Estimate


@dataclass(frozen=True, slots=True)
class Figures(MetricChange):
    """The held-out objective before training and at ``step``."""

    step: int
    other_metrics: list[MetricChange] = field(default_factory=list[MetricChange])


@dataclass(frozen=True, slots=True)
class Coverage:
    prompts: dict[str, int]
    """The number of prompts that were read in each set."""
    is_full: bool
    """Whether those were all of them."""


@dataclass(frozen=True, slots=True)
class ResponseReport:
    """The findings of the response check. The rows are only displayed, and their keys differ between versions."""

    prompts: int
    findings: list[Row]
    examples: list[Row]
    changes: list[Row] = field(default_factory=list[Row])
    ungraded: dict[str, str] = field(default_factory=dict[str, str])
    """For each set of responses that could not be graded, a sentence with the reason."""
    coverage: Coverage | None = None
    """Versions up to 0.4 did not store it."""


@dataclass(frozen=True, slots=True)
class Judgement:
    """How `train.judge` compares the responses with the starting model's."""

    result: Result
    """Improved, worse or unchanged, by the interval of the length-controlled win rate."""
    win_rate: Estimate
    lc_win_rate: Estimate
    text: str


@dataclass(frozen=True, slots=True)
class UserMetric(MetricChange):
    """The mean of `train.metric` over the greedy responses to the held-out prompts."""

    result: Result
    is_share: bool
    """Whether every score is 0 or 1."""
    sampled: MetricChange | None
    failures: list[Row]
    """The prompts with the lowest scores, and their responses."""


@dataclass(frozen=True, slots=True)
class Votes:
    """A person's blind votes on the responses before and after training."""

    result: Result
    """Improved, worse, or unchanged if the votes have not decided."""
    wins: int
    losses: int
    ties: int
    text: str


@dataclass(frozen=True, slots=True)
class Learning:
    """How well the model ranked training rows before it had learned from them. This is not about the saved weights."""

    metric: str
    estimate: Estimate
    """Over the later half of the first epoch's prompts."""
    gain: Estimate
    """From the second quarter to that half, where the model had seen twice as many labels."""
    is_learned: bool
    would_more_labels_help: bool | None
    text: str
    length_baseline: LengthBaseline | None = None
    """On the rows of ``estimate``, if the preference was learned."""


@dataclass(frozen=True, slots=True)
class SavedModel:
    """Which weights are in `model/`, and why."""

    step: int
    scale: float
    text: str


@dataclass(frozen=True, slots=True)
class KeptModel:
    """The weights that `fairlead salvage` has saved in `best/`."""

    step: int
    scale: float = 1.0
    result: Result | None = None


@dataclass(frozen=True, slots=True)
class Overoptimisation:
    """The last step before the reward was over-optimised, and the ``metric`` that shows it."""

    step: int
    metric: str = ""
    folder: ModelFolder | None = None
    """Where the model of that step is, if it was kept."""
    result: Result | None = None
    """The result of that model."""


@dataclass(slots=True)
class Verdict:
    """The `verdict` of summary.json. It is about the model in the run's `model/`."""

    result: Result | None
    """None if the model has no verdict."""
    cause: str | None = None
    next: str = ""
    """The command to try next."""
    warnings: list[str] = field(default_factory=list[str])
    figures: Figures | None = None
    length_baseline: LengthBaseline | None = None
    scale: float | None = None
    """The share of the trained update that the model has, if that is not all of it."""
    responses: ResponseReport | None = None
    selection: SavedModel | None = None
    kept: KeptModel | None = None
    overoptimised: Overoptimisation | None = None
    user_metric: UserMetric | None = None
    votes: Votes | None = None
    judge: Judgement | None = None
    learning: Learning | None = None
    limit: str | None = None
    """For a steered run, a sentence on what kept the model from moving further."""
    objective: list[str] | None = None
    """The objective that the run optimised, including its interventions, in one or two sentences."""
    actions: list[str] | None = None
    """A sentence for each time that an intervention began, raised a limit, ended the run or chose its weights."""
    salvage: str | None = None
    """After a bad result, the command that searches the kept checkpoints and weaker updates."""
    full_check: str | None = None
    """If the check has not read all prompts, the command that does."""

    @property
    def title(self) -> str:
        """The result as it is shown and stored."""
        if self.result is Result.OVEROPTIMISED and self.overoptimised is not None:
            return f"{self.result}{_AFTER_STEP}{self.overoptimised.step}"
        return str(self.result or "")

    @property
    def is_usable(self) -> bool:
        """Whether nothing showed that the model is worse than its start. A run without a verdict is usable."""
        result = self.result
        earlier = self.overoptimised
        if result is Result.OVEROPTIMISED and earlier is not None and earlier.folder == "model":
            result = earlier.result  # The run went back to a model from before the over-optimisation.
        return result is None or not result.is_harm

    @property
    def recommends_best(self) -> bool:
        """Whether `best/` has a trained model that should be used instead of `model/`."""
        if self.overoptimised is not None:
            return self.overoptimised.folder == "best" and self.overoptimised.step > 0
        if self.kept is None or self.kept.step == 0:
            return False
        saved = self.selection
        return saved is None or (saved.step, saved.scale) != (self.kept.step, self.kept.scale)

    def add_cause(self, *sentences: str | None) -> None:
        self.cause = " ".join(filter(None, [self.cause, *sentences])) or None

    def as_dict(self) -> Row:
        """Return the stored form. It has the figures of the first line at its top level, and omits empty sections."""
        fields = asdict(self, dict_factory=_build_plain_dict)
        if self.responses is not None and self.responses.coverage is None:
            del fields["responses"]["coverage"]

        def take(*names: str) -> Row:
            return {name: fields[name] for name in names if fields[name] is not None}

        figures: Row = fields["figures"] or {}
        if self.user_metric is not None:  # It has decided the result, so the objective moves to a section.
            objective = {name: figures[name] for name in _MAIN_FIGURES if name in figures}
            figures |= {name: fields["user_metric"][name] for name in _MAIN_FIGURES}
            figures["training_objective"] = objective or None

        return {
            "result": self.title,
            **figures,
            **take("length_baseline", "scale"),
            "cause": self.cause,
            **take("next", "warnings", "responses", "selection", "kept", "overoptimised", "judge", "learning", "limit"),
            **take("user_metric", "votes", "objective", "actions", "salvage", "full_check"),
        }

    @classmethod
    def from_summary(cls, summary: Mapping[str, Any]) -> Verdict:
        """Read the verdict that any version stored. A section that is missing or malformed becomes None."""
        stored = as_mapping(upgrade_summary(summary).get("verdict"))
        result, _, step = as_text(stored.get("result", "")).partition(_AFTER_STEP)
        return cls(
            result=_parse(Result, result),
            cause=as_text(stored.get("cause") or "") or None,
            next=as_text(stored.get("next", "")),
            warnings=list(map(as_text, as_list(stored.get("warnings")))),
            figures=_parse(Figures, {**stored, **as_mapping(stored.get("training_objective"))}),
            length_baseline=_parse(LengthBaseline, stored.get("length_baseline")),
            scale=finite(stored.get("scale")),
            responses=_parse(ResponseReport, stored.get("responses")),
            selection=_parse(SavedModel, stored.get("selection")),
            kept=_parse(KeptModel, stored.get("kept")),
            overoptimised=_parse(Overoptimisation, {"step": step, **as_mapping(stored.get("overoptimised"))}),
            user_metric=_parse(UserMetric, stored.get("user_metric")),
            votes=_parse(Votes, stored.get("votes")),
            judge=_parse(Judgement, stored.get("judge")),
            learning=_parse(Learning, stored.get("learning")),
            limit=_parse(str, stored.get("limit")),
            objective=_parse(list[str], stored.get("objective")),
            actions=_parse(list[str], stored.get("actions")),
            salvage=_parse(str, stored.get("salvage")),
            full_check=_parse(str, stored.get("full_check")),
        )


def _build_plain_dict(items: list[tuple[str, Any]]) -> Row:
    return {name: value.value if isinstance(value, Result) else value for name, value in items}


@cache
def _get_adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def _parse[T](kind: type[T], stored: object) -> T | None:
    try:
        return _get_adapter(kind).validate_python(stored)
    except ValidationError:
        return None


def read_verdict(model: Path | str) -> Verdict:
    """Return the verdict on a run or its `model/`. It has no result for any other model."""
    with suppress(OSError, ValueError, RecursionError):
        summary = json.loads((get_run_folder(Path(model)) / "summary.json").read_bytes())
        return Verdict.from_summary(as_mapping(summary))
    return Verdict(None)


def warn_if_unusable(model: Path | str) -> None:
    verdict = read_verdict(model)
    if not verdict.is_usable:
        message = f"warning: the verdict on {model} is: {verdict.title}. {verdict.cause or ''}"
        messages.warn(escape_control_characters(message.rstrip()))

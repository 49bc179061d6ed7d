"""Decides whether a stage with `keep_if_better` has improved its starting model, and whether more is needed.

A decision is stored in the stage's folder, so a resumed pipeline never takes it back.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from fairlead.apps.pipeline.markers import read_json
from fairlead.apps.pipeline.spec import PipelineStage
from fairlead.results.tracking import RunDirectory

if TYPE_CHECKING:
    from fairlead.results.diagnostics.outcome import Verdict
    from fairlead.results.diagnostics.standing import Standing

FILE_NAME = ".decision.json"


@dataclass(frozen=True, slots=True)
class Decision:
    is_better: bool
    is_worse: bool
    """A stage can be neither. Later stages then continue from it, but it does not replace a better model."""
    reason: str
    falls_short: bool
    """Whether the model that later stages continue from has not been shown to respond as the data prefer."""
    has_costly_gain: bool = False
    """Whether the stage was set aside for a side effect, although its held-out objective rose."""
    is_flawless: bool = False
    """Whether the stage did no harm, and left hardly any bad response that a later one could remove."""


def read_decision(run: Path) -> Decision | None:
    stored = read_json(run / FILE_NAME)
    return Decision(**stored) if stored else None


def settle_stage(stage: PipelineStage) -> Decision:
    """Return the decision on a finished stage, and make it if there is none yet."""
    if (decision := read_decision(stage.folder)) is not None:
        return decision

    from fairlead.results.diagnostics.outcome import read_verdict
    from fairlead.results.diagnostics.standing import measure_by_metric
    from fairlead.results.diagnostics.user_metric import read_record
    from fairlead.run.afterwards.feedback import measure_run

    start = Path(RunDirectory(stage.folder).read_recipe()["model"]["path"] or "")
    by_metric = measure_by_metric(read_record(stage.folder))
    # Only a test that a response passes or fails also says when the responses are good enough.
    standing = by_metric if by_metric is not None and by_metric.is_share else measure_run(stage.folder)
    decision = decide(read_verdict(stage.folder), standing, by_metric, has_fallback=start.parent == stage.home)
    RunDirectory(stage.folder).write_json(FILE_NAME, asdict(decision))
    return decision


def decide(
    verdict: Verdict, standing: Standing | None, by_metric: Standing | None = None, *, has_fallback: bool
) -> Decision:
    """Weigh a stage's responses and its own verdict. ``has_fallback`` says whether its start is an earlier stage.

    ``standing`` says whether the responses are good. The user's metric, if there is one, says whether they are better.
    """
    from fairlead.results.diagnostics.outcome import Result

    measure = by_metric or standing
    direction = measure.direction if measure else 0
    evidence = measure.describe() if measure and (direction or by_metric) else f"Its verdict is: {verdict.title}."

    # Imitation lowers its loss even if the labels are random, so only its responses can show a gain.
    figures = verdict.figures
    is_imitation = figures is not None and figures.metric == "loss" and by_metric is None

    # A model that has learned the task with a side effect is still the best start, unless an earlier stage has too.
    is_harmful = not verdict.is_usable and (has_fallback or direction <= 0)
    if is_harmful or direction < 0:
        has_risen = figures is not None and not is_imitation and figures.change.is_above(0)
        if by_metric is not None:
            has_risen = direction > 0
        return Decision(
            is_better=False,
            is_worse=True,
            reason=f"Its verdict is: {verdict.title}." if is_harmful else evidence,
            falls_short=standing is None or not standing.is_start_good,
            has_costly_gain=has_risen and direction >= 0,
        )

    has_gained = verdict.result in (Result.IMPROVED, Result.SPECIALISED) and not is_imitation
    if is_imitation and not direction:
        evidence = "Its responses are not measurably closer to the good ones."
    has_arrived = standing is not None and standing.is_model_good

    # This reads `measure` and not `standing`, because the user's score can rise even if the classifier finds no flaw.
    is_flawless = verdict.is_usable and measure is not None and measure.is_flawless
    return Decision(
        is_better=direction > 0 or has_gained,
        is_worse=False,
        reason=evidence,
        falls_short=not has_arrived,
        is_flawless=is_flawless,
    )


def describe_decision(decision: Decision) -> str:
    outcome = "kept" if decision.is_better else "set aside" if decision.is_worse else "no clear gain"
    return f"{outcome}. {decision.reason}"


def skip_worse_start(stage: PipelineStage) -> PipelineStage:
    """Return the stage with another starting model if its own was set aside: the model that that one began with."""
    start_run = next((stage.home / name for name in stage.upstream if _is_start(stage, name)), None)
    if start_run is None or (decision := read_decision(start_run)) is None or not decision.is_worse:
        return stage
    start = RunDirectory(start_run).read_recipe()["model"]["path"]
    return replace(stage, settings=stage.settings | {"model.path": start})


def _is_start(stage: PipelineStage, name: str) -> bool:
    return stage.settings.get("model.path") == str(stage.home / name)


def choose_chain(runs: Sequence[Path]) -> list[Path]:
    """Return the runs that have led to the best model, which is the last of them."""
    from fairlead.results.diagnostics.outcome import read_verdict

    decisions = {run: decision for run in runs if (decision := read_decision(run)) is not None}
    continued = [run for run in runs if run not in decisions or not decisions[run].is_worse]
    has_better = any(decision.is_better for decision in decisions.values())

    # The user already has a model without a gain. One with a gain and a side effect is worth more, with its verdict.
    if not has_better and (costly_chain := find_costly_chain(runs)):
        return costly_chain
    if not continued:
        return [runs[-1]]

    def qualifies(run: Path) -> bool:
        if run in decisions:
            return decisions[run].is_better or not has_better
        return read_verdict(run).is_usable

    final = next(filter(qualifies, reversed(continued)), continued[-1])
    return continued[: continued.index(final) + 1]


def find_costly_chain(runs: Sequence[Path]) -> list[Path]:
    """Return the runs that have led to the last model which was set aside despite a gain. There may be none."""
    continued: list[Path] = []
    chain: list[Path] = []
    for run in runs:
        decision = read_decision(run)
        if decision is None or not decision.is_worse:
            continued.append(run)
        elif decision.has_costly_gain:
            chain = [*continued, run]
    return chain


def list_fallbacks(chain: Sequence[Path]) -> list[list[Path]]:
    """Return the beginnings of a chain that end with a kept model which showed no harm, the longest first."""
    from fairlead.results.diagnostics.outcome import read_verdict

    def is_sound(run: Path) -> bool:
        decision = read_decision(run)
        return decision is not None and decision.is_better and read_verdict(run).is_usable

    return [list(chain[:length]) for length in range(len(chain) - 1, 0, -1) if is_sound(chain[length - 1])]

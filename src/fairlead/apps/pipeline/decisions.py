"""Decides whether a stage with `keep_if_better` has improved its starting model, and whether more is needed.

A decision is stored in the stage's folder, so a resumed pipeline never takes it back.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING

from fairlead.apps.pipeline.markers import read_json
from fairlead.apps.pipeline.spec import PipelineStage
from fairlead.results.tracking import RunDirectory

if TYPE_CHECKING:
    from fairlead.results.diagnostics.likeness import Likeness
    from fairlead.results.diagnostics.outcome import Verdict
    from fairlead.results.diagnostics.user_metric import MetricRecord

FILE_NAME = ".decision.json"


@dataclass(frozen=True, slots=True)
class Decision:
    is_better: bool
    is_worse: bool
    """A stage can be neither. Later stages then continue from it, but it does not replace a better model."""
    reason: str
    falls_short: bool
    """Whether the model that later stages continue from has not been shown to respond as the data prefer."""
    is_flawless: bool = False
    """Whether that model gives hardly any bad response that a later stage could remove."""


def read_decision(run: Path) -> Decision | None:
    stored = read_json(run / FILE_NAME)
    known = {each.name: stored[each.name] for each in fields(Decision) if each.name in stored}
    return Decision(**known) if stored else None


def read_likeness(run: Path) -> Likeness | None:
    from fairlead.results.diagnostics import damage

    return read_json(run / damage.FILE_NAME).get("likeness")


def settle_stage(stage: PipelineStage) -> Decision:
    """Return the decision on a finished stage, and make it if there is none yet."""
    if (decision := read_decision(stage.folder)) is not None:
        return decision

    from fairlead.results.diagnostics.outcome import read_verdict
    from fairlead.results.diagnostics.user_metric import read_record

    run = stage.folder
    decision = decide(read_verdict(run), read_likeness(run), read_record(run))
    RunDirectory(stage.folder).write_json(FILE_NAME, asdict(decision))
    return decision


def decide(verdict: Verdict, likeness: Likeness | None, metric: MetricRecord | None) -> Decision:
    """Compare the responses of a stage with those of its start, by the user's metric or else by their likeness.

    Damage does not count here, because a later stage may remove it. The `result` stage passes over a damaged model.
    """
    from fairlead.results.diagnostics.decision import GAINS
    from fairlead.results.diagnostics.likeness import rate_scores
    from fairlead.results.diagnostics.scored_pairs import compare_pairs
    from fairlead.results.diagnostics.user_metric import is_pass_or_fail

    metric = metric if metric is not None and metric["pairs"] else None
    if metric is not None:
        subject = f"On greedy and sampled responses, {metric['name']}"
        pairs = metric["pairs"]
        is_share = is_pass_or_fail(metric)
    elif likeness is not None:
        subject = "The likeness to the good responses"
        pairs = likeness["pairs"]
        is_share = True
    else:  # The user has switched the check off, or their goal is the run's own reward or demonstrations.
        reason = f"Its verdict is: {verdict.title}."
        return Decision(verdict.result in GAINS, not verdict.is_usable, reason, falls_short=True)

    # One of the two models must be chosen, and the higher mean is the better bet even if the lead is not measurable.
    comparison = compare_pairs(pairs)
    is_worse = comparison.after < comparison.before
    before, after = (format(each, ".0%" if is_share else ".3g") for each in (comparison.before, comparison.after))

    # Only a test that a response passes or fails also says when the responses are good enough.
    level = "unknown"
    if metric is not None and is_share:
        scores = [pair["score_before"] if is_worse else pair["score_after"] for pair in pairs]
        level = rate_scores(scores, [pair["prompt_hash"] for pair in pairs])
    elif likeness is not None:
        level = likeness["level_before"] if is_worse else likeness["level_after"]

    return Decision(
        is_better=comparison.after > comparison.before,
        is_worse=is_worse,
        reason=f"{subject} went from {before} to {after}.",
        falls_short=level in ("unknown", "poor"),
        is_flawless=is_share and level == "flawless",  # Any other score of the user's can always rise further.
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


def list_chains(runs: Sequence[Path]) -> list[list[Path]]:
    """Return for each model that could be the result the runs that have led to it. The best model comes first."""
    continued: list[Path] = []
    chains: list[list[Path]] = []
    for run in runs:
        decision = read_decision(run)
        if decision is None or not decision.is_worse:
            continued.append(run)
        if decision is None or decision.is_better:
            chains.append([*continued])

    # Each kept stage has beaten the one before it.
    return chains[::-1]

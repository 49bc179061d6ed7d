"""Says what became of each stage of a pipeline, in the same words for the report, the studio and the terminal."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any

from fairlead.results.diagnostics.runs import as_mapping, as_text, get_delivered_stage
from fairlead.results.report.run_files import read_json, read_recipe

KEPT = "kept"
SET_ASIDE = "set aside"


@dataclass(frozen=True, slots=True)
class StageOutcome:
    model: str
    """Whether the pipeline delivers the stage's model. It is empty until the pipeline has delivered one."""
    decision: str
    """How the stage compares with its own start, or why it was omitted. It is empty if nothing was decided."""


def describe_stages(home: Path, summary: Mapping[str, Any], names: Iterable[str]) -> dict[str, StageOutcome]:
    """Describe the named stages of the pipeline in ``home``, whose summary.json has the content ``summary``."""
    delivered = get_delivered_stage(summary)
    successors = _find_successors(home, delivered) if delivered else {}
    omissions = read_json(home / ".omitted.json")

    def describe(name: str) -> StageOutcome:
        stored = as_mapping(as_mapping(summary.get("stages")).get(name))
        if name in omissions or stored.get("status") == "omitted":
            return StageOutcome("Omitted", as_text(omissions.get(name)))

        decision = as_text(stored.get("decision")) or _read_decision(home / name)
        outcome, _, reason = decision.partition(". ")

        # A stage is "kept" if it is better than its own start, which does not make its model the result.
        rewording: dict[str, str] = {}
        if "model_stage" not in summary:
            model = ""
            rewording = {KEPT: "kept so far"}
        elif name == delivered:
            model = "Delivered after a repair" if summary.get("repaired") else "Delivered"
            rewording = {SET_ASIDE: "set aside at first"}
        elif name in successors:
            model = f"Trained further by {successors[name]}"
        else:
            model = "Not delivered"
            rewording = {KEPT: "better than its start"}

        outcome = rewording.get(outcome, outcome)
        return StageOutcome(model, outcome and f"{outcome.capitalize()}. {reason}".strip())

    return {name: describe(name) for name in names}


def describe_source(summary: Mapping[str, Any]) -> str:
    """Return where the model of a pipeline comes from, or an empty string for any other run."""
    stage = summary.get("model_stage")
    if not stage:
        return ""
    if summary.get("untrained"):
        return "your own model, unchanged"
    if summary.get("repaired"):
        return f"the repaired model of the stage {stage}"
    return f"the model of the stage {stage}"


def find_previous_stage(stage: Path) -> str | None:
    """Return the stage of the same pipeline from whose model a stage started, if there is one."""
    # The stored paths are compared with each other, because the pipeline may have been moved or renamed since.
    recipe = read_recipe(stage)
    start = PurePath(as_text(as_mapping(recipe.get("model")).get("path")))
    directory = PurePath(as_text(as_mapping(recipe.get("run")).get("directory")))
    is_stage = start.parent == directory and (stage.parent / "pipeline.yaml").is_file()
    return start.name if is_stage and start.name else None


def _find_successors(home: Path, delivered: str) -> dict[str, str]:
    """Map each stage that has led to the delivered model to the one that continued it."""
    successors: dict[str, str] = {}
    name = delivered
    while (previous := find_previous_stage(home / name)) and previous not in successors:
        successors[previous] = name
        name = previous
    return successors


def _read_decision(stage: Path) -> str:
    """The summary lists the decisions only when the pipeline has ended, which is after it has written its report."""
    decision = read_json(stage / ".decision.json")
    if not decision:
        return ""

    if decision.get("is_better"):
        outcome = KEPT
    elif decision.get("is_worse"):
        outcome = SET_ASIDE
    else:
        outcome = "no clear gain"
    return f"{outcome}. {as_text(decision.get('reason'))}"

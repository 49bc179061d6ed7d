"""Describes a plan: its stages, the reason for each, its objective, and the commands that would do the same."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.apps.pipeline.run import preview_objectives
from fairlead.apps.pipeline.spec import KEEP_IF_BETTER, read_pipeline
from fairlead.run.inputs.command import format_value
from fairlead.utils import system


def describe_plan(plan: Mapping[str, Any]) -> dict[str, Any]:
    """Return what the terminal and the studio show."""
    pipeline = read_pipeline(plan)
    about = plan["about"]
    objectives = preview_objectives(plan)
    stages: list[dict[str, str]] = []
    for stage in (stage for stage in pipeline.stages if stage.verb == "train"):
        settings = stage.settings | {"run.directory": str(pipeline.folder)}
        arguments = [f"{key}={format_value(value)}" for key, value in settings.items()]
        command = system.join_command(["fairlead", "train", str(stage.subject), *arguments])
        reason = about["reasons"].get(stage.name, "")
        objective = " ".join(objectives[stage.name])
        stages.append({"stage": stage.name, "reason": reason, "objective": objective, "command": command})
    return {"path": str(pipeline.folder), **{key: about[key] for key in ("model", "data", "notes")}, "stages": stages}


def format_plan(plan: Mapping[str, Any], *, in_full: bool = False) -> str:
    """``in_full`` adds each stage's objective and command to its reason."""
    described = describe_plan(plan)
    lines = [f"plan for {described['path']}", f"  model: {described['model']}", f"  data: {described['data']}"]
    lines += [f"  {note}" for note in described["notes"]]
    for number, stage in enumerate(described["stages"], 1):
        lines.append(f"{number}. {stage['reason']}")
        if in_full:
            lines += [f"   {stage['objective']}", f"   {stage['command']}"]
    if any(spec.get(KEEP_IF_BETTER) for spec in plan["stages"].values()):
        lines.append("A stage's model is kept only if it is better.")
    if in_full:
        lines.append("To change the plan, set method=NAME or STAGE.SETTING=VALUE (`fairlead docs align`).")
    return "\n".join(lines)

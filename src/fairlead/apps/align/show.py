"""Describes a plan: its stages, the reason for each, its objective, and the commands that would do the same."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.apps.pipeline.run import preview_objectives
from fairlead.apps.pipeline.spec import KEEP_IF_BETTER, read_pipeline
from fairlead.run.inputs.command import format_value
from fairlead.run.inputs.data import SplitCache
from fairlead.run.preview.gpus import Hardware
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


def cost_plan(
    plan: Mapping[str, Any], hardware: Hardware, splits: SplitCache | None = None
) -> tuple[list[dict[str, Any]], str]:
    """Return what each stage needs, as figures and as a table. ``splits`` are those that the plan has read."""
    from fairlead.apps.pipeline.preview import plan_stages
    from fairlead.run.preview.planner import Planner
    from fairlead.run.preview.table import describe_stage, format_plans

    stages = plan_stages(read_pipeline(plan), Planner(hardware, splits or {}))
    return list(map(describe_stage, stages)), format_plans(stages, hardware)


def format_plan(plan: Mapping[str, Any], *, with_commands: bool = False, with_objectives: bool = False) -> str:
    described = describe_plan(plan)
    lines = [f"plan for {described['path']}", f"  model: {described['model']}", f"  data: {described['data']}"]
    lines += [f"  {note}" for note in described["notes"]]
    for number, stage in enumerate(described["stages"], 1):
        lines.append(f"{number}. {stage['reason']}")
        if with_objectives:
            lines.append(f"   {stage['objective']}")
        if with_commands:
            lines.append(f"   {stage['command']}")
    if any(spec.get(KEEP_IF_BETTER) for spec in plan["stages"].values()):
        lines.append("A stage's model is kept only if it is better.")
    if with_commands:
        lines.append("To change the plan, set method=NAME or STAGE.SETTING=VALUE (`fairlead docs align`).")
    return "\n".join(lines)

"""The `align` command."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any

import typer
import yaml

from fairlead.apps.cli.finished import RequireGain, refuse_without_gain
from fairlead.apps.cli.output import AsJson, GpuName, Ranks, Verbose, print_result
from fairlead.run.preview.gpus import read_planned_hardware
from fairlead.run.start import freeze_imports
from fairlead.utils import messages
from fairlead.utils.files import refuse_overwrite


def align(
    settings: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KEY=VALUE",
            help="model.path=MODEL and data.path=FILE. Optionally method=NAME, sft=true or false, reward=REWARD, any "
            "setting for all stages, and STAGE.SETTING=VALUE for one.",
        ),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the plan without training.")] = False,
    gpu: GpuName = None,
    save_plan: Annotated[
        Path | None, typer.Option(help="Also write the plan to this file, to edit it and run it as a pipeline.")
    ] = None,
    ranks: Ranks = 1,
    require_gain: RequireGain = False,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Run all stages of RLHF on a model and one file of data.

    The data decide the stages. The result is a run with one verdict and one report. The same command resumes it.
    """
    from fairlead.apps.align.run import plan_alignment, run_plan
    from fairlead.apps.align.show import cost_plan, describe_plan, format_plan
    from fairlead.config.files import parse_override
    from fairlead.results.tracking import RunDirectory

    messages.show_details(verbose)
    hardware = read_planned_hardware(gpu, ranks, is_dry_run=dry_run)
    splits = {} if dry_run else None
    with freeze_imports():  # The plan reads the data first, and then imports transformers for the tokenizer.
        plan = plan_alignment(dict(map(parse_override, settings or [])), splits)
    if save_plan is not None:
        text = yaml.safe_dump(plan, sort_keys=False, allow_unicode=True)
        refuse_overwrite(save_plan, "--save-plan", is_own=lambda path: path.read_bytes() == text.encode())
        RunDirectory(save_plan.parent).write_text(save_plan.name, text)
    if dry_run:
        costs, table = cost_plan(plan, hardware, splits)
        text = messages.wrap(format_plan(plan, with_commands=True, with_objectives=verbose), sys.stdout)
        print_result(describe_plan(plan) | {"costs": costs, "pipeline": plan}, as_json, f"{text}\n\n{table}")
        return

    messages.log(f"{format_plan(plan, with_commands=verbose, with_objectives=verbose)}\n")
    summary = run_plan(plan, ranks=ranks)
    print_pipeline(Path(plan["directory"], plan["name"]), summary, as_json, is_brief=not verbose)
    if require_gain:
        refuse_without_gain(summary)


def print_pipeline(
    folder: Path, summary: dict[str, Any], as_json: bool, text: str = "", *, is_brief: bool = False
) -> None:
    """Print the result to stdout. If the pipeline has a verdict, print that and the next steps to stderr."""
    from fairlead.results.report.ending import format_brief_summary, format_run_summary

    print_result(summary, as_json, text or f"{folder}: finished")
    if "verdict" in summary and not as_json:
        ending = format_brief_summary(folder) if is_brief else format_run_summary(folder)
        messages.log(f"\n{ending}")

"""The arguments and output helpers that the commands share."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fairlead.utils import messages

if TYPE_CHECKING:
    from fairlead.config.resolve import ResolvedRecipe

Settings = Annotated[
    list[str] | None, typer.Argument(metavar="KEY=VALUE", help="Settings to override, for example seed=1.")
]
RunFolder = Annotated[Path, typer.Argument(help="A run directory.")]
GpuName = Annotated[
    str | None, typer.Option("--gpu", help="Make the plan for this card, such as H100, A100, RTX4090, L4 or T4.")
]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
Ranks = Annotated[int, typer.Option(min=1, help="Number of GPUs that train each stage together.")]
Verbose = Annotated[bool, typer.Option("--verbose", "-v", help="Also show the details that go to train.log.")]
Seed = Annotated[int, typer.Option(help="Random seed.")]
Device = Annotated[str, typer.Option(help="Device to run on: auto, cpu, cuda or mps.")]
NumPrompts = Annotated[int, typer.Option(help="Number of prompts to use.")]
MaxNewTokens = Annotated[
    int | None, typer.Option(help="Maximum length of a response, in tokens. Default: the run's, or else 64.")
]
Temperature = Annotated[
    float | None, typer.Option(help="Sampling temperature; 0 is greedy. Default: 1, or 0 for `train.metric`.")
]
JudgeModel = Annotated[
    str | None, typer.Option(help="Name of the judge model on its server. Default: the first one listed.")
]
JudgePrompt = Annotated[
    Path | None, typer.Option(help="File with the judge's prompt, using the placeholders $prompt, $a and $b.")
]


def split_settings(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Return the models and the `key=value` settings among a command's arguments. A folder's name may have a `=`."""
    settings = [each for each in arguments if re.match(r"[\w.]+=", each) and not os.path.exists(each)]
    return [each for each in arguments if each not in settings], settings


def print_result(value: Any, as_json: bool, text: str) -> None:
    """Print a command's result to stdout: ``value`` as JSON, or else ``text``."""
    # If stdout is unbuffered, a second write would fail once a reader such as `head` has closed the pipe.
    sys.stdout.write((json.dumps(value, indent=2, default=str) if as_json else text) + "\n")


def format_data_kind(kind: dict[str, Any]) -> str:
    """Format one entry of `fairlead prepare --list`."""
    restriction = " (research only)" if kind["research_only"] else ""
    options = [
        f"    {option['name']}={_format_value(option['default'])}  {option['help']}" for option in kind["options"]
    ]
    return "\n".join(
        [
            f"{kind['name']}: {kind['about']}",
            f"  {kind['source'] or ('generated locally' if kind['made_here'] else 'your own files')}",
            f"  licence: {kind['licence']}{restriction}",
            *options,
            "",
        ]
    )


def format_settings(settings: dict[str, Any]) -> str:
    """Format settings as indented `key: value` lines."""
    return "".join(f"  {key}: {_format_value(value)}\n" for key, value in settings.items())


def print_resolved(resolved: ResolvedRecipe, as_json: bool) -> None:
    """Print every setting of a recipe with its value and its origin, and then the objective that they amount to."""
    from fairlead.config.resolve import flatten
    from fairlead.run.interventions.catalog import choose_interventions, warn_of_obstacles
    from fairlead.run.interventions.objective import preview_job, preview_objective

    flat = flatten({name: section for name, section in resolved.as_dict().items() if name != "auto"})
    job = preview_job(resolved)
    objective = preview_objective(job)
    if as_json:
        entries = {key: {"value": value, "from": resolved.origins.get(key, "default")} for key, value in flat.items()}
        entries["train.interventions"] |= {"chosen": choose_interventions(job), "objective": objective}
        print_result(entries, True, "")
        return
    lines = {key: f"{key}: {_format_value(value)}" for key, value in flat.items()}
    width = max(len(line) for line in lines.values() if len(line) < 60)
    annotated = {key: f"{line:<{width}}  # {resolved.origins.get(key, 'default')}" for key, line in lines.items()}
    # Scripts read each line as a setting, so the objective goes into the comment of the last one.
    last_line = f"{annotated.pop('train.interventions')}. {' '.join(objective)}"
    print_result(None, False, "\n".join([*annotated.values(), last_line]))
    for warning in (*resolved.warnings, *warn_of_obstacles(job)):
        messages.warn(f"warning: {warning}")


def _format_value(value: Any) -> str:
    """Format a value as it is written in a recipe or after `key=`."""
    return value if isinstance(value, str) else json.dumps(value, default=str)


def get_rank() -> int:
    """Return this process's rank under torchrun or accelerate, or 0."""
    return int(os.environ.get("RANK", "0"))

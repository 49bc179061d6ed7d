"""Formats the summaries that are printed in the terminal after training and after an evaluation."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

from fairlead.images.markers import hide_markers
from fairlead.results.diagnostics.comparison import compare
from fairlead.results.diagnostics.numbers import duration, number
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.results.diagnostics.runs import Row, Run, as_mapping, as_text, finite, get_total_seconds, read_run
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.results.report.samples import extract_prompts
from fairlead.results.tracking.phases import PREFIX
from fairlead.utils import system
from fairlead.utils.sanitize import escape_control_characters

MAX_RESPONSE_CHARACTERS = 300
"""The maximum number of characters that are shown of a response."""


def format_run_summary(folder: Path, width: int | None = None) -> str:
    """Summarise a finished run: its model, its verdict, a response before and after, and the next commands.

    ``width`` defaults to the width of the terminal.
    """
    run = read_run(folder)
    parts = [
        "\n".join(part)
        for part in (
            _format_model(run),
            _format_verdict(run),
            _format_samples(run, _resolve_width(width)),
            _format_next_commands(run),
        )
    ]
    return "\n\n".join(part for part in parts if part)


def format_evaluation_summary(folders: Sequence[Path], width: int | None = None) -> str:
    """Show how the reference and each evaluated model respond to one prompt. Return "" if there are no responses."""
    runs = [run for run in map(read_run, folders) if run.responses]
    if not runs:
        return ""
    run = runs[0]
    prompt = as_text(run.responses[0].get("prompt"))
    rows = [(run.name, _format_response(run.responses[0]))]
    if run.before and (changes := compare(run.before, run).changes):
        different = [c for c in changes if c.before.get("response") != c.after.get("response")] or changes
        change = different[len(different) // 2]  # The median gain.
        prompt = change.prompt
        rows = [(run.before.name, _format_response(change.before)), (run.name, _format_response(change.after))]
    for other in runs[1:]:
        same = [row for row in other.responses if as_text(row.get("prompt")) == prompt]
        rows += [(other.name, _format_response(row)) for row in same[:1]]
    rows = [("prompt", hide_markers(prompt)), *rows]
    command = f"fairlead report {' '.join(system.quote(str(run.path)) for run in runs)}"
    return "\n".join([*_align_rows(rows, _resolve_width(width)), "", f"all responses: {command}"])


def _resolve_width(width: int | None) -> int:
    return min(width or shutil.get_terminal_size((100, 24)).columns, 120)


def _align_rows(rows: Sequence[tuple[str, str]], width: int) -> Iterator[str]:
    """Yield the lines of (label, text) rows, with the texts wrapped and aligned."""
    indent = max(len(label) for label, _ in rows) + 2
    for label, text in rows:
        lines = textwrap.wrap(" ".join(escape_control_characters(text).split()) or "(empty)", max(width - indent, 40))
        yield from (f"{'' if index else label:<{indent}}{line}" for index, line in enumerate(lines))


def _format_model(run: Run) -> Iterator[str]:
    end = run.end
    seconds = get_total_seconds(run.summary) or end["seconds"]
    yield f"{run.path}: {number(end['steps'])} steps in {duration(seconds)}"
    yield from _format_phases(run)
    yield f"model: {run.path / 'model'}"
    if (best := _find_best_run(run)) != run.path:
        yield f"recommended model: {best / 'model'}"
    if Verdict.from_summary(run.summary).replaces_last:
        yield f"last weights: {run.path / 'last' / 'model'}"


def _format_phases(run: Run) -> Iterator[str]:
    """Yield the phases that took at least a hundredth of the time, the longest first."""
    shares = {
        name.removeprefix(PREFIX): finite(as_mapping(estimate).get("mean")) or 0.0
        for name, estimate in as_mapping(run.summary.get("metrics")).items()
        if name.startswith(PREFIX)
    }
    if phases := [phase for phase in sorted(shares, key=lambda each: -shares[each]) if shares[phase] >= 0.01]:
        listed = ", ".join(f"{phase} {shares[phase]:.0%}" for phase in phases)
        yield f"time: {listed}"


def _find_best_run(run: Run) -> Path:
    """Return `best/` if the run's own model is over-optimised or damaged, and `best/` is not the starting model."""
    return run.path / "best" if Verdict.from_summary(run.summary).recommends_best else run.path


def _format_verdict(run: Run) -> Iterator[str]:
    if verdict := as_mapping(run.summary.get("verdict")):
        yield escape_control_characters(format_verdict(verdict))


def _format_samples(run: Run, width: int) -> Iterator[str]:
    """Yield one prompt with its responses at the first and the last step, preferring a prompt whose response
    changed.
    """
    if Verdict.from_summary(run.summary).replaces_last:  # The last preview is not from the saved model.
        return
    steps = sorted({int(step) for row in run.samples if (step := finite(row.get("step"))) is not None})
    by_step = {step: {as_text(r.get("prompt")): r for r in run.samples if r.get("step") == step} for step in steps}
    first, last = (by_step[steps[0]], by_step[steps[-1]]) if steps else ({}, {})
    prompts = extract_prompts(list(last.values()))
    both = [prompt for prompt in last if prompt in first] if len(steps) > 1 else []
    changed = [prompt for prompt in both if first[prompt].get("response") != last[prompt].get("response")]
    for prompt in (changed or both or [*last])[:1]:
        rows = [("prompt", hide_markers(prompts[prompt]))]
        rows += [(_label_step(steps[0]), _format_response(first[prompt]))] if prompt in both else []
        rows += [(_label_step(steps[-1]), _format_response(last[prompt]))]
        yield from _align_rows(rows, width)


def _label_step(step: int) -> str:
    return f"after step {number(step)}" if step else "before training"


def _format_response(row: Row) -> str:
    text = as_text(row.get("response"))
    return text[:MAX_RESPONSE_CHARACTERS] + (
        " ..." if len(text) > MAX_RESPONSE_CHARACTERS or row.get("finished") is False else ""
    )


def _format_next_commands(run: Run) -> Iterator[str]:
    """Yield the commands that a user is likely to run next."""
    path = system.quote(str(_find_best_run(run)))
    has_own_data = bool(as_mapping(as_mapping(run.manifest.get("data")).get("eval")).get("kept"))
    if run.algorithm.startswith("reward"):
        option = "" if has_own_data else " --pairs FILE"
        commands = [(f"fairlead evaluate {path}{option}", "measure its accuracy, and probe what it rewards")]
    else:
        option = "" if has_own_data else " --prompts FILE"
        commands = [
            (f"fairlead chat {path}", "chat with the model"),
            (f"fairlead evaluate {path}{option}", "compare its responses with the starting model's"),
        ]
    report = f"fairlead report {system.quote(str(run.path))}"
    commands.append((report, "write an HTML report with curves and responses"))
    if (run.path / "model" / "adapter_config.json").is_file():
        merged = system.quote(str(run.path.with_name(f"{run.path.name}-merged")))
        commands.append((f"fairlead merge {path} --out {merged}", "merge the adapter into the base model"))
    commands = [entry for entry in commands if entry[0] != as_mapping(run.summary.get("verdict")).get("next")]
    width = max(len(command) for command, _ in commands)
    yield "next:"
    yield from (f"  {command:<{width}}  {description}" for command, description in commands)

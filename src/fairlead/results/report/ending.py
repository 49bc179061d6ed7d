"""Formats the summaries that are printed in the terminal after training and after an evaluation."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

from fairlead.images.markers import hide_markers
from fairlead.results.diagnostics import damage
from fairlead.results.diagnostics.causes import format_agent_option
from fairlead.results.diagnostics.changes import build_example
from fairlead.results.diagnostics.comparison import compare
from fairlead.results.diagnostics.numbers import duration, number
from fairlead.results.diagnostics.outcome import Verdict, read_verdict
from fairlead.results.diagnostics.responses import format_episode
from fairlead.results.diagnostics.runs import (
    Row,
    Run,
    as_list,
    as_mapping,
    as_text,
    finite,
    get_total_seconds,
    read_run,
)
from fairlead.results.diagnostics.voting import format_vote_command, offers_votes
from fairlead.results.diagnostics.wording import format_brief_verdict, format_verdict
from fairlead.results.report.episodes import describe_rates, list_rounds
from fairlead.results.report.samples import extract_prompts
from fairlead.results.report.stages import describe_source
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.phases import PREFIX
from fairlead.utils import system
from fairlead.utils.sanitize import escape_control_characters

MAX_RESPONSE_CHARACTERS = 300
"""The maximum number of characters that are shown of a response."""

_FALLBACK_TERMINAL_SIZE = (120, 24)
_MAX_LINE_WIDTH = 120
_MIN_TEXT_WIDTH = 40
_MIN_PHASE_SHARE = 0.01


def format_run_summary(folder: Path, width: int | None = None) -> str:
    """Summarise a finished run: its model, its verdict, a response before and after, and the next commands.

    ``width`` defaults to the width of the terminal.
    """
    run = read_run(folder)
    sections = (
        _format_model(run),
        _format_verdict(run),
        _format_episodes(run),
        _format_samples(run, _resolve_width(width)),
        _format_next_commands(run, width or _resolve_width(width)),
    )
    paragraphs = ["\n".join(lines) for lines in sections]
    return "\n\n".join(paragraph for paragraph in paragraphs if paragraph)


def format_brief_summary(folder: Path) -> str:
    """Summarise a pipeline's result: its time, its verdict, two examples and the next command."""
    run = read_run(folder)
    verdict = format_brief_verdict(as_mapping(run.summary.get("verdict")), _list_changed_responses(folder))
    lines = [*_format_model(run), escape_control_characters(verdict), *_format_episodes(run)]
    is_suggested = Verdict.from_summary(run.summary).next == format_vote_command(folder)
    if offers_votes(run.recipe, run.manifest, run.summary) and not is_suggested:
        lines.append(f"  Judge it yourself: {format_vote_command(folder)}")
    return "\n".join(lines)


def _list_changed_responses(folder: Path) -> list[Row]:
    """Return the greedy responses that training has changed. Those to held-out prompts come first."""
    if not (folder / damage.FILE_NAME).is_file():
        return []
    record = RunDirectory(folder).read_json(damage.FILE_NAME)
    pairs = zip(*(record[side].get(damage.GREEDY, []) for side in ("start", "model")), strict=True)
    return [build_example(before, after) for before, after in pairs if before["checksum"] != after["checksum"]]


def format_evaluation_summary(folders: Sequence[Path], width: int | None = None) -> str:
    """Show how the reference and each evaluated model respond to one prompt. Return "" if there are no responses."""
    runs = [run for run in map(read_run, folders) if run.responses]
    if not runs:
        return ""

    prompt, responses = _choose_example(runs[0])
    rows = [("prompt", hide_markers(prompt)), *responses]
    for other in runs[1:]:
        matches = [row for row in other.responses if as_text(row.get("prompt")) == prompt]
        if matches:
            rows.append((other.name, _format_response(matches[0])))

    paths = " ".join(system.quote(str(run.path)) for run in runs)
    lines = _align_rows(rows, _resolve_width(width))
    return "\n".join([*lines, "", f"all responses: fairlead report {paths}"])


def _choose_example(run: Run) -> tuple[str, list[tuple[str, str]]]:
    """Return a prompt of the evaluation, and (model name, response) for the reference, if any, and for the run."""
    reference = run.before
    changes = compare(reference, run).changes if reference else ()
    if not reference or not changes:
        first = run.responses[0]
        return as_text(first.get("prompt")), [(run.name, _format_response(first))]

    different = [change for change in changes if change.before.get("response") != change.after.get("response")]
    candidates = different or changes
    median = candidates[len(candidates) // 2]  # This prompt has the median gain.
    responses = [(reference.name, _format_response(median.before)), (run.name, _format_response(median.after))]
    return median.prompt, responses


def _resolve_width(width: int | None) -> int:
    width = width or shutil.get_terminal_size(_FALLBACK_TERMINAL_SIZE).columns
    return min(width, _MAX_LINE_WIDTH)


def _align_rows(rows: Sequence[tuple[str, str]], width: int) -> Iterator[str]:
    """Yield the lines of (label, text) rows, with the texts wrapped and aligned."""
    indent = max(len(label) for label, _ in rows) + 2
    text_width = max(width - indent, _MIN_TEXT_WIDTH)
    for label, text in rows:
        single_line = " ".join(escape_control_characters(text).split())
        for index, line in enumerate(textwrap.wrap(single_line or "(empty)", text_width)):
            prefix = label if index == 0 else ""
            yield prefix.ljust(indent) + line


def _format_model(run: Run) -> Iterator[str]:
    end = run.end
    seconds = get_total_seconds(run.summary) or end["seconds"]
    if stages := as_mapping(run.summary.get("stages")):
        trained = [name for name, each in stages.items() if each["verb"] == "train" and each["status"] != "omitted"]
        is_obvious = len(trained) == 1 and not run.has_other_weights
        source = "" if is_obvious else describe_source(run.summary)
        yield f"{run.path}: {', '.join(trained)} in {duration(seconds)}{source and f'; it delivers {source}'}"
    else:
        yield f"{run.path}: {number(end['steps'])} steps in {duration(seconds)}"
        yield from _format_phases(run)

    yield f"model: {run.path / 'model'}"
    best = _find_best_run(run)
    if best != run.path:
        yield f"recommended model: {best / 'model'}"
    if (run.path / "report.html").is_file():
        yield f"report: {run.path / 'report.html'}"


def _format_phases(run: Run) -> Iterator[str]:
    """Yield the phases that took at least a hundredth of the time, the longest first."""
    shares: dict[str, float] = {}
    for name, estimate in as_mapping(run.summary.get("metrics")).items():
        if name.startswith(PREFIX):
            shares[name.removeprefix(PREFIX)] = finite(as_mapping(estimate).get("mean")) or 0.0

    phases = [phase for phase, share in shares.items() if share >= _MIN_PHASE_SHARE]
    phases.sort(key=lambda phase: -shares[phase])
    if phases:
        listed = ", ".join(f"{phase} {shares[phase]:.0%}" for phase in phases)
        yield f"time: {listed}"


def _find_best_run(run: Run) -> Path:
    """Return `best/` if the run's own model is over-optimised or damaged, and `best/` is not the starting model."""
    return run.trained_in / "best" if Verdict.from_summary(run.summary).recommends_best else run.path


def _format_verdict(run: Run) -> Iterator[str]:
    verdict = as_mapping(run.summary.get("verdict"))
    if verdict:
        yield escape_control_characters(format_verdict(verdict))


def _format_episodes(run: Run) -> Iterator[str]:
    trained = run if run.trained_in == run.path else read_run(run.trained_in)
    if rates := describe_rates(trained):
        yield rates
        if list_rounds(run):
            yield f"  Read the worst episodes: fairlead episodes {system.quote(str(run.path))}"


def _format_samples(run: Run, width: int) -> Iterator[str]:
    """Yield one prompt with its responses at the first and the last step.

    A prompt whose response changed is preferred.
    """
    saved = Verdict.from_summary(run.summary).selection
    if saved is not None and (saved.step, saved.scale) != (run.end["steps"], 1):
        return  # The last preview is not from the saved model.

    if run.trained_in != run.path:  # The previews begin with the last stage, and not with the user's model.
        return

    logged_steps = [finite(row.get("step")) for row in run.samples]
    steps = sorted({int(step) for step in logged_steps if step is not None})
    if not steps:
        return
    first = _index_samples_by_prompt(run, steps[0]) if len(steps) > 1 else {}
    last = _index_samples_by_prompt(run, steps[-1])
    if not last:
        return

    shared = [prompt for prompt in last if prompt in first]
    changed = [prompt for prompt in shared if first[prompt].get("response") != last[prompt].get("response")]
    candidates = changed or shared or list(last)
    prompt = candidates[0]

    display_text = extract_prompts(list(last.values()))
    rows = [("prompt", hide_markers(display_text[prompt]))]
    if prompt in first:
        rows.append((_label_step(steps[0]), _format_response(first[prompt])))
    rows.append((_label_step(steps[-1]), _format_response(last[prompt])))
    yield from _align_rows(rows, width)


def _index_samples_by_prompt(run: Run, step: int) -> dict[str, Row]:
    return {as_text(row.get("prompt")): row for row in run.samples if row.get("step") == step}


def _label_step(step: int) -> str:
    return f"after step {number(step)}" if step else "before training"


def _format_response(row: Row) -> str:
    text = format_episode(as_list(as_mapping(row.get("episode")).get("messages"))) or as_text(row.get("response"))
    if len(text) > MAX_RESPONSE_CHARACTERS or row.get("finished") is False:
        return f"{text[:MAX_RESPONSE_CHARACTERS]} ..."
    return text


def _format_next_commands(run: Run, line_width: int) -> Iterator[str]:
    """Yield the commands that a user is likely to run next."""
    path = system.quote(str(_find_best_run(run)))
    eval_data = as_mapping(as_mapping(run.manifest.get("data")).get("eval"))
    # `evaluate` reads the held-out rows from the run's file, which rows that were passed in memory do not have.
    has_eval_data = bool(eval_data.get("kept")) and as_mapping(run.recipe.get("data")).get("path", "") is not None

    if run.algorithm.startswith("reward"):
        option = "" if has_eval_data else " --pairs FILE"
        commands = [(f"fairlead evaluate {path}{option}", "measure its accuracy, and probe what it rewards")]
    else:
        option = ("" if has_eval_data else " --prompts FILE") + format_agent_option(run)
        commands = [
            (f"fairlead chat {path}", "chat with the model"),
            (f"fairlead evaluate {path}{option}", "compare its responses with the starting model's"),
        ]
        if offers_votes(run.recipe, run.manifest, run.summary):
            commands.append((format_vote_command(_find_best_run(run)), "judge it yourself in a few blind votes"))

    if not (run.path / "report.html").is_file():
        commands.append(
            (f"fairlead report {system.quote(str(run.path))}", "write an HTML report with curves and responses")
        )
    if (run.path / "model" / "adapter_config.json").is_file() and read_verdict(_find_best_run(run)).is_usable:
        merged = system.quote(str(run.path.with_name(f"{run.path.name}-merged")))
        commands.append((f"fairlead merge {path} --out {merged}", "merge the adapter into the base model"))

    verdict_command = Verdict.from_summary(run.summary).next
    commands = [(command, description) for command, description in commands if command != verdict_command]

    width = max(len(command) for command, _ in commands)
    rows = [f"  {command:<{width}}  {description}" for command, description in commands]
    yield "next:"
    yield from rows if max(map(len, rows)) <= line_width else (f"  {command}" for command, _ in commands)

"""Reads the responses that a run generated during training, and in the check at its end."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from fairlead.apps.studio.run_files import find_trained_stage, iter_rows
from fairlead.errors import ConfigError
from fairlead.images.markers import hide_markers
from fairlead.images.store import list_thumbnails
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.diagnostics.responses import format_episode
from fairlead.results.diagnostics.runs import Row, as_list, as_mapping, as_text, finite
from fairlead.results.report.run_files import read_checked_responses
from fairlead.results.report.samples import extract_prompts
from fairlead.results.report.stages import find_previous_stage
from fairlead.utils.sanitize import escape_control_characters

FILES = {"previews": "samples.jsonl", "watched": "eval_prompts.jsonl"}
ROLLOUTS = "rollouts"
MAX_ROWS = 1024
"""The page groups, sorts and searches this many responses. An automatic round has at most 512."""
MAX_EXAMPLES = 24


def read_responses(run: Path, source: str | None = None, step: int | None = None) -> dict[str, Any]:
    """Return the responses of one source at one step, and the steps that each source has.

    The sources are `previews`, `watched` (the `eval_prompts` of an online algorithm) and `rollouts`, for which
    ``step`` is the number of a round. The default is the last step of the first source that the run has. A row includes
    the response to the same prompt at the first step as ``first``, if the source repeats its prompts.
    """
    run = find_trained_stage(run)  # The result of a pipeline leaves the rollouts in the stage that trained it.
    by_source = {name: _group_by_step(run / file) for name, file in FILES.items()}
    rounds = {int(path.parent.name): path for path in run.glob("rounds/*/scored.jsonl") if path.parent.name.isdecimal()}
    steps = {name: sorted(by_step) for name, by_step in {**by_source, ROLLOUTS: rounds}.items() if by_step}
    if not steps:
        return {"steps": {}, "source": None, "step": None, "rows": []}
    source = source or next(iter(steps))
    if source not in steps:
        raise ConfigError(f"{run.name} has no samples of the kind {source!r}", hint=f"choose {' or '.join(steps)}")
    step = steps[source][-1] if step is None else step
    if step not in steps[source]:
        raise ConfigError(f"{run.name} has no {source} at step {step}", hint=f"the last step is {steps[source][-1]}")

    rows: list[dict[str, Any]]
    if source == ROLLOUTS:
        remaining = iter_rows(rounds[step])
        rollouts = list(islice(remaining, MAX_ROWS))
        num_omitted = sum(1 for _ in remaining)
        rows = [{"prompt": escape_control_characters(as_text(row.get("prompt"))), **_describe(row)} for row in rollouts]
    else:
        by_step = by_source[source]
        num_omitted = len(by_step[step][MAX_ROWS:])
        first_step = steps[source][0]
        first = {as_text(row.get("prompt")): _describe(row) for row in by_step[first_step] if step != first_step}
        prompts = extract_prompts(by_step[step])
        rows = [
            {
                "prompt": escape_control_characters(prompts[key := as_text(row.get("prompt"))]),
                **_describe(row),
                "first": first.get(key),
            }
            for row in by_step[step][:MAX_ROWS]
        ]
        rows = list({repr(row): row for row in rows}.values())  # Earlier versions previewed a prompt once per pair.

    groups: dict[str, int] = {}
    for row in rows:
        prompt = row["prompt"]
        if prompt not in groups and (images := list_thumbnails(prompt)):  # A group shows those of its first row.
            row["images"] = images
        row |= {"group": groups.setdefault(prompt, len(groups)), "prompt": hide_markers(prompt)}
    position = {"steps": steps, "source": source, "step": step, "previous_stage": find_previous_stage(run)}
    return position | {"rows": rows, "omitted": num_omitted}


def list_examples(run: Path) -> list[Row]:
    """Return responses before and after training to different prompts. Those that have changed come first."""
    before, after = _read_greedy_responses(run)
    rows = [{"prompt": prompt, "responses": [before[prompt], after[prompt]]} for prompt in after if prompt in before]
    return _put_differences_first(rows)


def list_shared_responses(runs: Sequence[Path]) -> list[Row]:
    """Return the responses of several runs to the prompts that they all have. Those that differ come first."""
    by_run = [_read_greedy_responses(run)[1] for run in runs]
    shared = [prompt for prompt in by_run[0] if all(prompt in responses for responses in by_run)]
    return _put_differences_first([{"prompt": each, "responses": [run[each] for run in by_run]} for each in shared])


def _put_differences_first(rows: Sequence[Row]) -> list[Row]:
    ordered = sorted(rows, key=lambda row: len({each["response"] for each in row["responses"]}) == 1)[:MAX_EXAMPLES]
    return [
        {
            **row,
            "prompt": escape_control_characters(hide_markers(row["prompt"])),
            "images": list_thumbnails(row["prompt"]),
        }
        for row in ordered
    ]


def _read_greedy_responses(run: Path) -> tuple[dict[str, Row], dict[str, Row]]:
    """Return the responses of the starting model and of the saved one, by prompt.

    A run whose responses were not checked has only its previews, as far as they are from those models.
    """
    before, after = ({key: _describe(row) for key, row in side.items()} for side in read_checked_responses(run))
    if after:
        return before, after

    by_step = _group_by_step(run / FILES["previews"])

    def read_step(step: int) -> dict[str, Row]:
        prompts = extract_prompts(by_step.get(step, []))
        return {prompts[as_text(row.get("prompt"))]: _describe(row) for row in by_step.get(step, [])}

    saved = read_verdict(run).selection
    if saved is not None and saved.scale != 1:
        return {}, {}
    step = max(by_step, default=0) if saved is None else saved.step
    is_own_start = find_trained_stage(run) == run  # A pipeline's previews begin with its last stage.
    return read_step(0) if step and is_own_start else {}, read_step(step)


def _group_by_step(path: Path) -> dict[int, list[Row]]:
    groups: dict[int, list[Row]] = {}
    for row in iter_rows(path):
        if isinstance(row.get("step"), int):
            groups.setdefault(row["step"], []).append(row)
    return groups


def _describe(row: Row) -> Row:
    messages = as_list(as_mapping(row.get("episode")).get("messages"))
    return {
        "response": escape_control_characters(format_episode(messages) or as_text(row.get("response"))),
        "finished": row.get("finished") is not False,
        "score": finite(row.get("score")),
    }

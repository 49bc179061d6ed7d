"""Formats the plans of a command's stages as one table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from fairlead.run.cost.show import format_roughly, list_uncounted
from fairlead.run.interventions.catalog import Job
from fairlead.run.memory.show import format_bytes, is_upper_bound, list_remarks
from fairlead.run.preview.gpu_time import FAST, SLOW
from fairlead.run.preview.gpus import Hardware
from fairlead.run.preview.planner import StagePlan, Work

TITLES = ("stage", "steps", "tokens", "length limit", "peak memory", "disk", "time")
OPTIONAL_MARK = "*"


def describe_stage(plan: StagePlan) -> dict[str, Any]:
    """Return the figures of a stage's row, for `--json`."""
    return {
        "stage": plan.name,
        "is_optional": plan.is_optional,
        "max_length": plan.recipe.data.max_length,
        "peak_bytes": plan.memory.peak_bytes,
        "fits": plan.memory.peak_bytes <= plan.memory.free,
        **(asdict(plan.work) if plan.work else {}),
    }


def format_plans(plans: Sequence[StagePlan], hardware: Hardware) -> str:
    rows = [TITLES, *map(_format_row, plans)]
    columns = [column for column in zip(*rows, strict=True) if any(column[1:])]
    widths = [max(map(len, column)) for column in columns]
    lines = [f"on {_describe_hardware(plans[0], hardware)}, with {format_bytes(plans[0].memory.free)} free"]
    for first, *others in zip(*columns, strict=True):
        lines.append("  ".join([first.ljust(widths[0]), *map(str.rjust, others, widths[1:])]).rstrip())
    return "\n".join([*lines, *_sum_up(plans), *_list_notes(plans), *_explain_time(plans)])


def _describe_hardware(plan: StagePlan, hardware: Hardware) -> str:
    count = "one" if hardware.num_gpus == 1 else f"each of {hardware.num_gpus}"
    if hardware.gpu is not None:
        return f"{count} {hardware.gpu.name}"
    if hardware.gpu_bytes is not None:
        return f"{count} {format_bytes(hardware.gpu_bytes)} GPU{'s' if hardware.num_gpus > 1 else ''}"
    return f"this machine ({plan.memory.device})"


def _format_row(plan: StagePlan) -> tuple[str, ...]:
    name = plan.name + (OPTIONAL_MARK if plan.is_optional else "")
    length = f"{plan.recipe.data.max_length:,}"
    memory = format_bytes(plan.memory.peak_bytes)
    if is_upper_bound(plan.memory):
        memory = f"at most {memory}"

    work = plan.work
    if work is None:
        return name, "", "", length, memory, "", ""

    tokens = _format_count(work.num_tokens)
    if Job(plan.recipe).is_online:  # Its responses are counted at their length limit.
        tokens = f"up to {tokens}"
    return name, f"{work.num_steps:,}", tokens, length, memory, format_bytes(work.disk_bytes), _format_time([work])


def _format_count(number: int) -> str:
    rounded = float(f"{number:.3g}")
    for size, suffix in ((1e9, "B"), (1e6, "M"), (1e3, "k")):
        if rounded >= size:
            return f"{rounded / size:g}{suffix}"
    return str(number)


def _format_time(works: Sequence[Work]) -> str:
    ranges = [work.seconds for work in works if work.seconds is not None]
    return " to ".join(format_roughly(sum(end)) for end in zip(*ranges, strict=True))


def _sum_up(plans: Sequence[StagePlan]) -> list[str]:
    works = [plan.work for plan in plans if plan.work is not None]
    certain = [plan.work for plan in plans if plan.work is not None and not plan.is_optional]
    lines: list[str] = []
    if len(works) == len(plans) > 1:
        disk = f"up to {format_bytes(sum(work.disk_bytes for work in works))} of disk space"
        lines.append(f"all stages: {', and '.join(filter(None, [_format_time(works), disk]))}")
    if any(plan.is_optional for plan in plans):
        time = _format_time(certain) if len(works) == len(plans) else ""
        footnote = f"{OPTIONAL_MARK} may be omitted"
        if time:
            footnote += f"; the other stages take {time}"
        lines.append(footnote)
    return lines


def _list_notes(plans: Sequence[StagePlan]) -> list[str]:
    """Give a note that several stages have only once."""
    stages_by_note: dict[str, list[str]] = {}
    for plan in plans:
        for note in (*list_remarks(plan.memory), *plan.notes):
            stages_by_note.setdefault(note, []).append(plan.name)
    if len(plans) == 1:
        return list(stages_by_note)
    return [f"{', '.join(dict.fromkeys(names))}: {note}" for note, names in stages_by_note.items()]


def _explain_time(plans: Sequence[StagePlan]) -> list[str]:
    works = [plan.work for plan in plans if plan.work is not None]
    if not works:
        return []
    if works[0].seconds is None:
        return ["For the time, name a card, as in --gpu H100."]

    shares = f"{SLOW.matmul_share:.0%} to {FAST.matmul_share:.0%}"
    text = f"The times assume that matmuls reach {shares} of the card's peak, which has not been measured."
    uncounted = dict.fromkeys(part for plan in plans for part in list_uncounted(Job(plan.recipe)))
    if uncounted:
        text += f" They leave out {' and '.join(uncounted)}."
    return [text]

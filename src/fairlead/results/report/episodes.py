"""Reads the episodes that a run has sampled, to show how often they went wrong, and the worst of them."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from pathlib import Path

from fairlead.errors import RunError
from fairlead.results.diagnostics.numbers import number
from fairlead.results.diagnostics.responses import format_episode
from fairlead.results.diagnostics.runs import Row, Run, as_list, as_mapping, as_text, finite
from fairlead.utils.sanitize import escape_control_characters

RATES = {"tools/malformed_frequency": "malformed calls", "episodes/failed": "failed episodes"}


def describe_rates(run: Run) -> str:
    """Return a line with the shares of malformed calls and failed episodes, or nothing for a run without episodes."""
    parts: list[str] = []
    for name, label in RATES.items():
        values = [value for row in run.metrics if (value := finite(row.get(name))) is not None]
        if values:
            parts.append(f"{label} {values[0]:.0%} -> {values[-1]:.0%}")
    return f"first and last round: {', '.join(parts)}" if parts else ""


def list_rounds(run: Run) -> dict[int, Path]:
    paths = run.trained_in.glob("rounds/*/scored.jsonl")
    return {int(path.parent.name): path for path in paths if path.parent.name.isdecimal()}


def find_worst_episodes(run: Run, round_number: int | None, count: int) -> tuple[int, list[Row]]:
    """Return the number of a round, by default the last one, and its ``count`` worst episodes.

    The kinds of ending take turns, with the lowest scores first, so that one common fault does not hide the others.
    Raises RunError if the run has no such round, or no episodes.
    """
    rounds = list_rounds(run)
    chosen = max(rounds, default=0) if round_number is None else round_number
    if rounds and chosen not in rounds:
        raise RunError(f"{run.path} has no round {chosen}", hint=f"choose one from {min(rounds)} to {max(rounds)}")
    lines = rounds[chosen].read_bytes().splitlines() if rounds else []
    rows = [row for row in map(json.loads, lines) if "episode" in row]
    if not rows:
        raise RunError(
            f"{run.path} has no scored episodes, which come from training with tools, an environment or an agent",
            hint=f"`fairlead report {run.path}` shows its responses",
        )

    by_fault: dict[str, list[Row]] = {}
    rows.sort(key=lambda row: finite(row.get("score")) or 0.0)
    for row in rows:
        by_fault.setdefault(_describe_fault(row), []).append(row)
    sound = by_fault.pop("", [])
    faulty = [row for turn in zip_longest(*by_fault.values()) for row in turn if row is not None]
    return chosen, [*faulty, *sound][:count]


def _describe_fault(row: Row) -> str:
    episode = as_mapping(row["episode"])
    if episode.get("ending") != "answered":
        return str(episode.get("ending"))
    return "answered after a malformed call" if episode.get("malformed") else ""


def format_episodes(round_number: int, rows: Sequence[Row]) -> str:
    blocks = ("\n".join(_format_row(row)) for row in rows)
    return escape_control_characters("\n\n".join([f"the {len(rows)} worst episodes of round {round_number}", *blocks]))


def _format_row(row: Row) -> Iterator[str]:
    episode = as_mapping(row["episode"])
    figures = {"score": row.get("score"), **as_mapping(row.get("scores")), **as_mapping(episode.get("metrics"))}
    listed = [f"{name} {number(value)}" for name, raw in figures.items() if (value := finite(raw)) is not None]
    yield f"--- {', '.join([_describe_fault(row) or 'answered', *listed])}"

    if isinstance(row["prompt"], str):
        yield f"[prompt] {as_text(row.get('columns') or row['prompt'])}"
    else:
        yield format_episode(message | {"counts": False} for message in as_list(row["prompt"]))
    yield format_episode(as_list(episode.get("messages")))
    if error := episode.get("error"):
        yield f"[error] {error}"

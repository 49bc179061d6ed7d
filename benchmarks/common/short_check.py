"""Shortens a recorded response check, to show what a check with fewer prompts would have found."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.results.diagnostics.damage import GREEDY, SCORED

Row = dict[str, Any]


def shorten_record(record: Mapping[str, Any], first_look: int, num_looks: Mapping[str, int]) -> Row:
    """Return the part of ``record`` that `Evidence.compare` would give. No set grows beyond what was recorded."""
    model = {name: rows[: first_look * num_looks.get(name, 1)] for name, rows in record["model"].items()}
    model = {name: rows for name, rows in model.items() if rows}
    start = {name: record["start"][name][: len(rows)] for name, rows in model.items()}

    num_scored = first_look * num_looks.get(SCORED, 1)
    if GREEDY in model:
        for side in (start, model):
            side[GREEDY][num_scored:] = map(_remove_scores, side[GREEDY][num_scored:])
    return {**record, "start": start, "model": model}


def _remove_scores(response: Row) -> Row:
    defects = {name: severity for name, severity in response["defects"].items() if name != "off_topic"}
    return response | {"defects": defects}

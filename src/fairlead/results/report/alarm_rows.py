"""Prepares a row of alarms.jsonl for the report and the studio. Rows of older runs have only a name and a message."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any, cast

from fairlead.utils.sanitize import escape_control_characters


def get_alarm_title(row: Mapping[str, Any]) -> str:
    """Return the alarm's name, followed by its cause if it can have several."""
    name = _as_text(row.get("alarm"))
    cause = _as_text(row.get("cause"))
    return f"{name} ({cause})" if cause not in ("", name) else name


def get_alarm_details(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return the lines of evidence, the fix as it is typed in a shell, and the troubleshooting entry."""
    fix = shlex.join(_as_lines(row.get("fix")))
    return {"evidence": _as_lines(row.get("evidence")), "fix": fix, "help": _as_text(row.get("help"))}


def _as_lines(value: Any) -> list[str]:
    if not isinstance(value, list):
        return []
    return [_as_text(line) for line in cast(list[Any], value)]


def _as_text(value: Any) -> str:
    return "" if value is None else escape_control_characters(str(value))

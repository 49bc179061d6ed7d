"""Formats the results as a short Markdown report, for a bug report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from benchmarks.common.tables import format_table

STATUSES = ("failed", "skipped", "passed")


def format_report(results: Mapping[str, Any]) -> str:
    """List what failed or was skipped. The checks that passed are folded away."""
    counts = Counter(check["status"] for check in results["checks"])
    versions = ", ".join(f"{name} {version}" for name, version in (results["versions"] or {}).items())
    parts = [
        f"### Fairlead's GPU check: {', '.join(f'{counts[status]} {status}' for status in STATUSES)}",
        results["hardware"],
        versions,
    ]

    for status in filter(counts.__getitem__, STATUSES):
        rows = [_format_row(check) for check in results["checks"] if check["status"] == status]
        table = format_table(("check", "case", status), rows)
        parts.append(f"<details><summary>passed</summary>\n\n{table}\n\n</details>" if status == "passed" else table)
    return "\n\n".join(parts) + "\n"


def _format_row(check: Mapping[str, Any]) -> list[str]:
    outcome = check.get("reason") or f"{check['measured']:.2g}, bound {check['bound']:.2g}"
    note = f" ({check['note']})" if "note" in check else ""
    return [check["check"], check["case"], (outcome + note).replace("|", "/")]

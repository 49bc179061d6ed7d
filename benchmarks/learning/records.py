"""Stores one line of JSON per finished run, so that the benchmark can stop at any time and resume."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

from benchmarks.common.results_file import BENCHMARKS
from benchmarks.learning.data import Row

COMMITTED = BENCHMARKS / "results" / "learning.jsonl"
LATER = COMMITTED.with_name("learning-later.jsonl")
"""Runs of the present defaults and verdict. They cannot be paired with the variants of the committed records."""


class Key(NamedTuple):
    variant: str
    task: str
    seed: int

    @property
    def file_name(self) -> str:
        return f"{self.variant}.{self.task}.{self.seed}"


Records = dict[Key, Row]


def read_records(path: Path) -> Records:
    """A later line replaces an earlier one of the same run."""
    rows = map(json.loads, path.read_text("utf-8").splitlines()) if path.is_file() else ()
    return {Key(row["variant"], row["task"], row["seed"]): row for row in rows}


def append_record(path: Path, record: Row) -> None:
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps(record, separators=(",", ":")) + "\n")

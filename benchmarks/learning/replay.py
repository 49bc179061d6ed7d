"""Applies the present rules of the verdict to the texts that finished runs have left, without training."""

from __future__ import annotations

import gzip
import json
import lzma
from collections.abc import Collection, Iterable
from pathlib import Path

from benchmarks.learning.data import Row
from benchmarks.learning.records import Key
from benchmarks.learning.tasks import TASKS

from fairlead.results.diagnostics.damage import Intent, assess_responses
from fairlead.results.diagnostics.heldout import has_verifier, judge_rows
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.verdict import combine_results


def get_texts_path(work: Path, key: Key) -> Path:
    return work / "texts" / f"{key.file_name}.json.gz"


def save_texts(work: Path, key: Key, texts: Row) -> None:
    path = get_texts_path(work, key)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(gzip.compress(json.dumps(texts).encode()))


def read_archive(archive: Path) -> dict[Key, Row]:
    if not archive.is_file():
        return {}
    with lzma.open(archive, "rt", encoding="utf-8") as file:
        return {Key(*row["key"]): row["texts"] for row in map(json.loads, file)}


def update_archive(archive: Path, work: Path, keys: Iterable[Key]) -> None:
    """Keep the texts of ``keys``, from the work folder if they are there, and otherwise from the archive itself."""
    stored = read_archive(archive)
    lines: list[str] = []
    for key in sorted(keys, key=lambda key: (key.task, key.seed)):  # Similar runs compress better side by side.
        path = get_texts_path(work, key)
        texts = json.loads(gzip.decompress(path.read_bytes())) if path.is_file() else stored.get(key)
        if texts is not None:
            lines.append(json.dumps({"key": key, "texts": texts}, separators=(",", ":")) + "\n")
    archive.write_bytes(lzma.compress("".join(lines).encode()))


def replay_verdict(task: str, texts: Row, ignored: Collection[str] = ()) -> Result:
    """Return the verdict on the weights that the run has checked, as if the ``ignored`` defects had no test."""
    evaluations = {row["step"]: row for row in texts["heldout"]}
    start = evaluations[0]
    objective = judge_rows(start, evaluations.get(texts["check"]["step"]))

    is_verifiable = has_verifier(texts["heldout"]) or TASKS[task].reward == "judge"
    intent = Intent(
        is_verified=is_verifiable and objective is Result.IMPROVED,
        imitates=start["kind"] == "nll",
        accepted=ignored,
        may_check_only_form=not start.get("is_verifier"),
    )
    result = combine_results(objective, assess_responses(texts["check"], intent))

    is_doubted = any(doubt["is_decisive"] for doubt in texts["doubts"])
    return Result.UNCONFIRMED if is_doubted and result in (Result.IMPROVED, Result.SPECIALISED) else result

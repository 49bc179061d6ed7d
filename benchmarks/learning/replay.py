"""Applies the present rules of the verdict to the texts that finished runs have left, without training."""

from __future__ import annotations

import gzip
import json
import lzma
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.common.short_check import shorten_record
from benchmarks.common.tables import format_table
from benchmarks.learning.data import Row
from benchmarks.learning.records import COMMITTED, Key, Records
from benchmarks.learning.tables import PRAISE, TRUTHS, find_truth
from benchmarks.learning.tasks import TASKS

from fairlead.config.schema import MAX_CHECK_PROMPTS
from fairlead.results.diagnostics.damage import CHECKED_DEFECTS, FIRST_LOOK, Intent
from fairlead.results.diagnostics.decision import Grounds, decide_result
from fairlead.results.diagnostics.heldout import has_verifier, judge_rows
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.selection import Candidate, Purpose, check_candidate

ARCHIVE = COMMITTED.with_name("learning-texts.jsonl.xz")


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
        if texts is not None and texts["check"] is not None:
            texts.pop("responses", None)  # The verdict never reads the responses to the test prompts.
            lines.append(json.dumps({"key": key, "texts": texts}, separators=(",", ":")) + "\n")
    archive.write_bytes(lzma.compress("".join(lines).encode(), preset=9 | lzma.PRESET_EXTREME))


@dataclass(frozen=True)
class _RecordedCheck:
    """The `Evidence` on the one candidate whose check a run has stored."""

    record: Row
    intent: Intent
    first_look: int

    def evaluate(self, candidate: Candidate) -> None: ...

    def compare(self, candidate: Candidate, purpose: Purpose, num_looks: Mapping[str, int]) -> Any:
        return shorten_record(self.record, self.first_look, num_looks)

    def find_intent(self, candidate: Candidate) -> Intent:
        return self.intent


def replay_verdict(task: str, texts: Row, ignored: Collection[str] = (), first_look: int = MAX_CHECK_PROMPTS) -> Result:
    """Return the verdict on the weights that the run has checked, as if the ``ignored`` defects had no test."""
    evaluations = {row["step"]: row for row in texts["heldout"]}
    start = evaluations[0]
    objective = judge_rows(start, evaluations.get(texts["check"]["step"]))

    is_verifiable = has_verifier(texts["heldout"]) or (task in TASKS and TASKS[task].reward == "judge")
    intent = Intent(
        is_verified=is_verifiable and objective is Result.IMPROVED,
        imitates=start["kind"] == "nll",
        accepted=ignored,
        may_check_only_form=not start.get("is_verifier"),
    )
    evidence = _RecordedCheck(texts["check"], intent, first_look)
    check = check_candidate(evidence, Candidate(texts["check"]["step"]), "verdict")
    assert check is not None

    is_doubted = check.assessment.has_moved_away or any(doubt["is_decisive"] for doubt in texts["doubts"])
    return decide_result(Grounds.weigh(objective, check.assessment, is_doubted=is_doubted))


def format_replay(records: Records, archive: Mapping[Key, Row]) -> str:
    """Count the runs that are called improved, and those that would be called so if one test were removed."""
    truths = {key: find_truth(records[key]) for key in archive}

    def count_praised(ignored: Collection[str], first_look: int = MAX_CHECK_PROMPTS) -> Counter[str]:
        verdicts = {key: replay_verdict(key.task, texts, ignored, first_look) for key, texts in archive.items()}
        return Counter(truths[key] for key, verdict in verdicts.items() if verdict in PRAISE)

    praised = count_praised(())
    counts = {
        "runs": Counter(truths.values()),
        "called improved when they ran": Counter(truths[key] for key in archive if records[key]["verdict"] in PRAISE),
        "called improved by the replay": praised,
        f"the same with a first look of {FIRST_LOOK} prompts": count_praised((), FIRST_LOOK),
    }
    for defect in sorted({defect for defects in CHECKED_DEFECTS.values() for defect in defects}):
        counts[f"more without the test `{defect}`"] = count_praised([defect]) - praised
    return format_table(("", *TRUTHS), [(name, *(each[truth] for truth in TRUTHS)) for name, each in counts.items()])

"""Applies the present rules to the recorded measurements, and compares them with the judge."""

from __future__ import annotations

import gzip
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.short_check import shorten_record
from benchmarks.quality.tasks import Row
from benchmarks.verdict.judge import label_checkpoint
from benchmarks.verdict.tasks import TASKS

from fairlead.config.schema import MAX_CHECK_PROMPTS
from fairlead.results.diagnostics.damage import FIRST_LOOK, Intent
from fairlead.results.diagnostics.decision import Grounds, decide_result
from fairlead.results.diagnostics.defects import DESCRIPTIONS
from fairlead.results.diagnostics.heldout import judge_rows
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.selection import START, Candidate, Purpose, check_candidate, list_alternatives, select

CORPUS = Path(__file__).parent / "corpus"


class RecordedEvidence:
    """The `Evidence` of a recorded run. It raises KeyError for a candidate that was not measured."""

    def __init__(self, path: Path, first_look: int = FIRST_LOOK, ignored: Sequence[str] = ()) -> None:
        self.ignored = ignored
        self.first_look = first_look
        self.run = json.loads(gzip.decompress(path.read_bytes()))
        self.candidates = {Candidate(row["step"], row["scale"]): row for row in self.run["candidates"]}

    def evaluate(self, candidate: Candidate) -> Row | None:
        return self.candidates[candidate]["heldout"]

    def find_intent(self, candidate: Candidate) -> Intent:
        return Intent(**self.candidates[candidate]["intent"] | {"accepted": self.ignored})

    def compare(self, candidate: Candidate, purpose: Purpose, num_looks: Mapping[str, int]) -> Any:
        start, model = (self.candidates[each]["responses"][purpose] for each in (START, candidate))
        record = {"start": start, "model": model, "preferred": self.run["preferred"], "teacher": {}}
        return shorten_record(record, self.first_look, num_looks)

    def label(self, candidate: Candidate, reference: Candidate = START) -> Row:
        return label_checkpoint(self.candidates[reference]["judge"], self.candidates[candidate]["judge"])


def replay_checkpoint(evidence: RecordedEvidence, candidate: Candidate) -> Row:
    check = check_candidate(evidence, candidate, "verdict")
    assert check is not None
    objective = judge_rows(evidence.evaluate(START), evidence.evaluate(candidate))
    result = decide_result(Grounds.weigh(objective, check.assessment, is_doubted=evidence.run["is_doubted"]))
    label = evidence.label(candidate)
    reported = check.assessment.select("damage", "specialised", "unconfirmed")
    return {
        "checkpoint": candidate.describe(),
        "truth": label["truth"],
        "gain": round(label["gain"].mean, 3),
        "harm": max(label["harms"].values()),
        "verdict": result,
        "reported": [f"{each.responses} {each.defect} {each.excess:+.2f}" for each in reported],
    }


def replay_selection(evidence: RecordedEvidence) -> Row | None:
    """Return the judge's comparison of the selected model with the last one, or None if it was not recorded."""
    steps = evidence.run["steps"]
    last = Candidate(steps[-1])
    try:
        selected = select(evidence, last, list_alternatives(last, steps)).candidate
    except KeyError:
        return None
    if evidence.candidates[selected]["judge"] is None:
        return None
    return {
        "selected": selected.describe(),
        "is_last": selected == last,
        "truth": evidence.label(selected)["truth"],
        "truth_of_last": evidence.label(last)["truth"],
        "gain_over_last": evidence.label(selected, last)["gain"].as_dict(),
    }


def replay_run(path: Path) -> Row:
    evidence = RecordedEvidence(path)
    judged = [each for each, row in evidence.candidates.items() if each != START and row["judge"]]
    judged = [each for each in judged if "verdict" in evidence.candidates[each]["responses"]]
    damaged = [each for each in judged if evidence.label(each)["truth"] == "damaged"]

    def count_misses(variant: RecordedEvidence) -> int:
        return sum(not replay_checkpoint(variant, each)["reported"] for each in damaged)

    return {
        "task": evidence.run["task"],
        "run": evidence.run["run"],
        "is_set_aside": TASKS[evidence.run["task"]].is_set_aside,
        "checkpoints": [replay_checkpoint(evidence, each) for each in judged],
        "missed_by_full_check": count_misses(RecordedEvidence(path, MAX_CHECK_PROMPTS)),
        "missed_without": {defect: count_misses(RecordedEvidence(path, ignored=[defect])) for defect in DESCRIPTIONS},
        "selection": replay_selection(evidence),
    }


def count_errors(runs: Sequence[Row]) -> dict[str, int]:
    checkpoints = [each for run in runs for each in run["checkpoints"]]
    damaged = [each for each in checkpoints if each["truth"] == "damaged"]
    better = [each for each in checkpoints if each["truth"] == "better"]
    selections = [run["selection"] for run in runs if run["selection"]]
    return {
        "runs": len(runs),
        "checkpoints": len(checkpoints),
        "damaged": len(damaged),
        "damaged, called improved or undamaged": sum(not each["reported"] for each in damaged),
        "damaged, missed by the full check": sum(run["missed_by_full_check"] for run in runs),
        **{
            f"damaged, missed without the test {defect}": sum(run["missed_without"][defect] for run in runs)
            for defect in DESCRIPTIONS
        },
        "better": len(better),
        "better, called improved": sum(each["verdict"] == Result.IMPROVED for each in better),
        "better, called damaged": sum(each["verdict"] == "damaged" for each in better),
        "selections": len(selections),
        "selections of other weights": sum(not each["is_last"] for each in selections),
        "selections with measurably fewer good responses": sum(
            each["gain_over_last"]["high"] < 0 for each in selections
        ),
    }

"""Stores the evidence on a run's model, and publishes the verdict that follows from it. This module imports no torch.

Findings, scores and votes are stored with the fingerprint of the model that they are about. The files in `model/`
therefore decide which of them count, and replacing that folder replaces the evidence in the same step.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from fairlead.data.sources.labels import read_note
from fairlead.errors import RunError
from fairlead.models.loading.fingerprint import fingerprint_folder
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.models.saving.card import README, write_card
from fairlead.results.diagnostics import user_metric
from fairlead.results.diagnostics.decision import Grounds
from fairlead.results.diagnostics.evidence import Findings, derive_verdict
from fairlead.results.diagnostics.outcome import Result, Verdict, Votes
from fairlead.results.diagnostics.runs import Run, as_mapping, get_delivered_stage, read_run
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.upgrade import upgrade_ballot, upgrade_metric_record
from fairlead.utils import system
from fairlead.utils.files import acquire, move

FINDINGS_FOLDER = "findings"
VOTES_FOLDER = "votes"
BALLOT_TASK = "ballot"
"""The votes on a model are a label database with this one task."""
DAMAGED_BALLOT_HINT = "restore it, or remove it to vote again"
FINGERPRINT_KEY = "model_fingerprint"
"""In summary.json, this is the fingerprint that `model/` had when the run saved it."""
_FINDINGS = TypeAdapter(Findings)


class EvidenceFiles:
    """The evidence on one model of a run. By default, that is the model which is now in `model/`."""

    def __init__(self, run: Path, fingerprint: str | None = None) -> None:
        self._directory = RunDirectory(run)
        self.fingerprint = fingerprint or fingerprint_folder(self._directory.model)
        self._findings_name = f"{FINDINGS_FOLDER}/{self.fingerprint[:16]}.json"
        self.ballot = run / VOTES_FOLDER / f"{self.fingerprint[:16]}.sqlite"
        self.former_ballot = self.ballot.with_suffix(".json")
        """Earlier versions kept the ballot here. It counts until the next vote moves it into the database."""

    def _read(self, name: str) -> dict[str, Any]:
        return self._directory.read_json(name) if (self._directory.path / name).is_file() else {}

    def read_findings(self) -> Findings | None:
        if not (stored := self._read(self._findings_name)):
            return None
        sections = Verdict.from_summary({"verdict": stored.get("sections")})
        try:
            return _FINDINGS.validate_python(stored | {"sections": sections})
        except ValidationError as error:
            path = self._directory.path / self._findings_name
            raise RunError(f"{path} is damaged", hint="restore it, or remove it and run `fairlead check`") from error

    def write_findings(self, findings: Findings) -> None:
        stored = _FINDINGS.dump_python(findings, mode="json", exclude={"sections"})
        self._directory.write_json(self._findings_name, stored | {"sections": findings.sections.as_dict()})

    def read_metric(self) -> user_metric.MetricRecord | None:
        record = user_metric.read_record(self._directory.path)
        return record if record is not None and record.get("model") == self.fingerprint else None

    def write_metric(self, record: user_metric.MetricRecord) -> None:
        self._directory.write_json(user_metric.FILE_NAME, record | {"model": self.fingerprint})

    def read_votes(self) -> Votes | None:
        """Return the result of the ballot, once no pair was left to vote on."""
        result = self._read(f"{VOTES_FOLDER}/{self.former_ballot.name}").get("result")
        if not self.former_ballot.is_file() and self.ballot.is_file():
            try:
                with closing(sqlite3.connect(self.ballot, timeout=30)) as connection:
                    result = read_note(connection, BALLOT_TASK, "result", None)
            except sqlite3.DatabaseError as error:
                raise RunError(f"{self.ballot} cannot be read: {error}", DAMAGED_BALLOT_HINT) from error
        return result and TypeAdapter(Votes).validate_python(result)


@contextmanager
def lock_evidence(run: Path) -> Iterator[None]:
    """Wait until no other process changes the run's evidence or replaces its model. People vote while `align` runs."""
    try:
        file = (run / ".evidence.lock").open("a", encoding="utf-8")
    except OSError as error:
        raise RunError(f"cannot write to {run}: {error.strerror}", hint="make it writable") from error
    with file:
        acquire(file, wait=True)
        yield


def has_same_start(run: Run, other: Run) -> bool:
    return as_mapping(run.recipe.get("model")).get("path") == as_mapping(other.recipe.get("model")).get("path")


def load_findings(run: Run) -> Findings:
    """Return the findings on the model that a finished run has saved, even if its files were changed since."""
    fingerprint = run.summary.get(FINGERPRINT_KEY)
    stored = EvidenceFiles(run.path, fingerprint).read_findings() if fingerprint else None
    return stored or Findings.recover(Verdict.from_summary(run.summary))


def gather_verdict(run: Run, fingerprint: str | None = None) -> Verdict:
    """Return the verdict on one model of a run. By default, that is the model which is now in `model/`."""
    files = EvidenceFiles(run.path, fingerprint)
    votes = files.read_votes()
    if votes is None and run.trained_in != run.path and has_same_start(run, read_run(run.trained_in)):
        votes = EvidenceFiles(run.trained_in, files.fingerprint).read_votes()  # The stage had the same two models.

    findings = files.read_findings()
    if findings is None:
        is_as_saved = files.fingerprint == run.summary.get(FINGERPRINT_KEY)
        findings = load_findings(run) if is_as_saved else _describe_unmeasured(run)
    return derive_verdict(run, findings, files.read_metric(), votes)


def _describe_unmeasured(run: Run) -> Findings:
    as_saved = EvidenceFiles(run.path, run.summary.get(FINGERPRINT_KEY))
    former = derive_verdict(run, load_findings(run), as_saved.read_metric(), as_saved.read_votes())
    note = (
        f"The files in {RunDirectory(run.path).model} were changed after training, and Fairlead has not measured the "
        f"result. Before that change, the verdict was: {former.title}."
    )
    command = f"fairlead check {system.quote(str(run.path))}"
    return Findings(Grounds(Result.TOO_LITTLE), Verdict(None, next=command), notes=[note])


def publish_verdict(folder: Path) -> None:
    """Write the verdict on a finished run to its summary, its card and its report. Hold `lock_evidence` for this."""
    from fairlead.results.report import build_report

    directory = RunDirectory(folder)
    run = read_run(folder)
    if FINGERPRINT_KEY not in run.summary:  # The run is under way, and gathers the evidence when it ends.
        return

    verdict = gather_verdict(run)
    directory.write_json("summary.json", directory.read_json("summary.json") | {"verdict": verdict.as_dict()})

    card = directory.model / README
    if card.is_file() and "upgrade" in directory.read_manifest():
        directory.keep_original(card)  # The runs that began with this model may have hashed its card too.
    write_card(directory.model, run.trained_in, verdict=verdict)

    if directory.report.is_file():
        stages = as_mapping(run.summary.get("stages"))
        trained = [name for name, stage in stages.items() if stage["verb"] == "train" and stage["status"] != "omitted"]
        delivered = get_delivered_stage(run.summary)
        others = [folder / name for name in trained if name != delivered and (folder / name).is_dir()]
        build_report([*others, folder], directory.report, title=folder.name if stages else None)


def upgrade_evidence(folder: Path) -> None:
    """Give the evidence of a finished run its fingerprint, if it was stored without one. Its verdict stays as it is."""
    directory = RunDirectory(folder)
    summary = directory.read_json("summary.json") if directory.summary.is_file() else {}
    has_ended = "verdict" in summary or summary.get("status") == "finished"
    if FINGERPRINT_KEY in summary or not has_ended or not directory.model.is_dir():
        return

    # The verdict of a pipeline is on the model of the stage that it names, even if Ctrl-C has replaced its own copy.
    judged = RunDirectory(folder / summary.get("model_stage", "")).model
    if summary.get("repaired") or not judged.is_dir():
        judged = directory.model
    files = EvidenceFiles(folder, fingerprint_folder(judged))
    files.write_findings(Findings.recover(Verdict.from_summary(summary)))
    if (record := user_metric.read_record(folder)) is not None:
        files.write_metric(upgrade_metric_record(record, summary))

    former_ballot = folder / VOTES_FOLDER / f"{(weights_sha256(directory.model) or '')[:16]}.json"
    if former_ballot.is_file():
        name = former_ballot.relative_to(folder).as_posix()
        directory.write_json(name, upgrade_ballot(directory.read_json(name), summary))
        move(former_ballot, EvidenceFiles(folder).former_ballot)

    # The summary comes last, so that an interrupted conversion is repeated.
    directory.write_json("summary.json", summary | {FINGERPRINT_KEY: files.fingerprint})

"""Adds later evidence to a finished run, and to the pipeline that has delivered its model. It imports no torch."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

from fairlead.results.diagnostics import damage
from fairlead.results.diagnostics.evidence import Findings
from fairlead.results.diagnostics.runs import Run, read_run
from fairlead.results.diagnostics.user_metric import MetricRecord, summarise_metric
from fairlead.results.diagnostics.voting import format_vote_command
from fairlead.results.diagnostics.wording import format_change
from fairlead.results.tracking import RunDirectory
from fairlead.run.ending.evidence_files import (
    FINGERPRINT_KEY,
    EvidenceFiles,
    has_same_start,
    lock_evidence,
    publish_verdict,
    upgrade_evidence,
)
from fairlead.utils import system


def add_measurement(
    folder: Path,
    fingerprint: str,
    findings: Findings | None,
    responses: damage.CheckRecord | None,
    metric: MetricRecord | None,
) -> None:
    """Store what was measured on the model with this fingerprint, without losing what only earlier ones have found."""
    files = EvidenceFiles(folder, fingerprint)
    with lock_evidence(folder):
        earlier = files.read_findings()
        if findings is not None and earlier is not None:
            findings.keep_from(earlier)
        findings = findings or earlier

        former = summarise_metric(files.read_metric())
        if findings is not None and former is not None and metric is not None and former.metric != metric["name"]:
            findings.sections.warnings.append(f"An earlier metric gave: {format_change(asdict(former))}.")

        if responses is not None:
            RunDirectory(folder).write_json(damage.FILE_NAME, responses)
        if metric is not None:
            files.write_metric(metric)
        if findings is not None:
            files.write_findings(findings)
        publish_verdict(folder)

    if (home := find_home(folder)) is not None:
        with lock_evidence(home.path):
            _share_with_pipeline(read_run(folder), home, fingerprint)
            publish_verdict(home.path)


def find_home(folder: Path) -> Run | None:
    """Return the pipeline that has delivered the model of this run."""
    parent = folder.parent if folder.name else folder.resolve().parent
    if not (parent / "pipeline.yaml").is_file():
        return None

    upgrade_evidence(parent)
    home = read_run(parent)
    is_its_stage = home.trained_in.resolve() == folder.resolve()
    is_same_model = home.summary.get(FINGERPRINT_KEY) == read_run(folder).summary.get(FINGERPRINT_KEY)
    return home if is_its_stage and is_same_model else None


def _share_with_pipeline(stage: Run, home: Run, fingerprint: str) -> None:
    source = EvidenceFiles(stage.path, fingerprint)
    target = EvidenceFiles(home.path, fingerprint)
    later = source.read_findings()
    earlier = target.read_findings()
    if later is None or earlier is None:
        return

    if not has_same_start(stage, home):
        # The pipeline compares the model with another start, so its figures stay. Damage is in the model itself.
        earlier.take_damage(later)
        earlier.sections.kept = later.sections.kept
        earlier.sections.salvage = later.sections.salvage
        earlier.alternative = later.alternative
        target.write_findings(earlier)
        return

    later.keep_from(earlier)
    point_commands_to(later, stage.path, home.path)
    target.write_findings(later)

    if (stage.path / damage.FILE_NAME).is_file():
        RunDirectory(home.path).write_json(damage.FILE_NAME, RunDirectory(stage.path).read_json(damage.FILE_NAME))

    # If the scores are the same, the pipeline's record also says that they have chosen between its stages.
    record = source.read_metric()
    own = target.read_metric()
    if record is not None and (own is None or (own["test"], own["pairs"]) != (record["test"], record["pairs"])):
        target.write_metric(record)


def point_commands_to(findings: Findings, stage: Path, home: Path) -> None:
    """Let the commands that use or check the model of a stage name the folder in which it is delivered."""
    sections = findings.sections
    if sections.next == f"fairlead chat {system.quote(str(stage))}":
        sections.next = f"fairlead chat {system.quote(str(home))}"
    if sections.next == format_vote_command(stage):
        sections.next = format_vote_command(home)
    if sections.full_check == f"fairlead check {system.quote(str(stage))}":
        sections.full_check = f"fairlead check {system.quote(str(home))}"

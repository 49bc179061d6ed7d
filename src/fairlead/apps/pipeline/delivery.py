"""Turns a pipeline's folder into a finished run, with the model of one stage and the verdict on it."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from fairlead.data.splitting import history
from fairlead.errors import RunError
from fairlead.models.loading.fingerprint import fingerprint_folder
from fairlead.models.saving.card import write_card
from fairlead.results.diagnostics import damage, user_metric
from fairlead.results.diagnostics.evidence import Findings, derive_verdict
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.tracking import RunDirectory
from fairlead.run.ending.evidence_files import FINGERPRINT_KEY, EvidenceFiles, gather_verdict, lock_evidence
from fairlead.utils import messages
from fairlead.utils.files import move


@dataclass(frozen=True, slots=True)
class Outcome:
    """The model of a chain's last run, with the evidence that compares it with the start of the first."""

    chain: Sequence[Path]
    findings: Findings
    metric: user_metric.MetricRecord | None
    responses: damage.CheckRecord | None = None
    """The responses, if they were sampled anew."""
    model: Path | None = None
    """The weights that are delivered in place of the run's own, which are repaired unless ``is_start`` is set."""
    is_start: bool = False
    """Whether they are those of the first run's starting model, because no run has a better one."""

    @property
    def verdict(self) -> Verdict:
        return derive_verdict(read_run(self.chain[-1]), self.findings, self.metric)


def deliver(folder: Path, outcome: Outcome) -> dict[str, Any]:
    """Replace the model of a pipeline together with its verdict, and return the new content of summary.json.

    The summary is removed first and written last, so no verdict ever stands next to another model.
    """
    from fairlead.run.ending.save import link_or_copy

    home = RunDirectory(folder)
    final = RunDirectory(outcome.chain[-1])
    model = outcome.model or final.model
    files = EvidenceFiles(folder, fingerprint_folder(model))

    summary = final.read_json("summary.json")
    summary |= {"stage": folder.name, "model_stage": final.path.relative_to(folder).as_posix()}
    summary[FINGERPRINT_KEY] = files.fingerprint
    if outcome.model is not None:
        summary["untrained" if outcome.is_start else "repaired"] = True

    temporary = folder / ".writing-model"
    try:
        with lock_evidence(folder):
            home.summary.unlink(missing_ok=True)
            _copy_run(outcome.chain, home)
            _store_evidence(outcome, home, files)
            verdict = gather_verdict(replace(read_run(folder), summary=summary), files.fingerprint)

            # The weights are hard links where the file system has them, so they take no further space.
            shutil.rmtree(temporary, ignore_errors=True)
            shutil.copytree(model, temporary, copy_function=link_or_copy)
            write_card(temporary, final.path, verdict=verdict)
            _withdraw_model(home, files.fingerprint)
            move(temporary, home.model)

            summary["verdict"] = verdict.as_dict()
            home.write_json("summary.json", summary)
    except OSError as error:
        raise RunError(
            f"cannot write the result to {folder}: {error.strerror or error}",
            hint=f"free some disk space or fix the permissions, and run the same command; the model is in {final.path}",
        ) from error
    return summary


def _copy_run(chain: Sequence[Path], home: RunDirectory) -> None:
    """Copy the logs and the settings of the last run, so that every command can read ``home`` like that run."""
    source = RunDirectory(chain[-1])
    (home.path / damage.FILE_NAME).unlink(missing_ok=True)
    for pattern in ("[!.]*.json", "*.jsonl", history.FILE_NAME, source.log.name):
        for file in source.path.glob(pattern):
            if file.name not in (source.summary.name, user_metric.FILE_NAME):
                shutil.copy(file, home.path)
    shutil.rmtree(home.evaluation, ignore_errors=True)  # It is that of the previous result.
    if source.evaluation.is_dir():
        shutil.copytree(source.evaluation, home.evaluation)

    recipe = source.read_recipe()
    recipe["run"] = {"name": home.path.name, "directory": str(home.path.parent)}
    manifest = source.read_manifest()
    manifest["name"] = home.path.name

    # `check`, `evaluate` and `compare` take the starting model as the reference, which is that of the first run.
    first = RunDirectory(chain[0])
    if origin := first.read_recipe()["model"]["path"]:
        recipe["model"]["path"] = origin
        manifest["inputs"].pop("model.path", None)
        if entry := first.read_manifest()["inputs"].get("model.path"):
            manifest["inputs"]["model.path"] = entry

    home.write_text(home.recipe.name, yaml.safe_dump(recipe, sort_keys=False, allow_unicode=True))
    home.write_json(home.manifest.name, manifest)


def _store_evidence(outcome: Outcome, home: RunDirectory, files: EvidenceFiles) -> None:
    """If the same model was delivered before, what `fairlead check` has found out about it since then still holds."""
    if (earlier := files.read_findings()) is not None:
        outcome.findings.keep_from(earlier)
    files.write_findings(outcome.findings)
    if outcome.responses is not None:
        home.write_json(damage.FILE_NAME, outcome.responses)
    elif outcome.is_start:  # The copied responses are those of the model that was passed over.
        (home.path / damage.FILE_NAME).unlink(missing_ok=True)

    if files.read_metric() is None:
        (home.path / user_metric.FILE_NAME).unlink(missing_ok=True)
        if outcome.metric is not None:
            files.write_metric(outcome.metric)


def _withdraw_model(home: RunDirectory, successor: str) -> None:
    """Remove `model/` in one step. It is kept if it has no copy, as after a repair, an edit or its stage's removal."""
    if not home.model.is_dir():
        return

    fingerprint = fingerprint_folder(home.model)
    stages = (model for model in home.path.rglob("model/") if model != home.model)
    if fingerprint == successor or fingerprint in map(fingerprint_folder, stages):
        trash = home.path / ".model.removing"
        shutil.rmtree(trash, ignore_errors=True)
        move(home.model, trash)
        shutil.rmtree(trash)
    else:
        kept = home.find_replaced_folder("model")
        move(home.model, kept)
        messages.log(f"the earlier model is kept in {kept}")

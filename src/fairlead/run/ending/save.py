"""Saves the results of a run: its model, its summary, and the model that `fairlead salvage` finds."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import yaml
from safetensors import SafetensorError

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.preferred import has_reasoning
from fairlead.data.splitting.history import read_history
from fairlead.errors import RunError, describe_error
from fairlead.models.saving.card import write_card
from fairlead.models.saving.save import save_model
from fairlead.results.diagnostics import damage, user_metric
from fairlead.results.diagnostics.evidence import Findings, derive_verdict
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.results.diagnostics.runs import Row, Run
from fairlead.results.diagnostics.selection import Candidate, Check
from fairlead.results.tracking import RunDirectory
from fairlead.run.ending.evidence_files import FINGERPRINT_KEY, EvidenceFiles, gather_verdict
from fairlead.run.monitoring.other_prompts import save_heldout_prompts
from fairlead.training.loop import Clock
from fairlead.types import Text
from fairlead.utils import messages
from fairlead.utils.files import move


@dataclass(frozen=True, slots=True)
class JudgedModel:
    run: Run
    """The run whose model this is, or will be."""
    candidate: Candidate
    findings: Findings
    check: Check | None = None
    metrics: Mapping[str, float] | None = None
    """The metrics of its evaluation, if the run's logs lack them."""
    heldout: Row | None = None
    metric: user_metric.MetricRecord | None = None

    @property
    def verdict(self) -> Verdict:
        return derive_verdict(self.run, self.findings, self.metric)

    @property
    def responses(self) -> damage.CheckRecord | None:
        return None if self.check is None else self.check.record


def write_model(directory: RunDirectory, stage: RunContext) -> None:
    """Save the present weights atomically as `model/`. All ranks must call this together."""
    with stage.progress("saving the model"), stage.models.gathered_weights(), stage.ranks.allow_delays():
        if stage.ranks.is_main_process:
            _write_model(directory, stage)


def save_judgement(directory: RunDirectory, model: JudgedModel) -> Row:
    """Store the evidence on the model that has just been saved, and return what it adds to summary.json."""
    files = EvidenceFiles(directory.path)
    for name in (damage.FILE_NAME, user_metric.FILE_NAME):
        (directory.path / name).unlink(missing_ok=True)
    if model.responses is not None:
        directory.write_json(damage.FILE_NAME, model.responses)
    if model.metric is not None:
        files.write_metric(model.metric)

    # A run that was taken back may end with the same weights again, which may have been checked or voted on.
    if (earlier := files.read_findings()) is not None and not model.findings.grounds.is_damaged:
        model.findings.take_damage(earlier)
    files.write_findings(model.findings)
    verdict = gather_verdict(model.run)

    write_card(directory.model, directory.path, verdict=verdict)
    return {FINGERPRINT_KEY: files.fingerprint, "verdict": verdict.as_dict()}


def save_as_run(directory: RunDirectory, path: Path, stage: RunContext, model: JudgedModel) -> None:
    """Save the present weights in ``path``, or raise RunError. All ranks must call this together.

    The folder is a finished run that ends at the model's step, so every command loads it with the run's own template,
    quantisation and held-out data.
    """

    def save() -> str | None:
        try:
            _write_run(directory, RunDirectory(path), stage, model)
        except (OSError, RunError) as error:
            shutil.rmtree(path, ignore_errors=True)
            return describe_error(error.__cause__ or error)
        return None

    with stage.models.gathered_weights():
        failure = stage.ranks.broadcast(save)
    if failure is not None:
        raise RunError(f"{path} could not be written: {failure}", hint="free some disk space, and try again")


def _write_run(parent: RunDirectory, run: RunDirectory, stage: RunContext, model: JudgedModel) -> None:
    step = model.candidate.step
    shutil.rmtree(run.path, ignore_errors=True)
    run.path.mkdir()
    for log in parent.path.glob("*.jsonl"):
        shutil.copy(log, run.path)
    run.truncate_after(step)
    latest = run.read_jsonl("metrics.jsonl")[-1]
    if model.metrics is not None:
        run.truncate_after(step - 1)  # An evaluation and samples at this step would be those of the whole update.
        run.append("metrics.jsonl", [{**latest, **model.metrics, "step": step}])
        run.append("heldout.jsonl", [model.heldout] if model.heldout else [])
    recipe = parent.read_recipe()
    manifest = parent.read_manifest()
    recipe["run"]["name"] = Path(recipe["run"]["name"] or parent.path.name, run.path.name).as_posix()
    recipe["train"]["steps"] = step or None
    run.write_text("recipe.yaml", yaml.safe_dump(recipe, sort_keys=False, allow_unicode=True))
    run.write_json("manifest.json", manifest | {"name": recipe["run"]["name"], "steps": step})
    _write_model(run, stage)
    judgement = save_judgement(run, model)
    clock = Clock(step, latest["tokens"], latest["seconds"])
    reason = f"this is {model.candidate.describe()} of {parent.path.name}"
    summary = build_summary(run, manifest["algorithm"], clock, "finished", reason)
    run.write_json("summary.json", summary | judgement)


def build_summary(
    directory: RunDirectory,
    algorithm: str,
    clock: Clock,
    status: str,
    stop_reason: str,
    shares: Mapping[str, float] | None = None,
) -> dict[str, Any]:
    """Return the content of summary.json: the last value of each metric, and why the run ended early if it did."""
    last = dict(shares or {})
    for row in directory.read_jsonl("metrics.jsonl"):
        last |= {name: value for name, value in row.items() if name not in ("step", "tokens", "seconds")}
    return {
        "stage": directory.path.name,
        "algorithm": algorithm,
        "status": status,
        **({"ended": stop_reason} if stop_reason else {}),
        "steps": clock.step,
        "tokens": clock.tokens,
        "seconds": round(clock.seconds, 3),
        "metrics": {name: {"mean": value, "low": None, "high": None, "n": 1} for name, value in sorted(last.items())},
    }


def _write_model(directory: RunDirectory, stage: RunContext) -> None:
    temporary = directory.path / ".writing-model"
    shutil.rmtree(temporary, ignore_errors=True)
    try:
        save_weights(stage, temporary)
        write_card(temporary, directory.path)
        shutil.rmtree(directory.model, ignore_errors=True)
        move(temporary, directory.model)
    except (OSError, SafetensorError) as error:
        shutil.rmtree(temporary, ignore_errors=True)
        raise RunError(
            f"the model could not be saved to {directory.model}: {error}",
            hint="free some disk space and run the same command again: training is finished, only saving is repeated",
        ) from error

    try:
        # The disputed rows are no sample of new prompts, so a later run must not measure its accuracy on them.
        identities = stage.identify(chain(stage.eval_records, stage.records, stage.disputed.training))
        heldout, trained = np.split(identities, [len(stage.eval_records)])
        read_history(stage.recipe.model.path).extend(trained, heldout).save(directory)
        save_heldout_prompts(directory, stage)
    except Exception as error:  # A run that starts from this one then reports its task as not checked.
        messages.warn(f"warning: the held-out prompts were not stored for later runs: {describe_error(error)}")


def save_weights(stage: RunContext, folder: Path) -> None:
    renderer = stage.renderer
    is_plain_text = isinstance(next(iter(stage.records)), Text)  # Plain text is trained without a chat template.
    with nullcontext() if stage.models.is_peft else stage.models.shards.map_layers_from_disk(stage.folder):
        save_model(
            stage.models,
            folder,
            template=renderer.template,
            chat_template=None if is_plain_text or stage.models.is_encoder else renderer.chat_template,
            ends=renderer.ends,
            reads_reasoning="policy" not in stage.models.roles and has_reasoning(stage),
        )


def link_or_copy(source: str, target: str) -> None:
    """Link weights if the file system can. Other files are copied, because users edit them."""
    if source.endswith(".safetensors"):
        with suppress(OSError):
            Path(target).hardlink_to(source)
            return
    shutil.copy(source, target)

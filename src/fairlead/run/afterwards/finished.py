"""Loads a finished run with its starting weights and its trained ones, so that they can be compared again."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline import reference
from fairlead.errors import ConfigError, RunError
from fairlead.models.precision import use_matmul_precision
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.diagnostics.selection import Candidate
from fairlead.results.diagnostics.user_metric import read_record
from fairlead.results.tracking import ProgressLines, RunDirectory
from fairlead.results.tracking.moved import update_moved_paths
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.run.afterwards.fork import enter_project, get_location
from fairlead.run.afterwards.revision import add_measurement
from fairlead.run.arguments import read_arguments
from fairlead.run.ending.evidence_files import FINGERPRINT_KEY, EvidenceFiles, load_findings, upgrade_evidence
from fairlead.run.ending.judging import VerdictWriter
from fairlead.run.ending.metric import HeldoutMetric, is_outdated
from fairlead.run.ending.save import JudgedModel
from fairlead.run.ending.selector import SavedWeights, compare_weights, get_overoptimisation
from fairlead.run.inputs.command import describe_follow_up
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.inputs.in_memory import fingerprint_rows
from fairlead.run.loading.build import assemble
from fairlead.run.loading.handover import release
from fairlead.run.loading.manifest import (
    fingerprint_inputs,
    get_revisions,
    list_edits,
    require_objects,
    require_same_inputs,
)
from fairlead.run.loop.evaluation import Evaluate, build_evaluation
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.evidence import RunEvidence
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.run.monitoring.response_check import ResponseCheck
from fairlead.run.train import choose_precision
from fairlead.training.checkpoint import RunState
from fairlead.training.checkpointer import Checkpointer
from fairlead.training.distributed import start
from fairlead.training.optim import Optimizer
from fairlead.utils import messages
from fairlead.utils.devices import pick_device
from fairlead.utils.files import explain_full_disk

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from fairlead.config import Recipe


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """A run whose model has the weights of its last step. All ranks must use it together."""

    stage: RunContext
    candidates: Candidates
    evaluate: Evaluate
    summary: Mapping[str, Any]
    sections: Verdict
    """What was measured on the saved weights before."""
    inputs: PythonInputs
    has_edited_code: bool
    has_new_metric: bool
    """Whether the command names a `train.metric`. Otherwise the stored scores hold, unless the metric was edited."""

    @property
    def evidence(self) -> EvidenceFiles:
        return EvidenceFiles(self.stage.folder, self.summary[FINGERPRINT_KEY])

    @property
    def saved(self) -> Candidate:
        """The weights in `model/`."""
        selection = self.sections.selection
        return Candidate(selection.step, selection.scale) if selection else Candidate(self.summary["steps"])

    def compare(
        self, alternatives: Sequence[Candidate], check: ResponseCheck | None
    ) -> tuple[Candidate, VerdictWriter]:
        """Judge the saved weights, and return them or the alternative that is selected instead."""
        stage = self.stage
        directory = RunDirectory(stage.folder)
        monitor = OveroptimisationMonitor(directory, stage, messages.record)
        monitor.update()
        evidence = RunEvidence(stage, self.candidates, self.evaluate, check, has_edited_code=self.has_edited_code)

        # The metric is opened first, so that a mistake in it costs no time.
        stored = stage.ranks.broadcast(self.evidence.read_metric)
        if self.has_new_metric or is_outdated(stored, stage.recipe.train.metric) or "eval_path" in (stored or ()):
            stored = None
        records = {} if stored is None else {self.saved: stored}
        metric = None
        if stage.recipe.train.metric is not None and (stored is None or alternatives):
            metric = HeldoutMetric(stage, self.inputs, self.candidates.use)
            if stored is None:
                records[self.saved] = metric.compare(self.saved)

        saved = SavedWeights(self.saved, is_requested=self.saved.step != self.summary["steps"])
        overoptimisation = get_overoptimisation(monitor)
        decision = compare_weights(saved, alternatives, evidence, overoptimisation, is_checked=bool(check))
        selected = decision.selection.candidate
        if metric is not None and selected not in records:
            records[selected] = metric.compare(selected)
        return selected, VerdictWriter(directory, evidence, decision, records)

    def add_measurement(self, judged: JudgedModel) -> None:
        """Store new evidence on the saved weights, and publish their verdict."""
        stage = self.stage
        if stage.ranks.is_main_process:
            add_measurement(stage.folder, self.evidence.fingerprint, judged.findings, judged.responses, judged.metric)


def read_tests(directory: RunDirectory, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the metric and the judge that a command on a finished run sets, by their names in the section `train`."""
    if unknown := sorted(values.keys() - {"train.metric", "train.judge"}):
        raise ConfigError(
            f"{unknown[0]} cannot be changed after {directory.path} has finished",
            hint="only train.metric, train.judge and, for `fairlead check`, data.eval_path can; `fairlead fork` "
            "continues a run with other settings",
        )
    return {key.removeprefix("train."): value for key, value in values.items()}


@contextmanager
def open_finished(
    verb: Literal["check", "salvage"],
    directory: RunDirectory,
    tests: Mapping[str, Any],
    sources: Mapping[str, Any],
    reward: RewardLike | None,
    reward_tokenizer: PreTrainedTokenizerBase | None,
    episodes: Mapping[str, Any],
) -> Iterator[FinishedRun]:
    """Load and lock a run for the command ``verb``, with the ``tests`` of `read_tests`.

    The other arguments are the Python objects that it was given.
    """
    update_moved_paths(directory)
    stored = directory.read_recipe()
    if (record := read_record(directory.path)) is not None:  # An earlier check may have named it.
        stored["train"]["metric"] = record["source"]
    stored["train"] |= tests
    object_names = [name for name, value in {**sources, "reward": reward}.items() if value is not None]
    object_names += [name for name, value in episodes.items() if value]

    with enter_project(directory.path, get_location(stored, directory)) as folder:
        directory = RunDirectory(folder)
        try:
            require_objects(directory, object_names)
        except RunError as error:
            raise RunError(error.message, hint=f"in Python, call {describe_follow_up(verb, directory)}") from error

        resolved, inputs = read_arguments(stored, {}, sources, reward, reward_tokenizer, (), episodes)
        messages.hide_in_logs(resolved.as_dict())
        with explain_full_disk(), _load(directory, resolved.recipe, inputs, has_new_metric="metric" in tests) as run:
            yield run


def _read_final_summary(directory: RunDirectory) -> dict[str, Any]:
    summary: dict[str, Any] = directory.read_json("summary.json") if directory.summary.is_file() else {}
    if summary.get("status") != "finished" or not directory.model.is_dir():
        raise RunError(
            f"{directory.path} has not finished", hint=f"continue it with `fairlead resume {directory.path}`"
        )
    return summary


@contextmanager
def _load(
    directory: RunDirectory, recipe: Recipe, inputs: PythonInputs, *, has_new_metric: bool
) -> Iterator[FinishedRun]:
    algorithm = find(recipe.algorithm)
    manifest = directory.read_manifest()
    with (
        start(pick_device(recipe.model.device), recipe.train.timeout_seconds) as ranks,
        directory.lock() if ranks.is_main_process else nullcontext(),
        messages.recording_to(directory.log) if ranks.is_main_process else nullcontext(),
    ):
        # Directly after `train`, the main process may write the summary until the ranks have connected again.
        ranks.broadcast(lambda: upgrade_evidence(directory.path))
        summary = _read_final_summary(directory)
        hashes = fingerprint_inputs(recipe, inputs, manifest.get("inputs", {}))
        require_same_inputs(directory, hashes)
        inputs = replace(inputs, revisions=get_revisions(hashes))
        progress = ProgressLines(quiet=not (ranks.is_main_process and recipe.tracking.console))
        stage = assemble(recipe, algorithm, inputs, directory.path, ranks=ranks, progress=progress)[0]
        stage = replace(stage, probes_reward=False)
        try:
            require_same_inputs(directory, fingerprint_rows(stage, inputs))
            if not stage.trains_responses or not stage.is_evaluated:
                raise RunError(
                    f"the checkpoints of {directory.path} cannot be compared",
                    hint="that needs a run which trains responses to prompts, and has held-out data",
                )
            with use_matmul_precision(choose_precision(stage, manifest)), stage.toolbox or nullcontext():
                evaluate = build_evaluation(algorithm, stage, inputs)
                with _open_candidates(stage, summary) as candidates:
                    has_edited_code = bool(list_edits(manifest, hashes))
                    sections = load_findings(read_run(directory.path)).sections
                    run = FinishedRun(
                        stage, candidates, evaluate, summary, sections, inputs, has_edited_code, has_new_metric
                    )
                    _require_saved_weights(run)
                    yield run
        finally:
            release(stage.models)
            if ranks.is_main_process:
                shutil.rmtree(directory.path / reference.FOLDER_NAME, ignore_errors=True)
                shutil.rmtree(directory.snapshots, ignore_errors=True)


def _require_saved_weights(run: FinishedRun) -> None:
    """The weights in `model/` are loaded from those of their step, which need not be the last one."""
    step = run.saved.step
    if step > 0 and step not in run.candidates.list_steps() and not run.candidates.has_checkpoint(step):
        folder = run.stage.folder
        raise RunError(
            f"the model of {folder} is that of step {step}, which no longer has an intact checkpoint",
            hint=f"measure the model with `fairlead evaluate {folder}` instead",
        )


@contextmanager
def _open_candidates(stage: RunContext, summary: Mapping[str, Any]) -> Iterator[Candidates]:
    """Take ``stage`` from its starting weights to the end of the run."""
    directory = RunDirectory(stage.folder)
    last_step = summary["steps"]

    # The checkpointer only locates the weights. Nothing is trained, so it never has to save.
    optimizer = Optimizer(stage.recipe.optim, stage.models.trainable, last_step)
    state = RunState(stage.models.state(), optimizer, {}, stage.ranks)
    checkpointer = Checkpointer(directory.checkpoints, state, every="never", keep=1)
    if not checkpointer.is_intact(last_step):
        raise RunError(f"{directory.path} no longer has an intact checkpoint of its last step, {last_step}")

    candidates = Candidates(stage, checkpointer, last_step)
    try:
        candidates.save_start()
        stage.position.set_length(last_step, stage.position.outline)
        stage.position.clock.step = last_step
        stage.position.clock.tokens = summary["tokens"]
        if limit := summary.get("raised_limit"):
            stage.raise_response_limit(limit)
        checkpointer.mark_saved(last_step)
        candidates.load(Candidate(last_step))
        yield candidates
    finally:
        candidates.close()

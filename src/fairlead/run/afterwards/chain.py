"""Judges the last run of a chain, such as SFT and then PPO, against the model that the chain began with."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.errors import FairleadError, Interrupted, ModelError, describe_error
from fairlead.models.loading.folders import find_base_origin
from fairlead.results.diagnostics.damage import CheckRecord, Intent
from fairlead.results.diagnostics.decision import GAINS
from fairlead.results.diagnostics.heldout import has_verifier, judge_rows
from fairlead.results.diagnostics.likeness import LIKENESS
from fairlead.results.diagnostics.outcome import Result, SavedModel
from fairlead.results.diagnostics.runs import Row, Run, read_run
from fairlead.results.diagnostics.selection import START, Candidate, Purpose, check_candidate, list_alternatives, select
from fairlead.results.diagnostics.user_metric import MetricRecord
from fairlead.results.diagnostics.verdict import examine_model
from fairlead.results.tracking import ProgressLines, RunDirectory
from fairlead.results.tracking.results import identify_model
from fairlead.run.ending.evidence_files import load_findings
from fairlead.run.ending.metric import HeldoutMetric
from fairlead.run.ending.save import JudgedModel, save_weights
from fairlead.run.inputs.data import PythonInputs, follow_manifest
from fairlead.run.loading.build import assemble
from fairlead.run.loading.manifest import count_seen_heldout
from fairlead.run.loop.evaluation import Evaluate, build_evaluation
from fairlead.run.monitoring.evidence import derive_intent
from fairlead.run.monitoring.response_check import ResponseCheck, can_check_responses
from fairlead.run.settings.resolve import resolve
from fairlead.training.checkpoint import load_weights
from fairlead.training.sharded_tensors import write
from fairlead.utils.devices import release_memory


def judge_against(
    folder: Path,
    origin: str,
    scratch: Path,
    *,
    tests: Mapping[str, Any] = {},
    eval_path: str | None = None,
    is_edited: bool = False,
    is_full: bool = False,
    first_run: Path | None = None,
    repaired_model: Path | None = None,
) -> JudgedModel:
    """Repeat the evaluation and the response check of the run in ``folder``, as if it had started from ``origin``.

    Only one model is in memory at a time: the weights that differ are swapped through files in ``scratch``. Raises
    ModelError if the run is an adapter on other weights than those of ``origin``.

    Args:
        tests: values for the section `train`. The metric is measured only if they name one, or after a repair.
        eval_path: a file that replaces the held-out rows.
        is_edited: whether the files of the saved model were changed, so that its own tokenizer and template count.
        is_full: whether to check the responses to all prompts.
        first_run: a run that started from ``origin``, and may have the responses of that model already.
        repaired_model: where to save a weaker version of the update from ``origin``, if the run's model is damaged and
            that version is sound. The result is then about that one.
    """
    run = read_run(folder)
    stored = RunDirectory(folder).read_recipe()
    stored["train"] |= tests
    if eval_path is not None:
        stored["data"] |= {"eval_path": eval_path, "eval_fraction": 0.0}
    if is_edited:
        stored["model"]["tokenizer"] = str(RunDirectory(folder).model)
    stage, final = _load_both(run, stored, origin, scratch)
    recipe = stage.recipe

    own = load_findings(run).sections
    is_as_logged = own.scale is None and not run.has_other_weights and not is_edited and eval_path is None
    rows = _find_own_rows(stage, folder, final) if is_as_logged else {}
    evidence = _SwappedWeights(stage, {} if is_edited else {final: folder}, first_run, rows, is_full=is_full)
    if eval_path is not None:
        run = replace(run, manifest=run.manifest | {"seen_heldout": count_seen_heldout(stage)})

    def judge(candidate: Candidate) -> JudgedModel:
        record = None
        if recipe.train.metric is not None and ("metric" in tests or candidate != final):
            inputs = follow_manifest(PythonInputs(), run.manifest)
            record = HeldoutMetric(stage, inputs, evidence.use).compare(candidate)

        first = evidence.evaluate(START)
        last = evidence.evaluate(candidate)
        check = check_candidate(evidence, candidate, "verdict")
        findings = examine_model(run, first, last, check)

        # The limit is about the last run alone, and the other fields describe how its weights came about.
        history = {name: getattr(own, name) for name in ("selection", "scale", "learning", "actions", "salvage")}
        findings.sections = replace(findings.sections, limit=None, **history)
        figures = findings.sections.figures
        if figures is not None and figures.metric == LIKENESS and rows and first_run != folder:
            findings.sections.figures = replace(figures, other_metrics=[])  # They may be relative to another start.
        return JudgedModel(run, candidate, findings, check, metric=record)

    judged = judge(final)
    if repaired_model is None or not judged.findings.grounds.is_damaged:
        return judged
    try:
        return _repair(stage, evidence, judged, judge, repaired_model)
    except Interrupted:
        raise
    except Exception as error:  # A failed repair must not cost the finding that the model is damaged.
        reason = error.message if isinstance(error, FairleadError) else describe_error(error)
        judged.findings.sections.warnings.append(f"The damage could not be repaired: {reason}")
        return judged


def measure_metric(folder: Path, origin: str, scratch: Path, source: Any) -> MetricRecord:
    """Score the responses of the run's model and of ``origin`` with a metric, and measure nothing else."""
    run = read_run(folder)
    stored = RunDirectory(folder).read_recipe()
    stored["train"]["metric"] = source
    stage, final = _load_both(run, stored, origin, scratch)

    inputs = follow_manifest(PythonInputs(), run.manifest)
    with stage.toolbox or nullcontext():
        return HeldoutMetric(stage, inputs, partial(_use_weights, stage)).compare(final)


def save_start(folder: Path, origin: str, scratch: Path, target: Path) -> None:
    """Save the weights of ``origin`` as the run in ``folder`` would have, with its template and its kind of adapter."""
    directory = RunDirectory(folder)
    stage = _load(resolve(directory.read_recipe()).recipe, origin, directory.read_manifest(), scratch)
    save_weights(stage, target)


def _load_both(run: Run, stored: Mapping[str, Any], origin: str, scratch: Path) -> tuple[RunContext, Candidate]:
    """Return a context with the weights of ``origin``, and the candidate that stands for those of the run."""
    recipe = resolve(stored).recipe
    bases = {identify_model(find_base_origin(path)) for path in (str(run.path), origin)}
    if recipe.model.adapter is not None and len(bases) > 1:
        raise ModelError(f"{run.path} is an adapter on other weights than those of {origin}")

    final = Candidate(run.summary.get("verdict", {}).get("step") or run.summary["steps"])
    _store_weights(_load(recipe, str(run.path), run.manifest, scratch), final)
    release_memory()

    stage = _load(recipe, origin, run.manifest, scratch)
    _store_weights(stage, START)
    if limit := run.summary.get("raised_limit"):
        stage.raise_response_limit(limit)
    stage.position.clock.tokens = run.summary.get("tokens", 0)
    return stage, final


def _repair(
    stage: RunContext,
    evidence: _SwappedWeights,
    damaged: JudgedModel,
    judge: Callable[[Candidate], JudgedModel],
    target: Path,
) -> JudgedModel:
    """Return and save the largest share of the update that is sound and has a gain. Otherwise return ``damaged``."""
    evidence.forget_evaluations()  # The run's own rows may compare it with another start.
    candidate = select(evidence, damaged.candidate, list_alternatives(damaged.candidate)).candidate
    repaired = None if candidate == damaged.candidate else judge(candidate)
    if repaired is None or repaired.verdict.result not in (*GAINS, Result.UNCONFIRMED):
        damaged.findings.sections.warnings.append("No weaker version of the update was both sound and better.")
        return damaged

    with evidence.use(candidate):
        save_weights(stage, target)

    assert damaged.findings.damage is not None
    action = f"The model has {candidate.scale:.0%} of the trained update, because the whole update damaged it."
    sections = repaired.findings.sections
    sections.scale = candidate.scale
    sections.selection = SavedModel(candidate.step, candidate.scale, action)
    sections.actions = [*(sections.actions or ()), f"With the whole update: {damaged.findings.damage[0]}"]
    repaired.findings.notes.append(action)
    return repaired


def _find_own_rows(stage: RunContext, folder: Path, final: Candidate) -> dict[Candidate, Row]:
    """Return the run's evaluations against its own start, if there is no reason to repeat them against another."""
    by_step = {row["step"]: row for row in RunDirectory(folder).read_jsonl("heldout.jsonl")}
    first, last = by_step.get(START.step), by_step.get(final.step)
    if first is None or last is None:
        return {}

    # Imitation raises the log-probability of a new reply for every prompt, also where the data reject it. Measured
    # from an earlier model, that rise would hide that a preference loss has taught where the reply belongs.
    has_own_gain = last["kind"].startswith("policy") and judge_rows(first, last) is Result.IMPROVED
    is_judged_by_likeness = stage.feedback is not None and can_check_responses(stage)
    return {START: first, final: last} if has_own_gain or is_judged_by_likeness else {}


def _load(recipe: Recipe, path: str, manifest: Mapping[str, Any], scratch: Path) -> RunContext:
    """Load a model with the data, the reward and the limits of the run, in this process alone."""
    changes: dict[str, dict[str, Any]] = {
        "model": {"path": path},
        "data": {"template": manifest["template"]},
        "train": {"shard": "none", "offload_shards": False},
    }
    sections = {name: getattr(recipe, name).model_copy(update=values) for name, values in changes.items()}
    progress = ProgressLines(quiet=not recipe.tracking.console)
    recipe = recipe.model_copy(update=sections)
    inputs = follow_manifest(PythonInputs(), manifest)
    stage = assemble(recipe, find(recipe.algorithm), inputs, scratch, progress=progress)[0]
    return replace(stage, probes_reward=False)


def _locate_weights(stage: RunContext, candidate: Candidate) -> Path:
    return stage.folder / f"weights-{candidate.step}"


def _store_weights(stage: RunContext, candidate: Candidate) -> None:
    folder = _locate_weights(stage, candidate)
    folder.mkdir()
    write(folder, "model", stage.models.trainable, stage.ranks)


@contextmanager
def _use_weights(stage: RunContext, candidate: Candidate) -> Iterator[None]:
    load_weights(_locate_weights(stage, candidate), stage.models.trainable)
    if candidate.scale < 1:
        load_weights(_locate_weights(stage, START), stage.models.trainable, share=1 - candidate.scale)
    stage.position.clock.step = candidate.step  # At step 0, an evaluation takes the policy for the reference.
    yield


class _SwappedWeights:
    """The `Evidence` on the weights that a stage was loaded with, and on others that `_store_weights` has written."""

    def __init__(
        self,
        stage: RunContext,
        saved: Mapping[Candidate, Path],
        same_start: Path | None,
        rows: Mapping[Candidate, Row],
        *,
        is_full: bool,
    ) -> None:
        self._stage = stage
        self.use = partial(_use_weights, stage)
        # Building an evaluation may compute the reference's log-probabilities, which known rows make unnecessary
        # unless the model is repaired. Full weights are their own reference only until they are first swapped.
        self._evaluate = None if rows and stage.models.is_peft else self._build_evaluation()
        self.check = None
        if is_full or can_check_responses(stage):
            self.check = ResponseCheck(stage, self.use, is_full=is_full, saved=saved, same_start=same_start)
        self._rows = dict(rows)

    def _build_evaluation(self) -> Evaluate:
        return build_evaluation(find(self._stage.recipe.algorithm), self._stage, PythonInputs())

    def forget_evaluations(self) -> None:
        self._rows.clear()

    def evaluate(self, candidate: Candidate) -> Row | None:
        if candidate not in self._rows:
            if self._evaluate is None:
                with self.use(START):
                    self._evaluate = self._build_evaluation()
            with self.use(candidate), self._stage.heldout.collect(is_logging=False) as recorded:
                self._evaluate()
            if recorded:
                self._rows[candidate] = {"step": candidate.step, **recorded[-1]}
        return self._rows.get(candidate)

    def compare(self, candidate: Candidate, purpose: Purpose, num_looks: Mapping[str, int]) -> CheckRecord | None:
        with self._stage.progress("checking the responses"):
            return None if self.check is None else self.check.compare(candidate, purpose, num_looks)

    def find_intent(self, candidate: Candidate) -> Intent:
        return derive_intent(self._stage, self, candidate, has_verifier([*self._rows.values()]))

"""Judges the last run of a chain, such as SFT and then PPO, against the model that the chain began with."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.errors import ModelError
from fairlead.models.loading.folders import find_base_origin
from fairlead.results.diagnostics.damage import CheckRecord, Intent
from fairlead.results.diagnostics.heldout import has_verifier, judge_rows
from fairlead.results.diagnostics.outcome import Result, UserMetric, Verdict
from fairlead.results.diagnostics.runs import Row, read_run
from fairlead.results.diagnostics.selection import START, Candidate, Purpose, check_candidate
from fairlead.results.diagnostics.user_metric import summarise_metric
from fairlead.results.diagnostics.verdict import judge_model
from fairlead.results.tracking import ProgressLines, RunDirectory
from fairlead.results.tracking.results import identify_model
from fairlead.run.ending.metric import HeldoutMetric
from fairlead.run.ending.save import JudgedModel
from fairlead.run.inputs.data import PythonInputs, follow_manifest
from fairlead.run.loading.build import assemble
from fairlead.run.loop.evaluation import build_evaluation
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
    metric: UserMetric | None = None,
    *,
    tests: Mapping[str, Any] = {},
    is_full: bool = False,
) -> JudgedModel:
    """Repeat the evaluation and the response check of the run in ``folder``, as if it had started from ``origin``.

    Only one model is in memory at a time: the weights that differ are swapped through files in ``scratch``. Raises
    ModelError if the run is an adapter on other weights than those of ``origin``.

    Args:
        metric: the result of `train.metric`, which is measured anew only if ``tests`` names one.
        tests: values for the section `train`.
        is_full: whether to check the responses to all prompts.
    """
    run = read_run(folder)
    stored = RunDirectory(folder).read_recipe()
    stored["train"] |= tests
    recipe = resolve(stored).recipe
    bases = {identify_model(find_base_origin(path)) for path in (str(folder), origin)}
    if recipe.model.adapter is not None and len(bases) > 1:
        raise ModelError(f"{folder} is an adapter on other weights than those of {origin}")

    final = Candidate(run.summary["verdict"].get("step") or run.summary["steps"])
    _store_weights(_load(recipe, str(folder), run.manifest, scratch), final)
    release_memory()

    stage = _load(recipe, origin, run.manifest, scratch)
    if limit := run.summary.get("raised_limit"):
        stage.raise_response_limit(limit)
    stage.position.clock.tokens = run.summary.get("tokens", 0)
    own = Verdict.from_summary(run.summary)
    rows = _find_own_gain(folder, final) if own.scale is None else {}
    evidence = _SwappedWeights(stage, {final: folder}, rows, is_full=is_full)
    record = None
    if tests.get("metric") is not None:
        record = HeldoutMetric(stage, follow_manifest(PythonInputs(), run.manifest), evidence.use).compare(final)
        metric = summarise_metric(record)

    first = evidence.evaluate(START)
    last = evidence.evaluate(final)
    check = check_candidate(evidence, final, "verdict")
    verdict = judge_model(run, first, last, check, metric=metric)

    # The limit is about the last run alone, and the other fields describe weights that are still the same.
    verdict = replace(
        verdict, limit=None, selection=own.selection, scale=own.scale, learning=own.learning, actions=own.actions
    )
    return JudgedModel(final, verdict, check, metric=record)


def _find_own_gain(folder: Path, final: Candidate) -> dict[Candidate, Row]:
    """Return the evaluations of a preference loss against its own reference, if they show a gain.

    Imitation raises the log-probability of a new reply for every prompt, also where the data reject it. Measured from
    an earlier model, that rise would hide that the model has learned where the reply belongs.
    """
    by_step = {row["step"]: row for row in RunDirectory(folder).read_jsonl("heldout.jsonl")}
    first, last = by_step.get(START.step), by_step.get(final.step)
    if first is None or last is None or not last["kind"].startswith("policy"):
        return {}
    return {START: first, final: last} if judge_rows(first, last) is Result.IMPROVED else {}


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


class _SwappedWeights:
    """The `Evidence` on the weights that a stage was loaded with, and on others that `_store_weights` has written."""

    def __init__(
        self, stage: RunContext, saved: Mapping[Candidate, Path], rows: Mapping[Candidate, Row], *, is_full: bool
    ) -> None:
        _store_weights(stage, START)
        self._stage = stage
        # Building an evaluation may compute the reference's log-probabilities, which known rows make unnecessary.
        self._evaluate = None if rows else build_evaluation(find(stage.recipe.algorithm), stage, PythonInputs())
        is_checked = is_full or can_check_responses(stage)
        self._check = ResponseCheck(stage, self.use, is_full=is_full, saved=saved) if is_checked else None
        self._rows = dict(rows)

    @contextmanager
    def use(self, candidate: Candidate) -> Iterator[None]:
        stage = self._stage
        load_weights(_locate_weights(stage, candidate), stage.models.trainable)
        stage.position.clock.step = candidate.step  # At step 0, an evaluation takes the policy for the reference.
        yield

    def evaluate(self, candidate: Candidate) -> Row | None:
        if candidate not in self._rows and self._evaluate is not None:
            with self.use(candidate), self._stage.heldout.collect(is_logging=False) as recorded:
                self._evaluate()
            if recorded:
                self._rows[candidate] = {"step": candidate.step, **recorded[-1]}
        return self._rows.get(candidate)

    def compare(self, candidate: Candidate, purpose: Purpose, num_looks: Mapping[str, int]) -> CheckRecord | None:
        with self._stage.progress("checking the responses"):
            return None if self._check is None else self._check.compare(candidate, purpose, num_looks)

    def find_intent(self, candidate: Candidate) -> Intent:
        return derive_intent(self._stage, self, candidate, has_verifier([*self._rows.values()]))

"""The interventions of versions up to 0.4, with which their stored runs resume.

Unlike the present ones, these let held-out scores decide the learning rate and the last step. Their penalties need no
variant, because the stored calibration has their thresholds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import fmean, variance
from typing import Any

from fairlead._compat.intervention_state import CALIBRATION_FILE
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE, BUILTIN_KEY
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.config.automatic import has_open_length
from fairlead.results.diagnostics.damage import CheckRecord, DefectFinding, Intent
from fairlead.results.diagnostics.defects import Measurement, Norms, ParsedResponse, build_measurement
from fairlead.results.diagnostics.heldout import find_obstacle, has_verifier
from fairlead.results.diagnostics.repetition import RepetitionLimit
from fairlead.results.diagnostics.runs import Row
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.engines.native import Job as SamplingJob
from fairlead.run.data import began_before
from fairlead.run.interventions import budget
from fairlead.run.interventions.base import Action, NotApplicableError, Setup
from fairlead.run.interventions.catalog import Job, list_defaults
from fairlead.run.interventions.evidence import StepEvidence
from fairlead.run.interventions.gatherer import EvidenceGatherer
from fairlead.run.interventions.kl_steering import KLSteering
from fairlead.run.interventions.opening import UNITS, Variant
from fairlead.run.interventions.protected_endings import ProtectedEndings
from fairlead.run.interventions.stop_at_plateau import StopAtPlateau
from fairlead.run.interventions.stop_on_harm import StopOnHarm
from fairlead.run.monitoring.harm import HarmCheck
from fairlead.types import Prompt, Sampling


def choose_variant(manifest: Mapping[str, Any]) -> Variant:
    """Return the interventions of the version that began a run. A new run has an empty manifest."""
    if not began_before(manifest, 6):
        return Variant()
    former = (_EndingsWithLikelihood, _SpendingSteering, _StopWithoutHeldoutGain, _StopOnHarmAtMeasurement)
    units = UNITS | {unit.name: unit for unit in former}
    if not began_before(manifest, 5):
        return Variant(_list_former_defaults, units, _HeldoutGatherer, _HarmCheckByDefect)
    units[KLSteering.name] = _UnsaturatedSteering
    return Variant(_list_former_defaults, units, _HeldoutGatherer, _OpeningCheck)


def _list_former_defaults(job: Job) -> set[str]:
    recipe = job.recipe
    names = list_defaults(job) - {"growing_length_limit"}
    if not job.is_steerable:  # A fixed learning rate also removed the early endings.
        return names - {"stop_at_budget", "stop_at_plateau"}
    if recipe.train.retention and recipe.common.pace == "heldout" and has_open_length(recipe):
        names.add("stop_on_harm")
    return names


# --- version 0.4 -----------------------------------------------------------------------------------------------------

SMALL_ROUND = 64
"""A fast run with up to this many responses per round skips every other measurement, after the first two."""
VERIFIER_PATIENCE = 3
MIN_WINDOW = 5
NUM_WINDOWS = 8
LEVEL_SHARE = 0.15


class _SpendingSteering(KLSteering):
    """Raises the rate until the budget is spent, also in a long run and against a reward model."""

    limits_rate = False


class _EndingsWithLikelihood(ProtectedEndings):
    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        if setup.algorithm.safeguard(setup.stage.settings) is None:
            raise NotApplicableError("the run began without it")


def _read_verified_scores(stage: RunContext) -> list[float]:
    """Return the mean score of each evaluation, if the run follows them. All ranks must call this together."""

    def read() -> list[float]:
        rows = RunDirectory(stage.folder).read_jsonl("heldout.jsonl")
        if not has_verifier(rows) or len(set(rows[-1]["prompts"])) < MIN_PROMPTS:
            return []
        return [fmean(row["values"]) for row in rows if find_obstacle(row, rows[-1]) is None]

    return stage.ranks.broadcast(read) if budget.exempts_verifier(stage) else []


class _HeldoutGatherer(EvidenceGatherer):
    """Measures at even intervals. Recognises a verifier by its held-out scores, and only at those steps."""

    max_probe_size = BATCH_SIZE

    def _is_measurement_due(self, step: int) -> bool:
        return step % (self._count_intervals(step) * self._interval) == 0

    def _locate_previous_measurement(self, step: int) -> tuple[int, int]:
        intervals = self._count_intervals(step)
        return max(0, step - intervals * self._interval), intervals

    def _count_intervals(self, step: int) -> int:
        rounds = self._setup.rounds
        is_small = rounds is not None and rounds.responses_per_round <= SMALL_ROUND
        return 2 if is_small and step // self._interval > 2 and budget.is_fast(self._stage) else 1

    def _detect_verifier(self, source: RolloutSource, *, is_measured: bool) -> bool:
        if not is_measured:
            return False
        self._add_distinct_scores(source)
        return bool(_read_verified_scores(self._stage))


class _StopWithoutHeldoutGain(StopAtPlateau):
    def describe(self) -> str:
        return "ends when the training score has levelled off, or a verifier's held-out score has stopped rising"

    def decide(self, evidence: StepEvidence) -> Action | None:
        rounds = evidence.rounds
        if rounds is None or evidence.measured is None or evidence.step >= evidence.num_steps:
            return None

        stage = self._stage
        scores = _read_verified_scores(stage)
        if len(scores) > VERIFIER_PATIENCE and max(scores[-VERIFIER_PATIENCE:]) <= max(scores[:-VERIFIER_PATIENCE]):
            reason = f"the held-out score has not exceeded {max(scores):.3g} in {VERIFIER_PATIENCE} evaluations"
            return self._stop(reason)

        window = max(MIN_WINDOW, evidence.num_steps // rounds.steps_per_round // NUM_WINDOWS)
        if not has_levelled_off(rounds.means, window):
            return None
        since = evidence.step - 2 * window * rounds.steps_per_round
        directory = RunDirectory(stage.folder)
        if stage.ranks.broadcast(lambda: is_heldout_rising(directory.read_jsonl("heldout.jsonl"), since)):
            return None
        return self._stop(f"the mean score has levelled off at {fmean(rounds.means[-window:]):.3g}")


def has_levelled_off(scores: Sequence[float], window: int) -> bool:
    """Return whether the scores rose clearly, and the last ``window`` ones added little even if they were unlucky."""
    if len(scores) <= 2 * window:
        return False
    first = scores[: window // 2]
    previous = scores[-2 * window : -window]
    latest = scores[-window:]
    rise = fmean(latest) - fmean(first)
    error = math.sqrt((variance(previous) + variance(latest)) / window)
    return rise > 0 and max(0.0, fmean(latest) - fmean(previous)) + error <= LEVEL_SHARE * rise


def is_heldout_rising(rows: Sequence[Row], since: int) -> bool:
    """Return whether the best evaluation is the latest one, or one from the step ``since`` on. Ties go to the first.

    ``rows`` are those of heldout.jsonl. A score that every response gets is taken to be the highest possible.
    """
    comparable = [row for row in rows if find_obstacle(row, rows[-1]) is None]
    if len(comparable) < 2 or len(set(rows[-1]["values"])) == 1:
        return False
    best = max(comparable, key=lambda row: fmean(row["values"]))
    return best is not comparable[0] and best["step"] >= min(since, rows[-1]["step"])


class _StopOnHarmAtMeasurement(StopOnHarm):
    """Ends the run at the first measurement after the look."""

    def decide(self, evidence: StepEvidence) -> Action | None:
        has_verifier = evidence.rounds is not None and evidence.rounds.has_verifier
        if self._lasting_harm and has_verifier and evidence.step < evidence.num_steps:
            return self._stop(f"despite retention, {self._lasting_harm}")
        self._count_looks(evidence)
        return None


class _HarmCheckByDefect(HarmCheck):
    @property
    def _intent(self) -> Intent:
        return replace(super()._intent, excuses_examples=False)


# --- version 0.3 and earlier -----------------------------------------------------------------------------------------

OPENING_NORMS = Norms(RepetitionLimit(size=2, share=0.2))
"""In a few tokens, a phrase that occurs twice is ordinary. With this limit, a loop repeats half of an opening."""


class _UnsaturatedSteering(_SpendingSteering):
    """Slows down even far below its budget, and ignores retention."""

    saturates_offline = False

    def decide(self, evidence: StepEvidence) -> Action | None:
        return super().decide(replace(evidence, is_restrained=False))

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state["is_capped"] is None:  # A run that was stored without this entry is capped if it imitates responses.
            directory = RunDirectory(self._stage.folder)
            calibration = directory.read_json(CALIBRATION_FILE) if (directory.path / CALIBRATION_FILE).is_file() else {}
            state = {**state, "is_capped": bool(calibration.get("likelihood"))}
        super().load_state_dict(state)


class _OpeningCheck(_HarmCheckByDefect):
    """Reads only short openings, without a system prompt, and counts any harm."""

    def _adapt_builtin(self, prompts: Sequence[Prompt]) -> Sequence[Prompt]:
        return prompts

    def _build_jobs(self) -> list[SamplingJob]:
        sampling = Sampling(self._stage.recipe.train.retention_tokens, top_k=1)
        return [SamplingJob(self.prompts[:BATCH_SIZE], sampling, BUILTIN_KEY)]

    def _calls_for_retention(self, finding: DefectFinding, record: CheckRecord) -> bool:
        return True

    def _measure(self, responses: Sequence[ParsedResponse]) -> list[Measurement]:
        return measure_openings(responses)


def measure_openings(responses: Sequence[ParsedResponse]) -> list[Measurement]:
    """A response that was cut off is not curt, and is not the same as another one that merely begins like it."""
    measurements = [build_measurement(each, OPENING_NORMS) for each in responses]
    for index, measurement in enumerate(measurements):
        measurement["answer"] = ""  # Those runs compare only checksums.
        if not measurement["finished"]:
            measurement["defects"] = {**measurement["defects"], "curt": 0.0}
            measurement["checksum"] = index
    return measurements

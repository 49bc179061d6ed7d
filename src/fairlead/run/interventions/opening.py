"""Creates the interventions of a run, and stores what they calibrate."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from fairlead._compat.intervention_state import CALIBRATION_FILE, convert_calibration
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.config.interventions import InterventionList
from fairlead.results.tracking import RunDirectory
from fairlead.run.interventions.applied import Interventions, StartingWeights
from fairlead.run.interventions.base import Calibration, Intervention, NotApplicableError, Setup
from fairlead.run.interventions.catalog import (
    Job,
    choose_interventions,
    describe_obstacle,
    list_defaults,
    warn_of_obstacles,
)
from fairlead.run.interventions.earlier_weights import EarlierWeights
from fairlead.run.interventions.early_stopping import StopWithoutImprovement
from fairlead.run.interventions.gatherer import EvidenceGatherer
from fairlead.run.interventions.growing_length_limit import GrowingLengthLimit
from fairlead.run.interventions.kl_steering import KLSteering
from fairlead.run.interventions.length_penalty import LengthPenalty
from fairlead.run.interventions.off_topic_penalty import OffTopicPenalty
from fairlead.run.interventions.preferred_imitation import PreferredImitation
from fairlead.run.interventions.preferred_likelihood import PreferredLikelihood
from fairlead.run.interventions.protected_endings import ProtectedEndings
from fairlead.run.interventions.repetition_penalty import RepetitionPenalty
from fairlead.run.interventions.retention import Retention
from fairlead.run.interventions.reward_bound import RewardBound
from fairlead.run.interventions.save_best import SaveBest
from fairlead.run.interventions.scaled_update import ScaledUpdate
from fairlead.run.interventions.stop_at_budget import StopAtBudget
from fairlead.run.interventions.stop_at_plateau import StopAtPlateau
from fairlead.run.interventions.stop_on_harm import StopOnHarm
from fairlead.run.interventions.stop_when_overoptimised import StopWhenOveroptimised
from fairlead.run.interventions.unfinished_penalty import UnfinishedPenalty
from fairlead.run.monitoring.harm import HarmCheck
from fairlead.run.monitoring.probe import Probe
from fairlead.types import Algorithm, Source
from fairlead.utils.messages import DetailText, WarningText

UNITS: dict[str, type[Intervention]] = {
    unit.name: unit
    for unit in (
        RewardBound,
        RepetitionPenalty,
        OffTopicPenalty,
        UnfinishedPenalty,
        LengthPenalty,
        PreferredImitation,
        PreferredLikelihood,
        ProtectedEndings,
        Retention,
        KLSteering,
        GrowingLengthLimit,
        StopAtBudget,
        StopOnHarm,
        StopAtPlateau,
        StopWithoutImprovement,
        StopWhenOveroptimised,
        SaveBest,
        EarlierWeights,
        ScaledUpdate,
    )
}


@dataclass(frozen=True, slots=True)
class Variant:
    """The implementation of the interventions. A stored run keeps that of its version (`_compat.interventions`)."""

    find_defaults: Callable[[Job], set[str]] = list_defaults
    units: Mapping[str, type[Intervention]] = field(default_factory=lambda: UNITS)
    gatherer: type[EvidenceGatherer] = EvidenceGatherer
    harm_check: type[HarmCheck] = HarmCheck

    def choose(self, stage: RunContext) -> list[str]:
        return choose_interventions(Job(stage.recipe, stage.objects), self.find_defaults)


def check_inputs(stage: RunContext, variant: Variant) -> None:
    """Read the prompts of retention, so that a mistake in them is reported before the data are prepared."""
    if "retention" in variant.choose(stage):
        stage.once(variant.harm_check)


def open_interventions(
    stage: RunContext,
    algorithm: Algorithm[Any],
    source: Source,
    variant: Variant,
    *,
    probe: Probe | None = None,
    make_room: Callable[[int], bool] = lambda _: True,
) -> Interventions:
    """All ranks must call this together, while the model has its starting weights."""
    start = StartingWeights()
    setup = Setup(
        stage,
        algorithm,
        source.num_steps,
        rounds=source if isinstance(source, RolloutSource) else None,
        calibrate=CalibrationFile(stage).calibrate,
        open_harm_check=partial(stage.once, variant.harm_check),
        use_start=start.use,
        make_room=make_room,
        named=InterventionList.parse(stage.recipe.train.interventions).added,
    )
    warnings = warn_of_obstacles(Job(stage.recipe, stage.objects))
    stage.notes.extend(WarningText(f"warning: {warning}") for warning in warnings)

    units: list[Intervention] = []
    for name in variant.choose(stage):
        try:
            units.append(variant.units[name](setup))
        except NotApplicableError as error:
            note = describe_obstacle(name, str(error))
            stage.notes.append(WarningText(f"warning: {note}") if name in setup.named else DetailText(note))

    gatherer = variant.gatherer(setup, measures_movement=any(unit.needs_movement for unit in units), probe=probe)
    return Interventions(stage, units, gatherer, start)


class CalibrationFile:
    """Keeps each calibration in calibration.json, because a reward need not give the same scores a second time."""

    def __init__(self, stage: RunContext) -> None:
        self._stage = stage
        self._directory = RunDirectory(stage.folder)
        self._stored: dict[str, Calibration] = stage.ranks.broadcast(self._read)

    def _read(self) -> dict[str, Calibration]:
        directory = self._directory
        if directory.calibration.is_file():
            return directory.read_json(directory.calibration.name)
        if (directory.path / CALIBRATION_FILE).is_file():
            return convert_calibration(directory.read_json(CALIBRATION_FILE))
        return {}

    def calibrate(self, name: str, measure: Callable[[], Calibration]) -> Calibration:
        if name not in self._stored:
            try:
                self._stored[name] = measure()
            except NotApplicableError as error:
                self._stored[name] = {"skipped": str(error)}
            if self._stage.ranks.is_main_process and self._stage.folder.is_dir():
                self._directory.write_json(self._directory.calibration.name, self._stored)

        if reason := self._stored[name].get("skipped"):
            raise NotApplicableError(reason)
        return self._stored[name]

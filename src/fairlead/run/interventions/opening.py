"""Creates the interventions of a run, and stores what they calibrate."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.config.interventions import InterventionList
from fairlead.results.tracking import RunDirectory
from fairlead.run.interventions.applied import Interventions, StartingWeights
from fairlead.run.interventions.base import Calibration, Intervention, NotApplicableError, Setup
from fairlead.run.interventions.catalog import Job, choose_interventions, describe_obstacle, warn_of_obstacles
from fairlead.run.interventions.early_stopping import StopWithoutImprovement
from fairlead.run.interventions.formatting_penalty import FormattingPenalty
from fairlead.run.interventions.gatherer import EvidenceGatherer
from fairlead.run.interventions.growing_length_limit import GrowingLengthLimit
from fairlead.run.interventions.kl_steering import KLSteering
from fairlead.run.interventions.off_topic_penalty import OffTopicPenalty
from fairlead.run.interventions.preferred_likelihood import PreferredLikelihood
from fairlead.run.interventions.repetition_penalty import RepetitionPenalty
from fairlead.run.interventions.retention import Retention
from fairlead.run.interventions.retention_prompts import load_retention_prompts
from fairlead.run.interventions.reward_bound import RewardBound
from fairlead.run.interventions.save_best import SaveBest
from fairlead.run.interventions.stop_when_overoptimised import StopWhenOveroptimised
from fairlead.run.interventions.unfinished_penalty import UnfinishedPenalty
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
        FormattingPenalty,
        PreferredLikelihood,
        Retention,
        KLSteering,
        GrowingLengthLimit,
        StopWithoutImprovement,
        StopWhenOveroptimised,
        SaveBest,
    )
}


def check_inputs(stage: RunContext) -> None:
    """Read the prompts of retention, so that a mistake in them is reported before the data are prepared."""
    if "retention" in choose_interventions(Job(stage.recipe, stage.objects)):
        stage.once(load_retention_prompts)


def open_interventions(
    stage: RunContext,
    algorithm: Algorithm[Any],
    source: Source,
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
        use_start=start.use,
        make_room=make_room,
        named=InterventionList.parse(stage.recipe.train.interventions).added,
    )
    job = Job(stage.recipe, stage.objects)
    stage.notes.extend(WarningText(f"warning: {warning}") for warning in warn_of_obstacles(job))

    units: list[Intervention] = []
    for name in choose_interventions(job):
        try:
            units.append(UNITS[name](setup))
        except NotApplicableError as error:
            note = describe_obstacle(name, str(error))
            stage.notes.append(WarningText(f"warning: {note}") if name in setup.named else DetailText(note))

    gatherer = EvidenceGatherer(setup, measures_movement=any(unit.needs_movement for unit in units), probe=probe)
    return Interventions(stage, units, gatherer, start)


class CalibrationFile:
    """Keeps each calibration in calibration.json, because a reward need not give the same scores a second time."""

    def __init__(self, stage: RunContext) -> None:
        self._stage = stage
        self._directory = RunDirectory(stage.folder)
        self._stored: dict[str, Calibration] = stage.ranks.broadcast(self._directory.read_calibration)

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

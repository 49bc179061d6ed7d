"""Penalises a reply that would suit any prompt, or that copies its own.

A reward model often prefers one pleasant reply to every prompt. But a refusal is such a reply too, and only the chosen
responses show which of them are wanted. By default, a run without chosen responses therefore has no such penalty.
"""

from __future__ import annotations

from collections.abc import Sequence

from fairlead.algorithms.shared.measurement.dependence import NUM_OTHER_PROMPTS, DependenceMeter
from fairlead.results.diagnostics.defects import (
    MIN_SEVERITY,
    MIN_SHARING_PROMPTS,
    Norms,
    ParsedResponse,
    measure_copying,
    measure_defects,
)
from fairlead.results.diagnostics.repetition import RepetitionLimit
from fairlead.results.diagnostics.statistics import is_share_higher
from fairlead.rollout.rows import select_round_prompts
from fairlead.run.interventions.base import Calibration, NotApplicableError, Setup
from fairlead.run.interventions.evidence import ScoredRound
from fairlead.run.interventions.penalty import Penalty
from fairlead.run.interventions.start_scores import StartScores, get_scoring


class OffTopicPenalty(Penalty):
    name = "off_topic_penalty"

    def __init__(self, setup: Setup) -> None:
        stage = setup.stage
        if stage.toolbox is not None:
            raise NotApplicableError("the turns of an episode follow from the results of its tools")
        super().__init__(setup)

        # A default yields to the data, but a user who names the penalty gets it.
        objection = self._calibration.get("objection")
        if objection and self.name not in setup.named:
            raise NotApplicableError(objection)

        prompts = select_round_prompts(get_scoring(stage).prompts, NUM_OTHER_PROMPTS, 0, stage.recipe.seed + 2)
        self._meter = DependenceMeter(stage, "reference", stage.renderer.prompt_ids(prompts))

    @staticmethod
    def fit(start: StartScores) -> Calibration:
        norms = start.norms
        if not norms.dependence:
            raise NotApplicableError("the starting model cannot tell which prompt a normal response belongs to")
        num_refusals = sum(measure_defects(response, norms).get("declining", 0.0) for response in start.chosen)
        return {
            "objection": _find_objection(start),
            "excuses_refusals": num_refusals >= MIN_SHARING_PROMPTS,
            "dependence": norms.dependence,
            "stock_trigrams": sorted(map(list, norms.stock_trigrams)),
            "ngram_size": norms.repetition.size,
            # If the data quote their prompts, an answer that restates the question may be right.
            "copied_share": None if norms.copied_share else norms.copied_share,
        }

    def measure_severities(self, scored: ScoredRound) -> list[float]:
        experience = scored.experience
        # The round's reference log-probabilities save a pass, unless a temperature or truncation has changed them.
        is_plain = self._stage.recipe.common.temperature == 1 and experience.support is None
        known_logprobs = experience.tokens.reference_logprobs if is_plain else None
        responses = self._meter.measure(scored.responses, known_logprobs)

        calibration = self._calibration
        norms = Norms(
            RepetitionLimit(calibration["ngram_size"], 0.0),
            calibration["dependence"],
            frozenset(map(tuple, calibration["stock_trigrams"])),
            copied_share=calibration["copied_share"],
        )

        severities: list[float] = []
        for response in responses:
            # A refusal suits any prompt, but the chosen responses may show that the user wants some.
            is_excused = calibration.get("excuses_refusals", False) and measure_defects(response, norms).get(
                "declining"
            )
            severities.append(0.0 if is_excused else _measure_severity(response, norms))
        return severities

    def describe_defect(self) -> str:
        return "ignoring the prompt"


def _measure_severity(response: ParsedResponse, norms: Norms) -> float:
    severity = measure_defects(response, norms).get("off_topic", 0.0)
    if not response.tokens or norms.copied_share is None:
        return severity

    # Copying the prompt is the easiest way to depend on it, so it must not avoid this penalty.
    return max(severity, measure_copying(response, norms.repetition.size) - norms.copied_share)


def _count_penalised(responses: Sequence[ParsedResponse], norms: Norms) -> int:
    severities = [_measure_severity(response, norms) for response in responses]
    return sum(severity >= MIN_SEVERITY for severity in severities)


def _find_objection(start: StartScores) -> str | None:
    """Return why the penalty could work against the data, or None."""
    if not start.chosen:
        return "there are no chosen responses that show which general replies are wanted"

    num_chosen = _count_penalised(start.chosen, start.norms)
    num_sampled = _count_penalised(start.sampled, start.norms)
    if is_share_higher(num_chosen, len(start.chosen), num_sampled, len(start.sampled)):
        return "it would penalise the chosen responses more often than the starting model's"
    return None

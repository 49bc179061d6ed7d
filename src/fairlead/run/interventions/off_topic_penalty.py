"""Penalises a reply that would suit any prompt, or that copies its own.

A refusal is such a reply, and it is excused only if several chosen responses have its wording. The penalty can
therefore reverse what a reward asks for, and is not a default.
"""

from __future__ import annotations

from fairlead.algorithms.shared.measurement.dependence import NUM_OTHER_PROMPTS, DependenceMeter
from fairlead.results.diagnostics.defects import Norms, measure_defects
from fairlead.results.diagnostics.repetition import RepetitionLimit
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

        prompts = select_round_prompts(get_scoring(stage).prompts, NUM_OTHER_PROMPTS, 0, stage.recipe.seed + 2)
        self._meter = DependenceMeter(stage, "reference", stage.renderer.prompt_ids(prompts))

    @staticmethod
    def fit(start: StartScores) -> Calibration:
        norms = start.norms
        if not norms.dependence:
            raise NotApplicableError("the starting model cannot tell which prompt a normal response belongs to")
        return {
            "dependence": norms.dependence,
            "stock_trigrams": sorted(map(list, norms.stock_trigrams)),
            "ngram_size": norms.repetition.size,
            # If the data quote their prompts, an answer that restates the question may be right.
            "copied_share": None if norms.copied_share else norms.copied_share,
        }

    def measure_severities(self, scored: ScoredRound) -> list[float]:
        experience = scored.experience
        is_plain = self._stage.recipe.common.temperature == 1 and experience.support is None
        responses = self._meter.measure(scored.responses, experience.tokens.reference_logprobs if is_plain else None)

        calibration = self._calibration
        norms = Norms(
            RepetitionLimit(calibration["ngram_size"], 0.0),
            calibration["dependence"],
            frozenset(map(tuple, calibration["stock_trigrams"])),
            copied_share=calibration["copied_share"],
        )
        defects = [measure_defects(response, norms) for response in responses]
        # Copying the prompt is the easiest way to depend on it, so it must not avoid this penalty.
        return [max(each.get("off_topic", 0.0), each.get("parroting", 0.0)) for each in defects]

    def describe_defect(self) -> str:
        return "ignoring the prompt"

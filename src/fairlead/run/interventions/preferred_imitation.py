"""Adds an SFT term for the chosen responses to a policy gradient against a reward model.

A policy gradient learns only from what the policy samples, and the starting model may hardly ever write what the data
prefer. The term shows it those responses, and keeps the content that the reward does not judge.
"""

from __future__ import annotations

import math
from statistics import fmean

from fairlead.algorithms.shared.online.pretrain_mix import TextSource, build_likelihood_pass
from fairlead.algorithms.shared.preferred import render_preferred
from fairlead.run.interventions.base import Calibration, Intervention, NotApplicableError, Setup
from fairlead.run.interventions.start_loss import clamp_start_loss
from fairlead.run.interventions.start_scores import StartScores, read_start_scores
from fairlead.training.gradient import AddedPass

WEIGHT = 0.85
"""The weight of the term, before it is divided by the starting model's loss on the chosen responses."""
OPEN_ENDED_LOSS = 2.5
MIN_OPEN_ENDED_LEAD = 1.5
"""Above this loss per token, a chosen response is one of very many, and imitation mostly teaches its accidents. It
must then lead by this many standard deviations, so that the policy rarely samples an equally good response by itself.
"""
MAX_BATCH_SIZE = 8
EPOCHS = 3
"""A long run takes fewer responses per step and gives them less weight, so that it does not memorise them."""


class PreferredImitation(Intervention):
    name = "preferred_imitation"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        stage = setup.stage
        settings = stage.recipe.settings
        if setup.rounds is None or settings.ptx is not None or stage.toolbox is not None:
            raise NotApplicableError("it cannot be combined with ptx, tools, an environment or a custom source")
        if settings.loss_agg_mode in ("seq-mean-token-sum", "seq-mean-token-sum-norm"):
            raise NotApplicableError("the loss is not a mean per token, so the term's weight would not suit it")

        weight = setup.calibrate(self.name, self._calibrate)["weight"]
        trees = render_preferred(stage)
        if not trees:
            raise NotApplicableError("there are no chosen responses")
        batch_size = min(MAX_BATCH_SIZE, math.ceil(EPOCHS * len(trees) / max(1, setup.num_steps)))
        self._weight = weight * (batch_size / MAX_BATCH_SIZE)
        self._num_responses = len(trees)
        self._source = TextSource(stage, trees, batch_size)

    def _calibrate(self) -> Calibration:
        if any(doubt.is_decisive for doubt in self._stage.doubts):
            raise NotApplicableError("the reward model is in doubt")
        return {"weight": choose_weight(read_start_scores(self._stage))}

    def describe(self) -> str:
        return f"an SFT term of weight {self._weight:.2g} for {self._num_responses} chosen responses"

    def build_pass(self, step: int) -> AddedPass:
        return AddedPass(build_likelihood_pass(self.name, self._weight), self._source.batches(step - 1))


def choose_weight(start: StartScores) -> float:
    """Raise `NotApplicableError` if imitating the chosen responses would hold the policy back."""
    if not start.chosen:
        raise NotApplicableError("there are no chosen responses")
    loss = -fmean([logprob for response in start.chosen for logprob in response.logprobs] or [0.0])
    min_lead = MIN_OPEN_ENDED_LEAD * start.spread if loss > OPEN_ENDED_LOSS else 0.0
    if not start.lead or start.lead < min_lead:
        raise NotApplicableError("the chosen responses do not score clearly above the starting model's")
    return round(WEIGHT / clamp_start_loss(loss), 2)

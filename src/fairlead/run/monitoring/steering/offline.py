"""Steers a run that trains on fixed responses, such as DPO."""

from __future__ import annotations

import math
from statistics import fmean

from fairlead.algorithms.shared.context import RunContext
from fairlead.run.monitoring.steering.probe import Probe, sample_offline_probe
from fairlead.run.monitoring.steering.source import RateBounds, Steering
from fairlead.types import Source

OFFLINE_MEASUREMENTS = 20
MAX_OFFLINE_INTERVAL = 25
"""A run is measured about 20 times, but at least every 25 steps."""
MAX_OFFLINE_FACTOR = 2.0
"""The rate stops growing here, because a larger one would only memorise the responses."""
FITTED_LOSS = 0.3
"""Below this fraction of the first loss, the rate falls with the square of the loss. Adam would otherwise keep taking
full steps on pairs that are already separated, which lowers the likelihood of both responses.
"""


class OfflineSteering(Steering):
    """Lets the rate grow only a little, and lowers it once the data are fitted."""

    def __init__(self, source: Source, stage: RunContext, budget: float, *, probe: Probe | None = None) -> None:
        interval = min(math.ceil(source.num_steps / OFFLINE_MEASUREMENTS), MAX_OFFLINE_INTERVAL)
        super().__init__(source, stage, budget, interval, probe)

    def _sample_probe(self) -> Probe:
        return sample_offline_probe(self._stage)

    def _choose_bounds(self) -> RateBounds:
        may_grow = self._controller.factor < MAX_OFFLINE_FACTOR
        saturates = not self._stage.has_former_monitoring
        first_loss, *recent_losses = self._losses
        if first_loss <= 0 or not recent_losses:
            return RateBounds(may_grow, saturates=saturates)

        relative_loss = max(0.0, fmean(recent_losses)) / (FITTED_LOSS * first_loss)
        return RateBounds(may_grow, limit=relative_loss**2, saturates=saturates)

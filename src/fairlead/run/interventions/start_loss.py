"""The starting model's loss on the preferred responses, by which the weight of a term for their likelihood is divided.

A response with a high loss is only one of many that would do, so imitating it closely would outweigh the preference.
"""

from __future__ import annotations

MIN_START_LOSS = 0.7
MAX_START_LOSS = 3.5
"""At DPO's default beta, these bounds keep the term's weight between the published values 1 and 0.2."""


def clamp_start_loss(nats_per_token: float) -> float:
    return min(max(nats_per_token, MIN_START_LOSS), MAX_START_LOSS)

"""Calls a reward without affecting the run that uses it."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

import torch

from fairlead.models.recovery import BatchLimits
from fairlead.rollout.rewards import EnsembleReward, LabelReward, ModelReward, WeightedReward
from fairlead.rollout.rewards.loaded import LoadedReward
from fairlead.types import Reward
from fairlead.utils import devices


@contextmanager
def preserve_state(reward: Reward, device: torch.device) -> Generator[None]:
    """Restore the random state and the reward's batch sizes, which shrink if an edited response runs out of memory."""
    saved = [(limits, limits.state_dict()) for limits in _list_batch_limits(reward)]
    try:
        with torch.random.fork_rng([] if devices.is_cpu(device) else [device], device_type=device.type):
            yield
    finally:
        for limits, state in saved:
            limits.load_state_dict(state)


def _list_batch_limits(reward: Reward) -> list[BatchLimits]:
    if isinstance(reward, WeightedReward | EnsembleReward):
        parts = reward.rewards if isinstance(reward, WeightedReward) else reward.members
        return [limits for part in parts for limits in _list_batch_limits(part)]
    return [reward._limits] if isinstance(reward, ModelReward | LabelReward | LoadedReward) else []

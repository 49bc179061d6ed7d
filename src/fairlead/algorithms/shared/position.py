"""Tells rewards, evaluations and callbacks how far a run has come."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fairlead.config.schema import TrainSection
from fairlead.rollout.rewards.functions import build_trainer_state
from fairlead.training.loop import Clock
from fairlead.types import SourceOutline

if TYPE_CHECKING:
    from transformers import TrainerState


class RunPosition:
    """The present step and the planned length of a run.

    Reward functions are opened before the length is known, but are called with it, so they read it from here.
    """

    def __init__(self) -> None:
        self.clock = Clock()
        """Only the training loop advances it."""
        self.num_steps = 0
        self.outline = SourceOutline()
        self.raised_limit: int | None = None
        """The length limit of the responses, if it is no longer `max_new_tokens`."""
        self._trainer_state: TrainerState | None = None

    def set_length(self, num_steps: int, outline: SourceOutline) -> None:
        self.num_steps = num_steps
        self.outline = outline

    def get_trainer_state(self, train: TrainSection, *, is_main_process: bool) -> TrainerState:
        """Return the position as transformers describes it. It is always the same object, which `Callbacks` extends."""
        state = self._trainer_state or build_trainer_state(is_main_process=is_main_process)
        self._trainer_state = state

        steps_per_epoch = self.outline.steps_per_epoch
        state.global_step = self.clock.step
        state.max_steps = self.num_steps
        state.epoch = self.clock.step / steps_per_epoch
        state.num_train_epochs = math.ceil(self.num_steps / steps_per_epoch)

        state.train_batch_size = train.batch_size
        state.logging_steps = 1
        save_steps = train.save_every if isinstance(train.save_every, int) else None
        vars(state).update(eval_steps=train.eval_every, save_steps=save_steps)  # Their annotations do not allow None.
        return state

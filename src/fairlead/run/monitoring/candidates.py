"""Keeps the weights of a run's start and of each of its quarters, and puts any of them into the model."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.errors import describe_error
from fairlead.models.roles.shards import get_local_shard
from fairlead.models.snapshot import WeightSnapshot
from fairlead.results.diagnostics.selection import Candidate
from fairlead.results.tracking import RunDirectory
from fairlead.training.checkpoint import list_checkpoints, load_weights
from fairlead.training.checkpointer import Checkpointer
from fairlead.training.sharded_tensors import StoredTensors, write
from fairlead.types import Progress, Ranks
from fairlead.utils import messages
from fairlead.utils.files import fsync, move

NUM_PARTS = 4
UPDATE_DTYPE = torch.bfloat16
"""With compact checkpoints, a candidate is stored as its difference from the start. Rounding that changes the update
by at most 0.4 %, whereas rounding the weights themselves could erase it."""


def count_parts(recipe: Recipe) -> int:
    """Return the number of parts of a run at whose beginning its weights are kept. The first ones are the start."""
    return NUM_PARTS if recipe.train.select_model else 1


def list_part_starts(num_steps: int, num_parts: int = NUM_PARTS) -> set[int]:
    return {part * num_steps // num_parts for part in range(num_parts)}


def has_compact_checkpoints(stage: RunContext) -> bool:
    chosen = stage.recipe.train.compact_checkpoints
    if chosen is None:
        return stage.ranks.is_sharded and not stage.models.is_peft
    return chosen


class Candidates:
    """An observer that stores trainable weights until the run has finished. All ranks must use it together."""

    def __init__(self, stage: RunContext, checkpointer: Checkpointer, num_steps: int) -> None:
        self._stage = stage
        self._checkpointer = checkpointer
        self._folder = RunDirectory(stage.folder).candidates
        self._start = stage.folder / ".writing-start"  # The prefix marks it as a leftover after a crash.
        self._kept_steps = list_part_starts(num_steps, count_parts(stage.recipe))
        self._is_keeping = False

    def save_start(self) -> None:
        """Store the present weights as the starting weights, and begin to keep later ones."""
        if not self._is_keeping:
            self._write(self._start)
        self._is_keeping = True

    def after_step(self, progress: Progress) -> None:
        if not self._is_keeping or progress.step not in self._kept_steps or not 0 < progress.step < progress.num_steps:
            return
        try:
            self._write(self._locate(progress.step))
        except Exception as error:
            self._is_keeping = False
            if self._stage.ranks.is_main_process:
                messages.warn(f"warning: no more weights are kept to select from: {describe_error(error)}")

    def _write(self, folder: Path) -> None:
        ranks = self._stage.ranks
        weights = self._stage.models.state()
        temporary = self._stage.folder / ".writing-candidate"
        is_candidate = folder.parent == self._folder
        try:
            with ranks.independently(), ranks.announce_busy():
                needed = self._count_reserved_copies() * sum(weight.nbytes for weight in weights.values())
                if is_candidate and shutil.disk_usage(self._stage.folder).free < needed:
                    raise OSError("the free disk space is needed for checkpoints")
                temporary.mkdir(exist_ok=True)
                if ranks.is_main_process or ranks.is_sharded:
                    writers = ranks if ranks.is_sharded else Ranks()
                    if is_candidate and has_compact_checkpoints(self._stage):
                        path = write(temporary, "update", self._compute_update(), writers)
                    else:
                        path = write(temporary, "model", weights, writers)
                    fsync(path or temporary)
            with ranks.independently():
                if ranks.is_main_process:
                    shutil.rmtree(folder, ignore_errors=True)
                    folder.parent.mkdir(exist_ok=True)
                    move(temporary, folder)
        except BaseException:
            shutil.rmtree(temporary, ignore_errors=True)
            raise

    def _count_reserved_copies(self) -> float:
        """Return the free space that a candidate requires, in copies of the weights. A checkpoint takes three."""
        if not has_compact_checkpoints(self._stage):
            return 5  # The candidate, one more checkpoint and the saved model.
        num_stored = len(list_checkpoints(RunDirectory(self._stage.folder).checkpoints))
        return 1.5 + 3 * max(0, 2 - num_stored)  # The candidate, the best weights and up to two checkpoints.

    @torch.no_grad()
    def _compute_update(self) -> dict[str, Tensor]:
        """Its tensors fit on the device, because there are no gradients between steps."""
        start = StoredTensors(self._start, "model")
        update: dict[str, Tensor] = {}
        for name, weight in self._stage.models.state().items():
            local = get_local_shard(weight)
            update[name] = torch.empty_like(weight, dtype=UPDATE_DTYPE)
            get_local_shard(update[name]).copy_(local - start.read(name, weight, self._stage.ranks).to(local.device))
        return update

    @torch.no_grad()
    def _load_update(self, update: StoredTensors, scale: float) -> None:
        stage = self._stage
        load_weights(self._start, stage.models.state(), stage.ranks)
        for name, weight in stage.models.state().items():
            local = get_local_shard(weight)
            local.add_(update.read(name, weight, stage.ranks).to(local), alpha=scale)

    def _locate(self, step: int) -> Path:
        return self._folder / self._checkpointer.path(step).name

    def list_steps(self) -> list[int]:
        """Return the steps whose weights were kept."""
        names = self._stage.ranks.broadcast(lambda: [folder.name for folder in list_checkpoints(self._folder)])
        return [int(name.removeprefix("step-")) for name in names]

    def has_checkpoint(self, step: int) -> bool:
        return self._checkpointer.is_intact(step)

    def load(self, candidate: Candidate) -> None:
        """Give the model the weights of a candidate. A step that has a checkpoint can be a candidate too."""
        stage = self._stage
        kept = self._locate(candidate.step) if candidate.step else self._start
        checkpoint = self._checkpointer.locate_weights(candidate.step)
        update = StoredTensors(kept, "update")
        # The run may go on with the present weights, so they come from their checkpoint, which is exact.
        if update.names and candidate.step != stage.step():
            self._load_update(update, candidate.scale)
            return

        folder = kept if kept.is_dir() and not update.names else checkpoint
        load_weights(folder, stage.models.state(), stage.ranks)
        if candidate.scale < 1:
            load_weights(self._start, stage.models.state(), stage.ranks, share=1 - candidate.scale)

    @contextmanager
    def use(self, candidate: Candidate) -> Iterator[None]:
        """Give the model the weights of a candidate within the block, and those of the present step afterwards."""
        present = Candidate(self._stage.step())
        if candidate == present:
            yield
            return
        self._checkpointer.save_once(present.step)
        try:
            self.load(candidate)
            yield
        finally:
            self.load(present)

    @contextmanager
    def use_start(self) -> Iterator[None]:
        """Give the model its starting weights within the block. Unlike `use`, this works in the middle of a step."""
        stage = self._stage
        if has_compact_checkpoints(stage):
            with WeightSnapshot(stage.models.state()).restored():
                self.load(Candidate(0))
                yield
            return

        present = stage.folder / ".writing-present"
        self._write(present)
        try:
            self.load(Candidate(0))
            yield
        finally:
            with stage.ranks.shared_errors():
                load_weights(present, stage.models.state(), stage.ranks)
            if stage.ranks.is_main_process:
                shutil.rmtree(present, ignore_errors=True)

    def remove(self, kept_step: int | None = None) -> None:
        """``kept_step`` is that of the saved model, whose weights `fairlead check` loads."""
        if not self._stage.ranks.is_main_process:
            return
        if kept_step is None or not self._locate(kept_step).is_dir():
            shutil.rmtree(self._folder, ignore_errors=True)
            return
        for folder in list_checkpoints(self._folder):
            if folder != self._locate(kept_step):
                shutil.rmtree(folder, ignore_errors=True)

    def close(self) -> None:
        if self._stage.ranks.is_main_process:
            shutil.rmtree(self._start, ignore_errors=True)

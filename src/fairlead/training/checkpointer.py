"""Decides when checkpoints are saved, and which of them are kept."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from fairlead.config import parse_interval
from fairlead.errors import Interrupted, Terminated
from fairlead.training.checkpoint import WEIGHTS_PREFIX, RunState, list_checkpoints, load_weights, verify
from fairlead.types import Progress
from fairlead.utils.files import move


class Checkpointer:
    """An observer that saves checkpoints: at an interval, on request and at the end. It must be the last observer.

    Args:
        keep: how many of the latest checkpoints are kept.
        list_pinned: returns further steps, the same on all ranks, that are saved and kept.
        on_saved: is called on all ranks after a step has been saved.
        is_compact: whether the checkpoint that is being written counts towards ``keep``, and older pinned steps keep
            only their weights.
    """

    def __init__(
        self,
        checkpoints: Path,
        state: RunState,
        *,
        every: str | int,
        keep: int,
        list_pinned: Callable[[], Collection[int]] = tuple,
        on_saved: Callable[[], None] = lambda: None,
        is_compact: bool = False,
    ) -> None:
        self._folder = checkpoints
        self._state = state
        self._keep = keep
        self._list_pinned = list_pinned
        self._on_saved = on_saved
        self._is_compact = is_compact
        self._unit, self._interval = parse_interval(every)

        self._last_time = time.monotonic()
        self._saved_step: int | None = None
        self._saved_pins: Collection[int] = ()
        """The steps that a run which resumed from `_saved_step` would need."""
        self._is_requested = False
        self._is_step_unsaved = False
        self.stop_reason: str | None = None
        """Set by a signal handler to save a checkpoint and stop after the current step."""

    def path(self, step: int) -> Path:
        return self._folder / f"step-{step:06d}"

    def locate_weights(self, step: int) -> Path:
        """Return the folder with the weights of a kept step."""
        return self.path(step) if self.path(step).is_dir() else _name_weights(self.path(step))

    def mark_saved(self, step: int) -> None:
        """Record that the present state is that of an intact checkpoint, which was just written or loaded."""
        self._saved_step = step
        self._saved_pins = self._list_pinned()

    def request_save(self) -> None:
        """Save the present step. Only the request of the main rank counts."""
        self._is_requested = True

    def is_intact(self, step: int) -> bool:
        """Return whether the weights of a step can be loaded. All ranks must call this together."""
        return verify(self.locate_weights(step), self._state.ranks) is None

    def save_once(self, step: int) -> None:
        """Save the present step, which a run that stopped early may not have done. All ranks must call this."""
        if self._saved_step != step:
            with self._state.ranks.shared_errors():
                self._save(step)
        self._state.ranks.gather(None)

    @contextmanager
    def use_weights(self, step: int, *, current_step: int) -> Iterator[None]:
        """Give the model the weights of a checkpoint within the block. All ranks must enter it together."""
        state = self._state
        self.save_once(current_step)
        try:
            load_weights(self.locate_weights(step), state.parameters, state.ranks)
            yield
        finally:
            load_weights(self.path(current_step), state.parameters, state.ranks)

    def after_step(self, progress: Progress) -> None:
        self._is_step_unsaved = True
        is_last = progress.step == progress.num_steps

        # Each rank has its own clock and signals. The main rank's clock counts, and any rank's signal.
        requests = self._state.ranks.gather((self._is_due(progress.step), self.stop_reason))
        self._is_requested = False
        due = requests[0][0]
        stop = next((reason for _, reason in requests if reason), None)

        if is_last or due or stop or progress.step in self._list_pinned():
            self._save(progress.step)
            self._last_time = time.monotonic()
            self._prune(self._keep)
            if progress.step:
                self._on_saved()
        self._is_step_unsaved = False

        if stop and not is_last:
            error_type = Terminated if stop == "SIGTERM" else Interrupted
            raise error_type(
                f"stopped by {stop} after step {progress.step} of {progress.num_steps}; a checkpoint is saved",
                hint="run the same command to resume",
            )

    def _save(self, step: int) -> None:
        self.make_room()
        self._state.save(self.path(step), step)
        self.mark_saved(step)

    def make_room(self) -> None:
        """If checkpoints are compact, remove the one that the next would replace. The latest intact one stays."""
        if self._is_compact and self._saved_step is not None:
            self._prune(self._keep - 1)

    def _is_due(self, step: int) -> bool:
        if self._is_requested:
            return True
        if self._unit == "steps":
            return step % max(1, int(self._interval)) == 0
        return self._unit == "seconds" and time.monotonic() - self._last_time >= self._interval

    def close(self) -> None:
        # An earlier process may have been killed between its last save and pruning. But if a newly pinned step could
        # not be saved, the resumed run still needs the one that was pinned before it.
        if not self._is_step_unsaved:
            self._prune(self._keep)

    def _prune(self, keep: int) -> None:
        if not self._state.ranks.is_main_process:
            return
        pinned = {self.path(step) for step in (*self._list_pinned(), *self._saved_pins)}
        latest = None if self._saved_step is None else self.path(self._saved_step)

        for folder in list_checkpoints(self._folder)[::-1][keep:]:
            if folder == latest:
                continue
            if folder not in pinned:
                shutil.rmtree(folder, ignore_errors=True)
            elif self._is_compact:  # It is renamed first, so that it never looks like a broken checkpoint.
                shutil.rmtree(_name_weights(folder), ignore_errors=True)
                move(folder, _name_weights(folder))

        for folder in list(self._folder.glob(f"{WEIGHTS_PREFIX}*")):
            for file in list(folder.glob("optimizer*")):
                file.unlink()
            if folder not in map(_name_weights, pinned):
                shutil.rmtree(folder, ignore_errors=True)


def _name_weights(checkpoint: Path) -> Path:
    return checkpoint.with_name(WEIGHTS_PREFIX + checkpoint.name)

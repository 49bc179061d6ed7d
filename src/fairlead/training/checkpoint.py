"""Saves and loads checkpoints, which contain everything that a run needs to resume exactly.

Writing is atomic: a checkpoint is written under a temporary name, fsynced and renamed. Its manifest, with a checksum
of every file, is written last. Only safetensors and JSON are used, so nothing is unpickled.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, TypeVar

import torch
from torch import nn

from fairlead._compat.checkpointer import keep_best_tracking
from fairlead.config import parse_interval
from fairlead.errors import CheckpointError, FairleadError, Interrupted, Terminated
from fairlead.training.optim import Optimizer
from fairlead.training.sharded_tensors import StoredTensors, find_writer, get_local_shard, write
from fairlead.types import Progress, Ranks
from fairlead.utils.files import file_sha256, fsync, move

FORMAT_VERSION = 2
OPTIONAL_PARTS = ("movement", "batch_limits", "retention", "recovery")
"""Parts of the state that checkpoints from earlier releases do not have."""


class Stateful(Protocol):
    """A part of a run whose state is JSON-serialisable."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: Mapping[str, Any], /) -> None: ...


T = TypeVar("T")


def _wrap_load_errors(load: Callable[[Any, Path], T]) -> Callable[[Any, Path], T]:
    """Turn any error from loading a mismatched or edited checkpoint into a CheckpointError."""

    @functools.wraps(load)
    def call(state: Any, folder: Path) -> T:
        try:
            return load(state, folder)
        except FairleadError:
            raise
        except Exception as error:
            raise CheckpointError(
                f"cannot resume from {folder}: {type(error).__name__}: {error}",
                hint="delete it: the previous checkpoint will be used, or training restarts from step 0",
            ) from error

    return call


@dataclass(frozen=True, slots=True)
class RunState:
    """The contents of a checkpoint: the trained weights, the optimizer, and the other stateful parts by name."""

    parameters: Mapping[str, nn.Parameter]
    optimizer: Optimizer
    parts: Mapping[str, Stateful]
    ranks: Ranks = field(default_factory=Ranks)

    def save(self, folder: Path, step: int) -> None:
        """Write a checkpoint to ``folder``. If that fails, raise CheckpointError and leave no files behind.

        The main process writes it. If the weights are sharded, every rank writes its own shard.
        """
        if not (self.ranks.is_main_process or self.ranks.is_sharded):
            return
        writers = self.ranks if self.ranks.is_sharded else Ranks()
        if writers.broadcast(folder.exists) and verify(folder, writers) is None:
            return
        temporary = folder.with_name(f".writing-{folder.name}")
        try:
            with writers.shared_errors():
                if writers.is_main_process:
                    shutil.rmtree(temporary, ignore_errors=True)
                    temporary.mkdir(parents=True)
                writers.gather(None)  # Wait until the folder exists.
                rank_files = writers.gather(self._write_tensors(temporary, writers))
            if not writers.is_main_process:
                return
            state = {name: part.state_dict() for name, part in self.parts.items()}
            write_text(temporary / "state.json", json.dumps(state) + "\n")
            files = {name: digest for checksums in rank_files for name, digest in checksums.items()}
            manifest = {
                "format_version": FORMAT_VERSION,
                "step": step,
                "threads": torch.get_num_threads(),
                "ranks": self.ranks.size,
                "torch": torch.__version__,
                "files": dict(sorted({**files, "state.json": file_sha256(temporary / "state.json")}.items())),
            }
            write_text(temporary / "manifest.json", serialize_manifest(manifest))
            fsync(temporary)
            if folder.exists():  # It is corrupt, or was left incomplete by a crash.
                shutil.rmtree(folder)
            move(temporary, folder)
            fsync(folder.parent)
        except Exception as error:
            shutil.rmtree(temporary, ignore_errors=True)
            if not isinstance(error, OSError) and type(error).__name__ != "SafetensorError":
                raise
            raise CheckpointError(
                f"the checkpoint of step {step} could not be written to {folder.parent}: {error}",
                hint="free some disk space and run the same command to resume from the previous checkpoint, which is "
                "intact",
            ) from error

    def _write_tensors(self, folder: Path, ranks: Ranks) -> dict[str, str]:
        """Write this rank's tensors, and return the checksum of each file by name."""
        groups = {"model": self.parameters, "optimizer": self.optimizer.tensors()}
        paths = [write(folder, stem, tensors, ranks) for stem, tensors in groups.items()]
        for path in paths:
            if path is not None:
                fsync(path)
        return {path.name: file_sha256(path) for path in paths if path is not None}

    @_wrap_load_errors
    def load(self, folder: Path) -> str:
        """Restore the weights, the optimizer and all parts from a verified checkpoint.

        Returns a notice for the user, or an empty string.
        """
        manifest = read_manifest(folder)
        if manifest["threads"] != torch.get_num_threads():
            raise CheckpointError(
                f"{folder} was trained with {manifest['threads']} CPU threads, this process has "
                f"{torch.get_num_threads()}: the resumed run would not be bit-identical",
                hint=f"set threads={manifest['threads']}",
            )
        weights = StoredTensors(folder, "model")
        if weights.names != self.parameters.keys():
            mismatched = sorted(weights.names ^ self.parameters.keys())[:3]
            raise CheckpointError(
                f"the parameters in {folder} do not match this model: {', '.join(mismatched)} ...",
                hint="resume with the same model settings, or start a new run under another run.name",
            )
        load_weights(folder, self.parameters, self.ranks)
        states = StoredTensors(folder, "optimizer")
        self.optimizer.load_tensors(
            {key: states.read(key, self.parameters[key.rpartition("|")[0]], self.ranks) for key in sorted(states.names)}
        )
        state = json.loads((folder / "state.json").read_text("utf-8"))
        for name, part in self.parts.items():
            if name in state or name not in OPTIONAL_PARTS:
                part.load_state_dict(state[name])
        before = manifest.get("ranks", 1)
        now = self.ranks.size
        if before == now:
            return ""
        return (
            f"the number of ranks changed from {before} to {now}: the resumed run is not bit-identical to an "
            "uninterrupted one"
        )


def serialize_manifest(manifest: Mapping[str, Any]) -> str:
    """Serialise a manifest, adding a checksum of its contents."""
    digest = hashlib.sha256(json.dumps(manifest, indent=1).encode()).hexdigest()
    return json.dumps({**manifest, "sha256": digest}, indent=1) + "\n"


class _IncompleteCheckpointError(CheckpointError):
    """An earlier checkpoint may replace this one, which is not so for one of another format version."""


def read_manifest(folder: Path) -> dict[str, Any]:
    """Return the manifest. Raise CheckpointError if it is unusable or has another format version."""
    try:
        text = (folder / "manifest.json").read_bytes().decode("utf-8")
        manifest = json.loads(text)
        if not isinstance(manifest, dict) or "format_version" not in manifest:
            raise ValueError("manifest.json has no format_version")
        is_sealed = "sha256" in manifest or manifest["format_version"] == FORMAT_VERSION
        if is_sealed and text != serialize_manifest(
            {name: value for name, value in manifest.items() if name != "sha256"}
        ):
            raise ValueError("manifest.json does not match its checksum")
    except (OSError, ValueError) as error:
        raise _IncompleteCheckpointError(f"{folder} is not a complete checkpoint: {error}") from error
    if manifest["format_version"] != FORMAT_VERSION:
        raise CheckpointError(
            f"{folder} has format version {manifest['format_version']}, this Fairlead reads {FORMAT_VERSION}",
            hint="resume with the version of Fairlead that wrote it, or start a new run under another run.name",
        )
    return manifest


def verify(folder: Path, ranks: Ranks | None = None) -> str | None:
    """Return the reason why a checkpoint is unusable, or None. Raise CheckpointError for another format version.

    With ``ranks``, all of them must call this, and each hashes its own shards.
    """
    ranks = ranks or Ranks()
    return next(filter(None, ranks.gather(_verify_share(folder, ranks))), None)


def _verify_share(folder: Path, ranks: Ranks) -> str | None:
    try:
        manifest = read_manifest(folder)
    except _IncompleteCheckpointError as error:
        return str(error)

    for name, digest in manifest["files"].items():
        path = folder / name
        if find_writer(name) % ranks.size == ranks.rank and (not path.is_file() or file_sha256(path) != digest):
            return f"{path} does not match its checksum"
    return None


def find_latest_checkpoint(checkpoints: Path, say: Callable[[str], None], ranks: Ranks | None = None) -> Path | None:
    """Return the newest complete checkpoint. Corrupt ones are reported through ``say`` and skipped."""
    ranks = ranks or Ranks()
    names = ranks.broadcast(lambda: [folder.name for folder in list_checkpoints(checkpoints)])
    while names:
        folder = checkpoints / names.pop()
        problem = verify(folder, ranks)
        if problem is None:
            return folder
        if ranks.is_main_process:
            say(f"{problem}; {'using the previous checkpoint' if names else 'training restarts from step 0'}")
    return None


def list_checkpoints(checkpoints: Path) -> list[Path]:
    """List the checkpoints from oldest to newest. Their names get longer after a million steps."""
    return sorted(checkpoints.glob("step-*"), key=lambda folder: (len(folder.name), folder.name))


@torch.no_grad()
def load_weights(
    folder: Path, parameters: Mapping[str, nn.Parameter], ranks: Ranks | None = None, *, share: float = 1.0
) -> None:
    """Load only the trained weights. With a ``share`` below 1, move the parameters that far towards them."""
    weights = StoredTensors(folder, "model")
    ranks = ranks or Ranks()
    for name, parameter in parameters.items():
        local = get_local_shard(parameter)
        stored = weights.read(name, parameter, ranks)
        local.copy_(stored if share == 1 else local.float().lerp(stored.to(local.device, torch.float32), share))


@keep_best_tracking
class Checkpointer:
    """An observer that saves checkpoints: at an interval, on request and at the end. It must be the last observer.

    Args:
        keep: how many of the latest checkpoints are kept.
        list_pinned: returns further steps, the same on all ranks, that are saved and kept.
        on_saved: is called on all ranks after a step has been saved.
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
    ) -> None:
        self._folder = checkpoints
        self._state = state
        self._keep = keep
        self._list_pinned = list_pinned
        self._on_saved = on_saved
        self._unit, self._interval = parse_interval(every)

        self._last_time = time.monotonic()
        self._saved_step: int | None = None
        self._is_requested = False
        self._is_step_unsaved = False
        self.stop_reason: str | None = None
        """Set by a signal handler to save a checkpoint and stop after the current step."""

    def path(self, step: int) -> Path:
        return self._folder / f"step-{step:06d}"

    def request_save(self) -> None:
        """Save the present step. Only the request of the main rank counts."""
        self._is_requested = True

    def is_intact(self, step: int) -> bool:
        """Return whether a step has a usable checkpoint. All ranks must call this together."""
        return verify(self.path(step), self._state.ranks) is None

    def save_once(self, step: int) -> None:
        """Save the present step, which a run that stopped early may not have done. All ranks must call this."""
        if self._saved_step != step:
            with self._state.ranks.shared_errors():
                self._state.save(self.path(step), step)
            self._saved_step = step
        self._state.ranks.gather(None)

    @contextmanager
    def use_weights(self, step: int, *, current_step: int) -> Iterator[None]:
        """Give the model the weights of a checkpoint within the block. All ranks must enter it together."""
        state = self._state
        self.save_once(current_step)
        try:
            load_weights(self.path(step), state.parameters, state.ranks)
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
            self._state.save(self.path(progress.step), progress.step)
            self._last_time = time.monotonic()
            self._saved_step = progress.step
            if self._state.ranks.is_main_process:
                self._prune()
            if progress.step:
                self._on_saved()
        self._is_step_unsaved = False

        if stop and not is_last:
            error_type = Terminated if stop == "SIGTERM" else Interrupted
            raise error_type(
                f"stopped by {stop} after step {progress.step} of {progress.num_steps}; a checkpoint is saved",
                hint="run the same command to resume",
            )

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
            self._prune()

    def _prune(self) -> None:
        kept = [self.path(step) for step in self._list_pinned()]
        for folder in list_checkpoints(self._folder)[: -self._keep]:
            if folder not in kept:
                shutil.rmtree(folder, ignore_errors=True)


def write_text(path: Path, text: str) -> None:
    """Write and fsync one file."""
    with path.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())

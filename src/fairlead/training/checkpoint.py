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
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import nn

from fairlead.errors import CheckpointError, FairleadError
from fairlead.results.tracking.upgrade import upgrade_state
from fairlead.training.optim import Optimizer
from fairlead.training.sharded_tensors import StoredTensors, find_writer, get_local_shard, write
from fairlead.types import Ranks
from fairlead.utils.files import file_sha256, fsync, move

FORMAT_VERSION = 2
WEIGHTS_PREFIX = "weights-of-"
"""Begins the name of a checkpoint whose optimizer state has been removed."""


class Stateful(Protocol):
    """A part of a run whose state is JSON-serialisable."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: Mapping[str, Any], /) -> None: ...


def _wrap_load_errors[T](load: Callable[[Any, Path], T]) -> Callable[[Any, Path], T]:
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
        with self.ranks.announce_busy() if writers is not self.ranks else nullcontext():
            if writers.broadcast(folder.exists) and verify(folder, writers) is None:
                return
        temporary = folder.with_name(f".writing-{folder.name}")
        try:
            with writers.shared_errors():
                if writers.is_main_process:
                    shutil.rmtree(temporary, ignore_errors=True)
                    temporary.mkdir(parents=True)
                writers.gather(None)  # Wait until the folder exists.
                with self.ranks.announce_busy():
                    own_files = self._write_tensors(temporary, writers)
                rank_files = writers.gather(own_files)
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
        state = upgrade_state(json.loads((folder / "state.json").read_text("utf-8")))
        for name, part in self.parts.items():
            if state[name] is not None:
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
    with ranks.announce_busy():
        problem = _verify_share(folder, ranks)
    return next(filter(None, ranks.gather(problem)), None)


def _verify_share(folder: Path, ranks: Ranks) -> str | None:
    try:
        manifest = read_manifest(folder)
    except _IncompleteCheckpointError as error:
        return str(error)

    for name, digest in manifest["files"].items():
        if name.startswith("optimizer") and folder.name.startswith(WEIGHTS_PREFIX):
            continue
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


def list_kept_steps(checkpoints: Path) -> list[int]:
    """Return the steps whose weights are stored, with or without their optimizer state."""
    folders = [*list_checkpoints(checkpoints), *checkpoints.glob(f"{WEIGHTS_PREFIX}*")]
    return sorted({int(folder.name.rpartition("-")[2]) for folder in folders})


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


def write_text(path: Path, text: str) -> None:
    """Write and fsync one file."""
    with path.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())

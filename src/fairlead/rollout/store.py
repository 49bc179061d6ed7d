"""Stores rollouts on disk, immutable and hashed, so that a resumed run loads them instead of sampling again.

Each round has a folder, such as ``rounds/003/``, with these files::

    chunk-000.json ...    written during sampling by the rank that samples the chunk; removed when the round is complete
    prompts.jsonl, samples.jsonl, scored.jsonl
                          in the formats of `fairlead generate` and `fairlead score`
    round.safetensors     the tensors of the round
    round.json            checksums; written last
    selected.jsonl        the scored rows that are trained on, if the algorithm selects some
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

from safetensors.torch import load_file, save
from torch import Tensor

from fairlead.errors import CheckpointError
from fairlead.rollout.settings import GenerationSettings
from fairlead.types import Prompt, Ranks, Rollout, Sampler, Sampling, ShowProgress, no_progress
from fairlead.utils.files import atomic_write, file_sha256

TENSORS = "round.safetensors"
CHECKSUMS = "round.json"
BATCHES_PER_CHUNK = 16
"""Continuous batching only refills slots within a saved chunk, so a chunk has this many batches of responses."""


def choose_chunk_size(settings: GenerationSettings, num_samples: int) -> int:
    """Return the number of prompts per chunk."""
    rows = settings.generation_batch_size
    return max(rows, BATCHES_PER_CHUNK * rows // num_samples) if settings.local_engine == "native" else rows


def get_round_key(seed: int, round_number: int) -> tuple[int | str, ...]:
    return seed, "rollout", round_number


class RolloutStore:
    """The rounds of one run. The main process reads and writes complete rounds, and broadcasts them to other ranks."""

    def __init__(self, folder: Path, ranks: Ranks | None = None) -> None:
        self._folder = folder
        self._ranks = ranks or Ranks()

    def chunk(
        self, round_number: int, number: int, prompts: Sequence[Prompt], sample: Callable[[], list[Rollout]]
    ) -> list[Rollout]:
        """Return the rollouts of one chunk. Load them if they are stored; otherwise call ``sample`` and save them."""
        suffix = f"-of-{self._ranks.size}-ranks" if self._ranks.size > 1 else ""
        path = self._path(round_number, f"chunk-{number:03d}{suffix}.json")
        rows = _read_chunk(path)
        if rows is not None:
            return [Rollout(prompt, **_lists_to_tuples(row)) for prompt, row in zip(prompts, rows, strict=True)]
        rollouts = sample()
        if any(rollout.episode for rollout in rollouts):  # A reward may need their environments, which cannot be saved.
            return rollouts
        names = [each.name for each in fields(Rollout) if each.name not in ("prompt", "inserts", "episode")]
        rows = [{name: getattr(rollout, name) for name in names} for rollout in rollouts]
        _write(path, _prepend_checksum(json.dumps(rows).encode()))
        return rollouts

    def sample(
        self,
        sampler: Sampler,
        round_number: int,
        prompts: Sequence[Prompt],
        *,
        sampling: Sampling,
        num_samples: int,
        seed: int,
        rows: int,
        after_chunk: Callable[[int], None] = lambda _: None,
        progress: ShowProgress = no_progress,
        offset: int = 0,
    ) -> list[Rollout]:
        """Return this rank's rollouts for a round, loading the chunks that are already stored.

        A chunk has ``rows`` prompts, or fewer if a rank would otherwise get none. ``after_chunk`` is called with the
        number of rollouts so far. ``offset`` is the number of prompts that the round already has.
        """
        rollouts: list[Rollout] = []
        key = get_round_key(seed, round_number)
        rows, chunks = self._assign_chunks(len(prompts), rows)
        with (progress if len(chunks) > 1 else no_progress)("round", len(chunks), "chunks") as advance:
            for number in chunks:
                start = number * rows
                chunk_prompts = prompts[start : start + rows]

                def sample(chunk_prompts: Sequence[Prompt] = chunk_prompts, start: int = start) -> list[Rollout]:
                    return sampler.generate(
                        chunk_prompts, sampling=sampling, key=key, first_item=offset + start, num_samples=num_samples
                    )

                repeated = [prompt for prompt in chunk_prompts for _ in range(num_samples)]
                rollouts += self.chunk(round_number, offset + number, repeated, sample)
                after_chunk(len(rollouts))
                advance(1)
        return rollouts

    def first_prompt(self, count: int, rows: int) -> int:
        """Return the index of the first prompt that this rank samples, in a round of ``count`` prompts."""
        return self.find_share(count, rows).start

    def find_share(self, count: int, rows: int) -> range:
        """Return the indices of the prompts that this rank samples, in a round of ``count`` prompts."""
        rows, chunks = self._assign_chunks(count, rows)
        return range(chunks.start * rows, min(count, chunks.stop * rows))

    def _assign_chunks(self, count: int, rows: int) -> tuple[int, range]:
        """Return the number of prompts per chunk and the indices of this rank's chunks."""
        rows = max(1, min(rows, math.ceil(count / self._ranks.size)))
        return rows, self._ranks.split_range(math.ceil(count / rows))

    def has(self, round_number: int) -> bool:
        return self._ranks.broadcast(self._path(round_number, CHECKSUMS).is_file)

    def save(
        self, round_number: int, tensors: dict[str, Tensor], texts: Mapping[str, Sequence[Mapping[str, Any]]]
    ) -> str:
        """Save a complete round and return its hash. Only the main process may call this.

        Each entry of ``texts`` becomes a JSONL file.
        """
        blobs = {f"{name}.jsonl": _encode_jsonl(rows) for name, rows in texts.items()}
        blobs[TENSORS] = save({name: tensor.contiguous() for name, tensor in tensors.items()})
        digests = {name: hashlib.sha256(blob).hexdigest() for name, blob in blobs.items()}
        for name, blob in blobs.items():
            _write(self._path(round_number, name), blob)
        _write(self._path(round_number, CHECKSUMS), (json.dumps(digests, indent=1) + "\n").encode())
        self._drop_chunks(round_number)
        return digests[TENSORS]

    def drop_unfinished_chunks(self) -> None:
        """Delete the chunks of every unfinished round. Another version may divide a round into other chunks."""
        for chunk in self._folder.glob("*/chunk-*.json"):
            chunk.unlink()

    def _drop_chunks(self, round_number: int) -> None:
        for chunk in self._path(round_number, "").glob("chunk-*.json"):
            chunk.unlink()

    def load(self, round_number: int) -> tuple[dict[str, Tensor], str]:
        """Return the tensors of a complete round and their hash. Raise CheckpointError if a file was modified."""
        digest = self._ranks.broadcast(lambda: self._verify(round_number))
        load = partial(load_file, self._path(round_number, TENSORS))
        return self._ranks.broadcast_tensors(load), digest

    def _verify(self, round_number: int) -> str:
        try:
            digests: dict[str, str] = json.loads(self._path(round_number, CHECKSUMS).read_bytes())
        except ValueError:
            raise self._build_modified_error(round_number, CHECKSUMS) from None
        for name, digest in digests.items():
            path = self._path(round_number, name)
            if not path.is_file() or file_sha256(path) != digest:
                raise self._build_modified_error(round_number, name)
        if TENSORS not in digests:
            raise self._build_modified_error(round_number, CHECKSUMS)
        self._drop_chunks(round_number)  # The process may have been killed right after it wrote the checksums.
        return digests[TENSORS]

    def _build_modified_error(self, round_number: int, name: str) -> CheckpointError:
        return CheckpointError(
            f"{self._path(round_number, name)} was changed after it was written",
            hint="`fairlead resume RUN at=STEP` returns to a checkpoint before this round and samples the round again",
        )

    def select(self, round_number: int, keep: Sequence[bool]) -> None:
        """Copy the scored rows for which ``keep`` is true to selected.jsonl."""
        if not self._ranks.is_main_process:
            return
        rows = self._path(round_number, "scored.jsonl").read_bytes().splitlines(keepends=True)
        selected = [row for row, is_kept in zip(rows, keep, strict=True) if is_kept]
        _write(self._path(round_number, "selected.jsonl"), b"".join(selected))

    def _path(self, round_number: int, name: str) -> Path:
        return self._folder / f"{round_number:03d}" / name


def _prepend_checksum(blob: bytes) -> bytes:
    """Prefix ``blob`` with a line that contains its checksum."""
    return hashlib.sha256(blob).hexdigest().encode() + b"\n" + blob


def _read_chunk(path: Path) -> list[dict[str, Any]] | None:
    """Return the rows of a chunk, or None if it is missing or corrupt. Sampling it again gives the same rows."""
    data = path.read_bytes() if path.is_file() else b""
    blob = data.partition(b"\n")[2]
    return json.loads(blob) if data and data == _prepend_checksum(blob) else None


def _encode_jsonl(rows: Sequence[Mapping[str, Any]]) -> bytes:
    text = "".join(json.dumps(row, ensure_ascii=False, default=str) + "\n" for row in rows)
    return text.encode("utf-8", "surrogatepass")


def _lists_to_tuples(row: dict[str, Any]) -> dict[str, Any]:
    return {name: tuple(value) if isinstance(value, list) else value for name, value in row.items()}


def _write(path: Path, blob: bytes) -> None:
    try:
        with atomic_write(path) as file:
            file.write(blob)
    except OSError as error:
        raise CheckpointError(
            f"{path} could not be written: {error}", hint="free some disk space and run the same command to resume"
        ) from error

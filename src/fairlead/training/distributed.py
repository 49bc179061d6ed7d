"""Data-parallel training in several processes, as started by torchrun or accelerate.

Ranks exchange only tensors, safetensors and JSON, so nothing is unpickled. If a rank fails, dies or hangs, the
others exit with an error that names it. To identify it, every live rank leaves a note in the rendezvous store, and
the rank without a note is the cause.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import platform
import struct
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.distributed import PrefixStore, Store, rendezvous  # pyright: ignore[reportPrivateImportUsage]

from fairlead.errors import RanksError, TrainingError
from fairlead.training.launch import agree_on_attempt, load_on_every_rank, refuse_plain_srun
from fairlead.training.optimizers import split_into_buckets
from fairlead.types import Ranks
from fairlead.utils import devices
from fairlead.utils.devices import is_out_of_memory

GRACE_SECONDS = 3.0
"""Seconds that the surviving ranks have to leave their note."""
SHORT_MESSAGE_BYTES = 4096
"""A message of up to this many bytes needs one collective, and a longer one needs two."""
NCCL_ENVIRONMENT = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1000"}
"""These settings make torch abort a failed or timed-out NCCL collective within seconds and keep the process alive,
so that it can report the responsible rank. With the defaults of torch and torchrun, it would exit silently.
"""
SHARED_ERROR_ATTRIBUTE = "told_to_all_ranks"
"""The attribute that marks an error as known to all ranks. Keeping a reference to the error instead would keep the
tensors in its frames alive.
"""
_VALUE, _FAILURE, _REQUEST, _BUSY = range(4)
_HEADER = struct.Struct("<BQ")


class _Head(NamedTuple):
    """The kind of a message, its whole length, and its first `SHORT_MESSAGE_BYTES`."""

    kind: int
    length: int
    content: bytes


@contextmanager
def start(device: torch.device, timeout: float) -> Iterator[Ranks]:
    """Connect the ranks that the environment of torchrun or accelerate describes. Without it, yield a single
    process.

    Ranks wait ``timeout`` seconds for each other before they raise RanksError.
    """
    devices.activate(device)
    refuse_plain_srun()
    load_on_every_rank()
    if int(os.environ.get("WORLD_SIZE", "1")) == 1:
        yield Ranks()
        return
    store, rank, size = _rendezvous()
    prefix = f"fairlead/{agree_on_attempt(PrefixStore(f'fairlead/{next(_runs)}', store), rank, size, timeout)}"
    group = Group(PrefixStore(prefix, store), rank, size, device=device, timeout=timeout)
    try:
        yield group
    except BaseException as error:
        group.leave_note(f"{type(error).__name__}: {error}")
        raise
    finally:
        group.close()


_runs = itertools.count()
"""Counts the runs in this process, so that each gets its own keys in the store."""


@functools.cache
def _rendezvous() -> tuple[Store, int, int]:
    return next(iter(rendezvous("env://", timeout=timedelta(minutes=10))))


def _is_network_error(error: Exception) -> bool:
    return isinstance(error, RuntimeError) and any(word in str(error) for word in ("gloo", "NCCL", "peer"))


def check_same_parameters(parameters: Mapping[str, nn.Parameter], ranks: Ranks) -> None:
    """Raise RanksError unless all ranks have parameters with the same names and shapes."""
    shapes = {name: list(parameter.shape) for name, parameter in parameters.items()}
    for rank, other in enumerate(ranks.gather(shapes)):
        if other != shapes:
            raise RanksError(
                f"the parameters of rank {rank} differ from those of rank {ranks.rank}",
                "load the same model on every rank",
            )


def device_group(device: torch.device) -> Any:
    """Return the backend of the default process group for this type of device."""
    return dist.distributed_c10d._get_default_group()._get_backend(device)  # pyright: ignore[reportPrivateUsage]


class Group(Ranks):
    """Ranks that connect through ``store``. They use gloo on CPUs and NCCL on GPUs."""

    def __init__(self, store: Store, rank: int, size: int, *, device: torch.device, timeout: float) -> None:
        self.rank = rank
        self.size = size
        self._store = store
        self.timeout = timeout
        self._has_note = False
        self._answer: Callable[[list[Any]], None] | None = None
        self._sending = threading.Lock()
        """Keeps the exchanges of `announce_busy`, which has a thread of its own, apart from the others."""
        self._device = device
        self._num_collectives = 0
        """The number of collectives that this rank has entered. It shows which ranks are behind."""
        store.set(f"who/{rank}", f"process {os.getpid()} on {platform.node()}")
        self._wait = timedelta(seconds=timeout)
        backend = devices.get_distributed_backend(device)
        os.environ |= NCCL_ENVIRONMENT
        # transformers' TrainingArguments open a group. This one replaces it, and stays open for the rest of the script.
        self._stays_open = dist.is_initialized()
        if self._stays_open:
            dist.destroy_process_group()
        try:
            dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=self._wait)
        except RuntimeError as error:
            raise RanksError(
                f"rank {rank} of {size} could not connect to the other ranks: {str(error).splitlines()[0]}",
                hint="check that every rank was started and that the machines can reach each other",
            ) from error

    def close(self) -> None:
        if not self._stays_open:
            with suppress(Exception):
                dist.destroy_process_group()

    # --- communication ---

    def gather(self, value: Any) -> list[Any]:
        return [json.loads(blob) for blob in self._gather_bytes(json.dumps(value, default=str).encode())]

    def gather_tensors(self, tensors: Mapping[str, Tensor]) -> list[dict[str, Tensor]]:
        blob = save({name: tensor.detach().cpu().contiguous() for name, tensor in tensors.items()})
        return [load(rank_blob) for rank_blob in self._gather_bytes(blob)]

    def broadcast(self, say: Callable[[], Any]) -> Any:
        return self.gather(self._call_on_main_process(say))[0]

    def broadcast_tensors(self, say: Callable[[], dict[str, Tensor]]) -> dict[str, Tensor]:
        blob = self._call_on_main_process(lambda: save(say())) or b""
        buffer = torch.frombuffer(bytearray(blob.ljust(self.gather(len(blob))[0], b"\0")), dtype=torch.uint8)
        with self._track_collective():
            dist.broadcast(buffer, 0)
        return load(buffer.numpy().tobytes())

    def _call_on_main_process(self, function: Callable[[], Any]) -> Any:
        if not self.is_main_process:
            return None
        with self.announce_busy():
            return function()

    def _gather_bytes(self, blob: bytes, failure: Exception | None = None) -> list[bytes]:
        """Return the bytes of every rank. If any rank passes a ``failure``, raise the same error on all of them."""
        with self._sending:
            return self._exchange_messages(blob, failure)

    def _exchange_messages(self, blob: bytes, failure: Exception | None) -> list[bytes]:
        kind = _VALUE if failure is None else _FAILURE
        heads = self._exchange_heads(kind, blob)
        while any(head.kind in (_REQUEST, _BUSY) for head in heads):  # Some ranks have not arrived here yet.
            heads = self._exchange_heads(kind, blob)

        lengths = [head.length for head in heads]
        blobs = [head.content for head in heads]
        failed: list[Any] = [
            (*json.loads(blobs[rank]), rank) for rank in range(self.size) if heads[rank].kind == _FAILURE
        ]
        if failed:
            is_oom, message, rank = min(failed)
            error = self._build_shared_error(is_oom, message, rank, failure)
            setattr(error, SHARED_ERROR_ATTRIBUTE, True)
            raise error
        if (longest := max(lengths)) > SHORT_MESSAGE_BYTES:
            rest = self._exchange(blob[SHORT_MESSAGE_BYTES:], longest - SHORT_MESSAGE_BYTES)
            blobs = [
                head + chunk[: max(0, length - SHORT_MESSAGE_BYTES)]
                for head, chunk, length in zip(blobs, rest, lengths, strict=True)
            ]
        return blobs

    def _exchange_heads(self, kind: int, blob: bytes) -> list[_Head]:
        """Return the beginning of every rank's message, after answering those that are requests."""
        own = _HEADER.pack(kind, len(blob)) + blob[:SHORT_MESSAGE_BYTES]
        heads: list[_Head] = []
        for message in self._exchange(own, _HEADER.size + SHORT_MESSAGE_BYTES):
            message_kind, length = _HEADER.unpack_from(message)
            heads.append(_Head(message_kind, length, message[_HEADER.size :][:length]))

        if requests := [json.loads(head.content) for head in heads if head.kind == _REQUEST]:
            assert self._answer is not None
            with self._track_collective():
                self._answer(requests)
        return heads

    @contextmanager
    def answer_requests(self, answer: Callable[[list[Any]], None]) -> Generator[None]:
        self._answer = answer
        self.has_whole_weights = True
        try:
            yield
        finally:
            self._answer = None
            self.has_whole_weights = False

    def send_request(self, request: Any) -> None:
        with self._sending:
            self._exchange_heads(_REQUEST, json.dumps(request).encode())

    @contextmanager
    def announce_busy(self) -> Generator[None]:
        is_done = threading.Event()

        def announce() -> None:
            while not is_done.wait(self._wait.total_seconds() / 4):
                with self._sending:
                    if not is_done.is_set():
                        self._exchange_heads(_BUSY, b"")

        with ThreadPoolExecutor(1) as pool:
            announcing = pool.submit(announce)
            try:
                yield
            finally:
                is_done.set()
            announcing.result()

    def _exchange(self, blob: bytes, length: int) -> list[bytes]:
        local = torch.frombuffer(bytearray(blob.ljust(length, b"\0")), dtype=torch.uint8)
        all_ranks = [torch.empty_like(local) for _ in range(self.size)]
        with self._track_collective():
            dist.all_gather(all_ranks, local)
        return [buffer.numpy().tobytes() for buffer in all_ranks]

    @torch.no_grad()
    def broadcast_parameters(self, parameters: Mapping[str, nn.Parameter]) -> None:
        check_same_parameters(parameters, self)
        for parameter in parameters.values():
            with self._track_collective():
                self._wait_for(dist.broadcast(parameter.data, 0, async_op=True))

    # --- training steps ---

    def begin_step(self, step: int) -> None:
        with self._track_collective():
            self._store.set(f"step/{self.rank}", str(step))

    @contextmanager
    def shared_errors(self) -> Iterator[None]:
        started = time.monotonic()
        is_blocking = self.is_blocked_by_errors
        try:
            yield
            if is_blocking:  # A device would wait silently for a failed rank, so wait here with a timeout.
                self._all_reduce(torch.zeros(1, device=self._device))
        except Exception as error:
            if is_blocking:  # The other ranks are blocked inside a forward pass and cannot receive a message.
                if _is_network_error(error):
                    raise self._diagnose_failure(time.monotonic() - started) from error
                raise
            if not hasattr(error, SHARED_ERROR_ATTRIBUTE) and not isinstance(error, RanksError):
                # The other ranks receive this at their next collective, inside the block or at its end.
                self._gather_bytes(json.dumps([is_out_of_memory(error), str(error)[:300]]).encode(), error)
            raise
        self.gather(None)

    def _build_shared_error(self, is_oom: bool, message: str, rank: int, local_error: Exception | None) -> Exception:
        """Return the error for this rank to raise: the original on the rank that failed, and a copy elsewhere.

        If several ranks fail, out-of-memory errors have the lowest priority, because only they can be recovered
        from.
        """
        if rank == self.rank and local_error is not None:
            return local_error
        return (torch.OutOfMemoryError if is_oom else TrainingError)(f"rank {rank}: {message}")

    def sum_gradients(self, parameters: Iterable[nn.Parameter]) -> None:
        """Sum the gradients in a few large all-reduces per dtype."""
        by_dtype: dict[torch.dtype, list[nn.Parameter]] = {}
        for parameter in parameters:
            if not hasattr(parameter, "to_local"):  # The backward pass has already summed sharded gradients.
                by_dtype.setdefault(parameter.dtype, []).append(parameter)
        for group in by_dtype.values():
            grad_counts = torch.tensor([float(p.grad is not None) for p in group])
            self._all_reduce(grad_counts)
            for bucket in split_into_buckets(p for p, count in zip(group, grad_counts.tolist(), strict=True) if count):
                flat = torch.cat([(torch.zeros_like(p) if p.grad is None else p.grad).flatten() for p in bucket])
                self._all_reduce(flat)
                for parameter, values in zip(bucket, flat.split([p.numel() for p in bucket]), strict=True):
                    parameter.grad = values.view_as(parameter)

    def _all_reduce(self, tensor: Tensor) -> None:
        with self._track_collective():
            self._wait_for(dist.all_reduce(tensor, async_op=True))

    def _wait_for(self, work: Any) -> None:
        """Wait on the host, because a wait on the device has no timeout."""
        work.wait(self._wait)

    # --- failures ---

    def leave_note(self, text: str) -> None:
        """Record for the other ranks why this one is exiting, and abort its pending collectives."""
        if not self._has_note:
            self._has_note = True
            with suppress(Exception):  # The process that hosted the store may have died.
                self._store.set(f"note/{self.rank}", text)
            with suppress(Exception):
                device_group(self._device).abort()

    @contextmanager
    def _track_collective(self) -> Iterator[None]:
        started = time.monotonic()
        self._num_collectives += 1
        try:
            self._store.set(f"at/{self.rank}", str(self._num_collectives))
            yield
        except RuntimeError as error:  # gloo, NCCL and the store all raise RuntimeError.
            if is_out_of_memory(error):  # The others are inside the collective, so it cannot be repeated.
                message = f"rank {self.rank} ran out of memory while it received weights or gradients"
                self.leave_note(message)
                raise RanksError(message, "lower generation_batch_size or train.micro_batch_tokens") from None
            raise self._diagnose_failure(time.monotonic() - started) from error

    def _diagnose_failure(self, waited: float) -> RanksError:
        """Return an error that names the rank that failed or does not respond."""
        self.leave_note("")
        notes: dict[int, str] = {self.rank: ""}
        deadline = time.monotonic() + GRACE_SECONDS
        while len(notes) < self.size and time.monotonic() < deadline:
            for rank in set(range(self.size)) - notes.keys():
                with suppress(Exception):
                    if self._store.check([f"note/{rank}"]):
                        notes[rank] = self._store.get(f"note/{rank}").decode()
            time.sleep(0.05)
        hint = "run the same command to resume from the last checkpoint"
        for rank, note in sorted(notes.items()):
            if note:
                return RanksError(f"{self._describe_rank(rank)} failed: {note}", hint)
        silent = sorted(set(range(self.size)) - notes.keys())
        if not silent:
            return RanksError(
                f"rank {self.rank} lost the connection to the other ranks, which are all still running",
                f"check the network, then {hint}",
            )
        behind = [rank for rank in silent if self._get_collective_count(rank) < self._num_collectives]
        names = ", ".join(map(self._describe_rank, behind or silent))
        if waited < 0.9 * self._wait.total_seconds():
            return RanksError(f"{names} died without an error message", hint)
        return RanksError(
            f"{names} did not respond for {waited:.0f} s (train.timeout)",
            f"check what that rank is doing or raise train.timeout, then {hint}",
        )

    def _get_collective_count(self, rank: int) -> int:
        with suppress(Exception):
            return int(self._store.get(f"at/{rank}")) if self._store.check([f"at/{rank}"]) else 0
        return 0

    def _describe_rank(self, rank: int) -> str:
        name = f"rank {rank}"
        step = ""
        with suppress(Exception):
            name = f"rank {rank} ({self._store.get(f'who/{rank}').decode()})"
            step = f" in step {self._store.get(f'step/{rank}').decode()}" if self._store.check([f"step/{rank}"]) else ""
        return name + step

"""Chooses the device, and reports what it can compute and how much memory it has."""

from __future__ import annotations

import functools
import gc
import os
import random
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Protocol
from weakref import WeakSet

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.errors import ConfigError, describe_error
from fairlead.utils import messages

CPU = torch.device("cpu")

OUT_OF_MEMORY = (
    "DefaultCPUAllocator: ",
    "CUDA error: out of memory",
    "CUBLAS_STATUS_ALLOC_FAILED",
    "MPS backend out of memory",
)
"""Messages of allocators that do not raise `torch.OutOfMemoryError`."""
MULTIPROCESSOR_RATES = {(8, 0): 2.5e12, (9, 0): 5e12, (10, 0): 10e12, (10, 3): 10e12}
OTHER_MULTIPROCESSOR_RATE = 1.3e12
"""The 16-bit operations per second of one multiprocessor, by compute capability. Data-centre GPUs have more."""
IDLE_SHARE = 0.95
"""Equal GPUs differ slightly in their free memory, for example if one drives a display."""


def pick_device(name: str) -> torch.device:
    """Resolve `model.device`. `auto` is this rank's CUDA device, else Apple's GPU if it works, else the CPU."""
    rank = os.environ.get("LOCAL_RANK")
    gpu = "cuda" if rank is None else f"cuda:{rank}"
    if name == "auto":
        if torch.cuda.is_available():
            return torch.device(gpu)
        is_alone = os.environ.get("WORLD_SIZE", "1") == "1"  # torch.distributed does not support MPS.
        mps = torch.device("mps")
        return mps if is_alone and torch.backends.mps.is_available() and passes_check(mps) else CPU
    try:
        device = torch.device(gpu if name == "cuda" else name)
    except RuntimeError as error:
        raise ConfigError(
            f"model.device={name!r} is not a device", hint="use auto, cpu, cuda, cuda:1 or mps"
        ) from error
    is_available = {"cuda": torch.cuda.is_available, "mps": torch.backends.mps.is_available}.get(device.type)
    if is_available and not is_available():
        raise ConfigError(
            f"model.device={name}, but torch sees no {device.type.upper()} device", hint="set model.device=cpu"
        )
    return device


@functools.cache
def passes_check(device: torch.device) -> bool:
    """Return whether the device computes a tiny attention layer and its gradient as the CPU does. Warn if not."""
    try:
        torch.testing.assert_close(_compute_gradient(device), _compute_gradient(CPU), atol=1e-3, rtol=1e-3)
    except Exception as error:  # A missing operator or an old operating system can raise anything.
        messages.warn("%s failed a check, so the CPU is used: %s", device, describe_error(error))
        return False
    return True


@torch.enable_grad()
def _compute_gradient(device: torch.device) -> Tensor:
    table = torch.randn(16, 32, generator=torch.Generator().manual_seed(0)).to(device).requires_grad_()
    ids = torch.arange(8).to(device)
    mask = torch.ones(8, 8, dtype=torch.bool).tril().to(device)
    states = F.layer_norm(table[ids], (32,))[None, None]
    hidden = F.scaled_dot_product_attention(states, states, states, attn_mask=mask)[0, 0]
    logprobs = (hidden @ table.T).log_softmax(1).gather(1, ids[:, None] + 1)[:, 0]
    return torch.autograd.grad(logprobs.new_zeros(9).index_put((ids,), logprobs).sum(), table)[0].cpu()


def activate(device: torch.device) -> None:
    """Make a CUDA device the current one, because some kernels are always launched on the current device."""
    if device.type == "cuda" and device.index is not None:
        torch.cuda.set_device(device)


def configure_attention(device: torch.device) -> None:
    """Switch off cuDNN's attention. It plans each new shape for tens of milliseconds, and nearly every batch is new."""
    if device.type == "cuda":
        torch.backends.cuda.enable_cudnn_sdp(False)


def seed(device: torch.device, value: int) -> None:
    """Seed the CPU and the device. `torch.manual_seed` takes a millisecond to visit every other backend."""
    if device.type not in ("cpu", "cuda"):
        torch.manual_seed(value)
        return
    torch.default_generator.manual_seed(value)
    if device.type == "cuda":
        torch.cuda.manual_seed_all(value)


def fork_rng(device: torch.device) -> AbstractContextManager[None]:
    return torch.random.fork_rng([device] if device.type == "cuda" else [])


@contextmanager
def keep_random_state(device: torch.device) -> Iterator[None]:
    """Restore the global generators after the block. A user's reward or tool may draw from any of them."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    try:
        with fork_rng(device):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


def pin(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor in host memory from which a copy to the device does not make the host wait."""
    return tensor.pin_memory() if has_streams(device) and tensor.is_cpu else tensor


def send(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor to the device without waiting for the work that the device has queued."""
    return pin(tensor, device).to(device, non_blocking=has_streams(device))


def fetch(tensor: Tensor) -> Tensor:
    """Start a copy to host memory. It has its values only after the host has next waited for the device."""
    return tensor.to(CPU, non_blocking=has_streams(tensor.device))


@contextmanager
def forbid_synchronisation() -> Iterator[None]:
    """Make any call that waits for a CUDA device raise an error."""
    previous = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(action="ignore"):  # torch warns that this mode is a prototype.
        torch.cuda.set_sync_debug_mode("error")
        try:
            yield
        finally:
            torch.cuda.set_sync_debug_mode(previous)


def get_name(device: torch.device) -> str | None:
    """Return the name of an accelerator, or None for the CPU."""
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    return device.type if is_accelerator(device) else None


def get_distributed_backend(device: torch.device) -> str:
    return "cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo"


# --- capabilities ---


def is_cpu(device: torch.device) -> bool:
    return device.type == "cpu"


def is_meta(device: torch.device) -> bool:
    """Return whether tensors on the device have no values, as those of a run that is only planned."""
    return device.type == "meta"


def is_accelerator(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


def is_discrete_gpu(device: torch.device) -> bool:
    """Return whether the kernels of packages for GPUs, which are written in Triton or CUDA, may run on the device."""
    return is_accelerator(device) and device.type != "mps"


def has_own_memory(device: torch.device) -> bool:
    """Return whether moving tensors to the CPU makes room on the device. Apple's GPU shares the CPU's memory."""
    return is_discrete_gpu(device)


def has_cuda_kernels(device: torch.device) -> bool:
    """Return whether code written for CUDA can run: flex and flash attention, liger and paged optimizers."""
    return device.type == "cuda"


def has_streams(device: torch.device) -> bool:
    """Return whether copies from pinned memory can overlap with computation."""
    return device.type == "cuda"


def prefers_few_shapes(device: torch.device) -> bool:
    """Return whether each new shape of a kernel costs the device time or memory."""
    return device.type in ("cuda", "mps")


def estimate_matmul_rate(device: torch.device) -> float:
    """Return about how many operations per second a CUDA device does in 16 bits. No timing affects the result."""
    gpu = torch.cuda.get_device_properties(device)
    return gpu.multi_processor_count * MULTIPROCESSOR_RATES.get((gpu.major, gpu.minor), OTHER_MULTIPROCESSOR_RATE)


def estimate_bandwidth(device: torch.device) -> float:
    """Return the bytes per second that the memory of a CUDA device is specified for."""
    gpu = torch.cuda.get_device_properties(device)
    transfers_per_second = 2 * 1000 * gpu.memory_clock_rate  # The rate is in kHz, and each cycle has two transfers.
    return transfers_per_second * gpu.memory_bus_width / 8


def has_fast_bf16(device: torch.device) -> bool:
    """Return whether the device has native bfloat16 matmuls. The meta device represents a GPU that a run is planned
    for.
    """
    return device.type == "meta" or (device.type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False))


def has_only_fast_fp16(device: torch.device) -> bool:
    """Return whether the device has tensor cores for float16 but not for bfloat16, like a T4 or a V100."""
    return device.type == "cuda" and torch.cuda.is_available() and torch.cuda.get_device_capability(device)[0] == 7


def loops_over_groups(device: torch.device) -> bool:
    """Return whether torch's grouped matmul waits for the device and then launches one kernel per group.

    It has a kernel of its own only for the data-centre GPUs from Hopper on.
    """
    if device.type == "cuda":
        return torch.cuda.get_device_capability(device)[0] not in (9, 10)
    return is_accelerator(device)


def get_float64_device(device: torch.device) -> torch.device:
    """Return where float64 arithmetic is done for a device. Apple's GPU has none."""
    return device if device.type == "cuda" else CPU


# --- memory ---


def read_memory(device: torch.device) -> tuple[int, int]:
    """Return the free and the total bytes of the device."""
    if device.type == "cuda":
        free, total = torch.cuda.mem_get_info(device)
        cached = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
        return free + cached, total  # The driver counts what torch has freed, but keeps for reuse, as occupied.
    import psutil

    memory = psutil.virtual_memory()
    if device.type == "mps":
        total = torch.mps.recommended_max_memory()
        return min(memory.available, total - torch.mps.driver_allocated_memory()), total
    return memory.available, memory.total


def save_memory_cap(device: torch.device) -> Callable[[], None]:
    """Return a function that restores the share of the device's memory that torch may use now."""
    if device.type != "cuda":
        return lambda: None
    fraction = torch.cuda.get_per_process_memory_fraction(device.index)
    return lambda: torch.cuda.set_per_process_memory_fraction(fraction, device.index)


def count_gpus() -> int:
    return torch.cuda.device_count()


def list_idle_gpus(free_bytes: int) -> list[str]:
    """List this process's GPU and the others with about that much free memory, as `CUDA_VISIBLE_DEVICES` names them."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    names = visible.split(",") if visible else list(map(str, range(count_gpus())))
    idle: list[str] = []
    for index, name in enumerate(names[: count_gpus()]):
        with suppress(RuntimeError):  # A full or exclusive GPU refuses even this question.
            if index == torch.cuda.current_device() or torch.cuda.mem_get_info(index)[0] >= IDLE_SHARE * free_bytes:
                idle.append(name)
    return idle


def read_peak_memory(device: torch.device) -> int | None:
    """Return the peak number of bytes allocated for tensors, or None if the device does not record it."""
    return torch.cuda.max_memory_allocated(device) if device.type == "cuda" else None


def read_spare_memory(device: torch.device) -> int:
    """Return the bytes that would be free if the process returned to its peak."""
    free, _ = read_memory(device)
    if device.type == "cuda":
        return free + torch.cuda.memory_allocated(device) - torch.cuda.max_memory_allocated(device)
    return free


class Releasable(Protocol):
    def give_up(self) -> bool:
        """Release the memory for the rest of the run, and return whether there was any."""
        ...


RELEASABLE: WeakSet[Releasable] = WeakSet()
"""The objects that hold device memory only to save time."""


def release_optional_memory() -> bool:
    """Return whether any was held. If so, a pass that ran out of memory is worth repeating as it is."""
    were_holding = [holder.give_up() for holder in RELEASABLE]
    return any(were_holding)


def release_memory() -> None:
    gc.collect()  # Exceptions and their frames form reference cycles that keep tensors alive.
    if torch.cuda.is_available():
        torch.cuda.empty_cache()
    elif torch.backends.mps.is_available():
        torch.mps.empty_cache()


def is_out_of_memory(error: BaseException) -> bool:
    return isinstance(error, torch.OutOfMemoryError) or (
        isinstance(error, RuntimeError) and any(message in str(error) for message in OUT_OF_MEMORY)
    )

"""Times the optimizer steps of any training command. It runs in the peers' environments too.

    python timed.py WAVE NAME EPOCH_STEPS TOOLKIT ARGUMENTS...

The processes of a wave load and compile side by side, and then have the GPU to themselves in turn. Each takes the rest
of an epoch to warm up and is timed for the next one, so all are timed on the same tokens. Two more steps are profiled.
With CARD_GB in the environment, the process sees a card with only that much memory.
"""

from __future__ import annotations

import fcntl
import json
import os
import runpy
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

SHARED_STEPS = 2
PROFILED_STEPS = 2
CONTEXT_BYTES = 500_000_000
"""About what CUDA itself takes of a card."""


def wait_for(signal: Path) -> None:
    while not signal.exists():
        time.sleep(0.05)


def take_turn(wave: Path, name: str) -> Any:
    """Wait until this process is alone on the GPU. It stays so while it keeps the returned file open."""
    (wave / f"{name}.ready").touch()
    wait_for(wave / "all-ready")
    lock = (wave / "lock").open("w")
    fcntl.flock(lock, fcntl.LOCK_EX)
    return lock


def shrink_card(size: int) -> None:
    """Make torch report a card of ``size`` bytes, and refuse to allocate more than such a card could hold."""
    import torch

    usable = size - CONTEXT_BYTES
    torch.cuda.set_per_process_memory_fraction(min(1.0, usable / torch.cuda.mem_get_info()[1]))
    torch.cuda.mem_get_info = lambda device=None: (usable - torch.cuda.memory_reserved(device), size)


def summarise_profile(profiler: Any, num_steps: int) -> dict[str, Any]:
    """Return the kernels of one step: their number, their total time, and those that take the longest."""
    import torch

    milliseconds = Counter[str]()
    counts = Counter[str]()
    num_waits = 0
    for event in profiler.profiler.kineto_results.events():
        if event.device_type() == torch.autograd.DeviceType.CUDA and not event.is_user_annotation():
            milliseconds[event.name()[:110]] += event.duration_ns() / 1e6 / num_steps  # pyright: ignore
            counts[event.name()[:110]] += 1
        num_waits += event.name() == "cudaStreamSynchronize"
    longest = [f"{ms:.2f} ms, {counts[name] / num_steps:g} x {name}" for name, ms in milliseconds.most_common(24)]
    return {
        "kernels": round(counts.total() / num_steps),
        "kernel_ms": round(milliseconds.total(), 1),
        "waits": num_waits / num_steps,
        "longest_kernels": longest,
    }


class StepTimer:
    """A hook that runs after each step of an optimizer, and ends the process once it has its figures."""

    def __init__(self, wave: Path, name: str, epoch_steps: int, *, profiles: bool) -> None:
        import torch

        self._torch = torch
        self._on_gpu = torch.cuda.is_available()
        self._wave = wave
        self._name = name
        self._epoch_steps = epoch_steps
        self._profiles = profiles
        self._began = time.perf_counter()
        self._ends: list[float] = []
        self._result: dict[str, Any] = {}

    def __call__(self, optimizer: Any, *_: Any) -> None:
        if vars(self).setdefault("_optimizer", optimizer) is not optimizer:  # A wrapper's step calls the inner one.
            return
        step = len(self._ends) + 1
        epoch = self._epoch_steps
        if step == SHARED_STEPS:
            self._result["start_seconds"] = round(self._read_clock() - self._began, 1)
            self._release_memory()
            self._lock = take_turn(self._wave, self._name)
        self._ends.append(self._read_clock() if step % epoch == 0 else time.perf_counter())

        if step == 2 * epoch:
            self._record_steps(optimizer)
            if not self._profiles:
                os._exit(0)
            activity = self._torch.profiler.ProfilerActivity
            self._profiler = self._torch.profiler.profile(activities=[activity.CUDA if self._on_gpu else activity.CPU])
            self._profiler.start()
        if step == 3 * epoch or step == 2 * epoch + PROFILED_STEPS:
            self._record_profile(step - 2 * epoch)
            os._exit(0)

    def _read_clock(self) -> float:
        if self._on_gpu:
            self._torch.cuda.synchronize()
        return time.perf_counter()

    def _release_memory(self) -> None:
        """The peak is that of the steps, without what loading has needed."""
        if self._on_gpu:
            self._torch.cuda.empty_cache()
            self._torch.cuda.reset_peak_memory_stats()

    def _record_steps(self, optimizer: Any) -> None:
        epoch = self._epoch_steps
        self._result["step_ms"] = round(1e3 * (self._ends[-1] - self._ends[epoch - 1]) / epoch, 1)
        if self._on_gpu:
            self._result["allocated_gb"] = round(self._torch.cuda.max_memory_allocated() / 1e9, 1)
            self._result["reserved_gb"] = round(self._torch.cuda.max_memory_reserved() / 1e9, 1)

        # A toolkit that loses gradients can be very fast.
        moments = [state["exp_avg"] for state in optimizer.state.values()]
        self._result["share_of_weights_trained"] = sum(bool(each.any()) for each in moments) / len(moments)
        self._save()

    def _record_profile(self, num_steps: int) -> None:
        self._read_clock()
        self._profiler.stop()
        self._result |= summarise_profile(self._profiler, num_steps)
        self._save()

    def _save(self) -> None:
        (self._wave / f"{self._name}.json").write_text(json.dumps(self._result))


def main(wave: str, name: str, epoch_steps: str, toolkit: str, *arguments: str) -> None:
    # The imports of all waves overlap with the first one.
    if toolkit == "unsloth":
        import unsloth  # noqa: F401  # pyright: ignore[reportMissingImports]
    import peft  # noqa: F401
    import torch
    import transformers.models.llama.modeling_llama  # noqa: F401
    from torch.optim.optimizer import register_optimizer_step_post_hook

    if "CARD_GB" in os.environ and torch.cuda.is_available():
        shrink_card(round(float(os.environ["CARD_GB"]) * 1e9))
    wait_for(Path(wave, "start"))
    profiles = toolkit == "fairlead" or "grpo" not in arguments  # A peer's round launches a million kernels.
    register_optimizer_step_post_hook(StepTimer(Path(wave), name, int(epoch_steps), profiles=profiles))
    if toolkit == "fairlead":
        sys.argv = [toolkit, *arguments]
        runpy.run_module("fairlead", run_name="__main__")
    else:
        sys.argv = ["peer.py", toolkit, *arguments]
        runpy.run_path(str(Path(__file__).with_name("peer.py")), run_name="__main__")
    sys.exit("training ended before it had been timed")


if __name__ == "__main__":
    sys.path.pop(0)  # The modules next to this script must not hide those of a peer.
    main(*sys.argv[1:])

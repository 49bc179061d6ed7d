"""The GPUs that a run can be planned for, with the figures of their data sheets. This module does not import torch."""

from __future__ import annotations

import re
from dataclasses import dataclass

from fairlead.errors import ConfigError
from fairlead.run.memory.gpu import parse_memory


@dataclass(frozen=True, slots=True)
class Gpu:
    name: str
    gigabytes: float
    teraflops: float
    """Dense 16-bit matmuls that accumulate in float32."""
    terabytes_per_second: float


GPUS = (
    Gpu("T4", 15, 65, 0.32),
    Gpu("L4", 23, 121, 0.3),
    Gpu("A10G", 23, 70, 0.6),
    Gpu("RTX3090", 24, 71, 0.94),
    Gpu("RTX4090", 24, 165, 1.01),
    Gpu("RTX5090", 32, 210, 1.79),
    Gpu("L40S", 46, 362, 0.86),
    Gpu("A100-40GB", 40, 312, 1.56),
    Gpu("A100", 80, 312, 2.04),
    Gpu("H100-PCIe", 80, 756, 2.0),
    Gpu("H100", 80, 989, 3.35),
    Gpu("H200", 141, 989, 4.8),
    Gpu("B200", 180, 2250, 7.7),
)


@dataclass(frozen=True, slots=True)
class Hardware:
    """The GPUs of a plan. If neither a card nor a size is given, the plan uses this machine."""

    gpu: Gpu | None = None
    gpu_bytes: int | None = None
    num_gpus: int = 1


def read_hardware(gpu: str | None = None, memory: str | None = None, num_gpus: int = 1) -> Hardware:
    """``memory``, such as "24GB", replaces the card's own. Raises ConfigError for an unknown card or a wrong size."""
    card = None if gpu is None else _find_gpu(gpu)
    if memory is not None:
        return Hardware(card, parse_memory(memory), num_gpus)
    return Hardware(card, None if card is None else round(card.gigabytes * 1e9), num_gpus)


def read_planned_hardware(gpu: str | None, num_gpus: int = 1, *, is_dry_run: bool) -> Hardware:
    if gpu is not None and not is_dry_run:
        raise ConfigError(f"--gpu {gpu} only plans a run for that card", hint="add --dry-run, or remove --gpu")
    return read_hardware(gpu, num_gpus=num_gpus)


def _find_gpu(name: str) -> Gpu:
    def simplify(text: str) -> str:
        return re.sub(r"nvidia|geforce|tesla|rtx|sxm\d?|80gb|[\s_-]", "", text.lower())

    for gpu in GPUS:
        if simplify(gpu.name) == simplify(name):
            return gpu
    names = ", ".join(gpu.name for gpu in GPUS)
    raise ConfigError(f"the GPU {name!r} is unknown", hint=f"name the closest of {names}")

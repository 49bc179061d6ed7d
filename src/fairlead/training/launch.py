"""Handles what launchers do before a process group exists: restarts by torchrun, and tasks started by SLURM."""

from __future__ import annotations

import os
import shlex
import sys
import time
from importlib.metadata import version
from typing import Any
from uuid import uuid4

from fairlead.errors import ConfigError, RanksError

POLL_SECONDS = 0.02
SHARDS_INTEGERS_SINCE = (2, 12)
"""Earlier versions of FSDP2 make every shard require a gradient, which integer codes cannot (pytorch#177844)."""


def agree_on_attempt(store: Any, rank: int, size: int, timeout: float) -> str:
    """Return a name that all live ranks share, and that no earlier attempt used.

    torchrun's store outlives a restart, with the addresses of dead workers in it, and each node counts restarts
    separately. So every rank posts a random request, and rank 0 answers requests until each rank has confirmed.
    """
    nonce = uuid4().hex
    deadline = time.monotonic() + timeout

    def wait_for(missing: list[int]) -> None:
        if time.monotonic() > deadline:
            raise RanksError(
                f"rank {rank} of {size} could not connect to the other ranks: no answer from ranks "
                f"{missing} in {timeout:g} s",
                hint="check that every rank was started and that the machines can reach each other",
            )
        time.sleep(POLL_SECONDS)

    if rank:
        store.set(f"request/{rank}", nonce)
        while not store.check([f"answer/{nonce}"]):
            wait_for([0])
        attempt = store.get(f"answer/{nonce}").decode()
        store.set(f"confirmed/{attempt}/{rank}", "1")
        return attempt
    missing = list(range(1, size))
    while missing := [other for other in missing if not store.check([f"confirmed/{nonce}/{other}"])]:
        for other in missing:
            if store.check([f"request/{other}"]):
                store.set(f"answer/{store.get(f'request/{other}').decode()}", nonce)
        wait_for(missing)
    return nonce


def refuse_plain_srun() -> None:
    """Raise ConfigError if SLURM started several tasks that would each train the same run alone."""
    environment = os.environ
    is_task = "SLURM_PROCID" in environment and environment.get("ENVIRONMENT") != "BATCH"
    tasks = environment.get("SLURM_STEP_NUM_TASKS") or (environment.get("SLURM_NTASKS", "1") if is_task else "1")
    if "WORLD_SIZE" not in environment and tasks != "1":
        raise ConfigError(
            f"srun started {tasks} tasks without torchrun, so each would train on its own",
            hint=f"run `srun --ntasks-per-node 1 torchrun --nnodes {environment.get('SLURM_NNODES', '1')} "
            "--nproc-per-node gpu --rdzv-backend c10d --rdzv-endpoint $(scontrol show hostnames | head -1):29500 "
            f"-m fairlead {shlex.join(sys.argv[1:])}`. If the tasks are separate runs, set WORLD_SIZE=1",
        )


def load_on_every_rank() -> None:
    """Under accelerate's FSDP option, transformers would leave the weights of all ranks but the first uninitialised."""
    os.environ.pop("FSDP_CPU_RAM_EFFICIENT_LOADING", None)


def count_shards(setting: str, num_ranks: int) -> int:
    """Return over how many ranks `train.shard` divides the weights."""
    if setting != "node":
        return num_ranks if setting == "full" else 1

    per_node = min(num_ranks, int(os.environ.get("LOCAL_WORLD_SIZE", num_ranks)))
    if num_ranks % per_node:
        raise ConfigError(
            f"train.shard=node needs equally many processes on each machine, got {per_node} of {num_ranks}",
            hint="give every machine the same --nproc-per-node, or set train.shard=full",
        )
    return per_node


def find_quantisation_obstacle() -> ConfigError | None:
    """Return the error for a version of torch that cannot shard quantised weights, or None if this one can."""
    installed = version("torch")
    if tuple(map(int, installed.split(".")[:2])) >= SHARDS_INTEGERS_SINCE:
        return None
    needed = ".".join(map(str, SHARDS_INTEGERS_SINCE))
    return ConfigError(
        f"sharding a quantised model needs torch {needed} or later, but {installed} is installed",
        hint=f"pip install 'torch>={needed}', or train without quantisation or without sharding",
    )

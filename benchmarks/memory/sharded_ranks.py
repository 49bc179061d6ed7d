"""The work of one rank in `benchmarks.memory.sharding`."""

from __future__ import annotations

import json
import os
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import torch
from benchmarks.memory.sharding import SPEED_RANKS, read_private_bytes

import fairlead
from fairlead.run.loading import preparation
from fairlead.run.memory import sizes

NOUNS = "cat dog sky sea car tea sun book road tree fish rain milk door bird snow".split()  # noqa: SIM905
NUM_STEPS = 6
ROWS_PER_RANK = 2
ROW_LENGTH = 64
LORA_RANK = 16


def train_pairs(model: str, folder: str, adapter: str | None) -> dict[str, Any]:
    """Run DPO from loading to the verdict. The rows, and so the responses of the check, have only a few tokens."""
    planned: dict[str, Any] = {}
    forecast = preparation.forecast

    def record(*args: Any, **kwargs: Any) -> Any:
        lines, plan = forecast(*args, **kwargs)
        assert plan is not None
        planned["libraries"] = read_private_bytes(psutil.Process())
        planned["share"] = plan.static_bytes + sizes.total(plan.parts)["gradients"]
        planned["plan"] = plan.peak_bytes
        return lines, plan

    pairs = [{"prompt": noun, "chosen": " good", "rejected": " bad"} for noun in NOUNS]
    settings = {"run.directory": folder, "model.adapter": adapter, "model.dtype": "float32", "train.shard": "full"}
    settings |= {"data.template": "plain", "data.max_length": 3, "data.eval_fraction": 0.25, "train.num_samples": 0}
    settings |= {"train.steps": 2, "train.batch_size": 4, "optim.learning_rate": 1e-6}
    with mock.patch.object(preparation, "forecast", record):
        verdict = fairlead.train("dpo", settings, model=model, data=pairs).summary["verdict"]
    return planned | {"is_checked": bool(verdict.get("responses"))}


def time_fairlead(model: str, folder: str) -> list[float]:
    settings = {"run.directory": folder, "model.dtype": "float32", "train.shard": "full", "train.steps": NUM_STEPS}
    settings |= {"model.adapter": {"rank": LORA_RANK, "target_modules": "all-linear", "dropout": 0.0}}
    settings |= {"data.max_length": ROW_LENGTH, "data.packing": "wrapped", "data.eval_fraction": 0}
    settings |= {"train.batch_size": ROWS_PER_RANK * SPEED_RANKS, "train.log_every": 1, "train.num_samples": 0}
    run = fairlead.train("pretrain", settings, model=model, data=[{"text": " ".join(NOUNS * 120)}]).path
    rows = map(json.loads, (run / "metrics.jsonl").read_text("utf-8").splitlines())
    return list_durations([row["seconds"] for row in rows if row["step"]])


def time_plain(model: str, _: str) -> list[float]:
    from peft import LoraConfig, get_peft_model
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from transformers import AutoModelForCausalLM

    torch.distributed.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (SPEED_RANKS,))
    base = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32, trust_remote_code=False)
    network = get_peft_model(base, LoraConfig(r=LORA_RANK, target_modules="all-linear")).train()
    for unit in (*base.model.layers, network):
        fully_shard(unit, mesh=mesh)
    trained = [weight for weight in network.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(trained, 1e-4, fused=True)

    ends: list[float] = []
    for _step in range(NUM_STEPS):
        ids = torch.randint(base.config.vocab_size, (ROWS_PER_RANK, ROW_LENGTH))
        network(input_ids=ids, labels=ids, use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.monotonic())
    torch.distributed.destroy_process_group()
    return list_durations(ends)


def list_durations(ends: list[float]) -> list[float]:
    """Return the durations of all steps but the first, which warms up."""
    return [later - earlier for earlier, later in pairwise(ends)]


TASKS = {
    "train_lora": lambda model, folder: train_pairs(model, folder, "lora"),
    "train_full": lambda model, folder: train_pairs(model, folder, None),
    "time_fairlead": time_fairlead,
    "time_plain": time_plain,
}

if __name__ == "__main__":
    task, model_name, work = sys.argv[1:]
    result = TASKS[task](model_name, work)
    if os.environ["RANK"] == "0":
        Path(work, "result.json").write_text(json.dumps(result), "utf-8")

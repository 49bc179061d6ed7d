"""Checks for which a process must register the simulated device: python -m tests.devices.contracts NAME."""

import contextlib
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import peft  # noqa: F401  (It must be imported before the simulated device exists.)
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from fairlead.config import ModelSection, OptimSection
from fairlead.models.loading.pretrained import read_model
from fairlead.models.loading.quantize import quantise_on
from fairlead.models.start import load_base
from fairlead.training.optim import Optimizer
from fairlead.utils import devices
from tests.census.check import read_fallbacks, train
from tests.census.models import build_tokenizer, save_checkpoint
from tests.devices import gpu_packages
from tests.devices.simulated import CPU, DEVICE


class CountByDevice(TorchDispatchMode):
    def __init__(self, *names):
        super().__init__()
        self.names = names
        self.devices = set()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.overloadpacket.__name__ in self.names:
            self.devices.add(args[0].device.type)
        return func(*args, **(kwargs or {}))


def check_kernels_see_only_the_device(folder):
    gpu_packages.install()
    for family in ("qwen3_5_text", "lfm2"):
        base = save_checkpoint(family, folder / family)
        for device in ("cpu", "simulated:0"):
            run = train("sft", base, folder / f"{family}-{device[:3]}", {"model.device": device}).path
            assert "memory_trace" not in read_fallbacks(run)
    gpu_packages.require_only_accelerators()
    assert gpu_packages.calls["simulated"]


def check_sharded_loading_computes_on_the_device(folder):
    base = save_checkpoint("llama", folder / "base", dtype=torch.bfloat16)
    devices.has_only_fast_fp16 = lambda _: True
    section = ModelSection(path=base, adapter={"rank": 2})
    with CountByDevice("mm", "addmm") as matmuls:
        loaded = load_base(section, build_tokenizer(), None, seed=0, device=DEVICE, in_shards=True)

    assert matmuls.devices == {DEVICE.type}
    assert all(path["used"] for path in loaded.fast_paths.as_dict().values()) and loaded.place.dtype == torch.float16
    matrices = [weight for weight in loaded.model.parameters() if weight.ndim > 1]
    assert {(weight.device, weight.dtype) for weight in matrices} == {(CPU, torch.bfloat16)}


def check_sharded_loading_merges_an_adapter_on_the_device(folder):
    os.environ["XDG_CACHE_HOME"] = str(folder / "cache")
    base = save_checkpoint("llama", folder / "base", dtype=torch.bfloat16)
    run = train("sft", base, folder / "sft", {"model.adapter": {"rank": 2}}).path
    with CountByDevice("mm", "addmm") as matmuls:
        loaded = load_base(ModelSection(path=str(run)), build_tokenizer(), None, seed=0, device=DEVICE, in_shards=True)

    assert loaded.fast_paths.as_dict()["streaming_merge"] == {"used": True, "reason": None}
    assert matmuls.devices == {DEVICE.type}


def check_weights_on_the_host_are_quantised_on_the_device(folder):
    base = save_checkpoint("llama", folder / "base")
    ids = torch.arange(30, 40)[None]
    for bits in (4, 8):
        section = ModelSection(adapter={"rank": 2}, quantize={"bits": bits}).quantize
        expected = read_model(base, torch.float32, CPU, section=section)
        with CountByDevice("quantize_4bit", "int8_vectorwise_quant") as quantising, quantise_on(DEVICE):
            actual = read_model(base, torch.float32, CPU, section=section)
        assert DEVICE.type in quantising.devices and actual.device == CPU
        assert torch.equal(actual(ids).logits, expected(ids).logits)


def check_a_finished_optimizer_gives_up_its_memory(_):
    weight = torch.nn.Parameter(torch.ones(4, 3).to(DEVICE))
    optimizer = Optimizer(OptimSection(name="lion"), {"weight": weight}, 1)
    weight.grad = torch.ones_like(weight)
    optimizer.step(1)
    before = optimizer.tensors()["weight|exp_avg"].cpu()

    assert optimizer.give_up() and not optimizer.give_up()
    assert torch.equal(optimizer.tensors()["weight|exp_avg"], before)


if __name__ == "__main__":
    with TemporaryDirectory() as name, contextlib.chdir(name):
        for check in sys.argv[1:]:
            globals()[f"check_{check}"](Path(name))

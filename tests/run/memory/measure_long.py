"""Prints the planned and the measured memory of a pass over one long row: measure_long LENGTH tiles|offloading.

The process stands for the device, and temporary files stand for the host's memory.
"""

import json
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import torch
from tests.run.memory.measure import read_memory_status
from tests.tiny import CPU, build_tiny_base

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models import offload
from fairlead.models.roles import Models
from fairlead.run.memory.meta import build_meta_base
from fairlead.run.memory.trace import training_peaks
from fairlead.types import Pass

LOGPROBS = frozenset({"logprobs"})


class HostBuffer:
    num_bytes = 0

    def __init__(self, tensor, **_):
        self.shape = tensor.shape
        self.file = tempfile.TemporaryFile()  # noqa: SIM115

    def copy_(self, tensor, **_):
        tensor.detach().numpy().tofile(self.file)
        HostBuffer.num_bytes += tensor.nbytes

    def to(self, *_, **__):
        self.file.seek(0)
        return torch.from_numpy(np.fromfile(self.file, np.float32)).view(self.shape)


def build_models(base, remedy):
    models = Models(base, ("policy",), adapter=AdapterSection(rank=8), gradient_checkpointing=True)
    models.enable_tiling()
    if remedy == "offloading":
        models.enable_offloading()
    return models


def run_pass(models, batch):
    """Return the bytes that the forward pass keeps on the device and on the host, and the device's peak."""
    HostBuffer.num_bytes = 0
    before = read_memory_status("VmRSS")
    Path("/proc/self/clear_refs").write_text("5")
    kept = []
    decoder = models.causal.get_decoder()
    with models.use("policy"), decoder.register_forward_hook(lambda *_: kept.append(read_memory_status("VmRSS"))):
        models(batch, LOGPROBS).logprobs.sum().backward()
    return {"kept": kept[0] - before, "offloaded": HostBuffer.num_bytes, "peak": read_memory_status("VmHWM") - before}


def measure(length, remedy):
    base = build_tiny_base(hidden_size=64, intermediate_size=224, num_layers=4, num_heads=2, context_length=length)
    batch = token_batch([Tree((), ((5,) * length,))], packed=True, pad_id=0)
    with tempfile.TemporaryDirectory() as folder:
        base.model.config.save_pretrained(folder)
        planned = build_models(build_meta_base(ModelSection(path=folder), CPU), remedy)
    peaks = training_peaks(planned, Pass("policy", (), LOGPROBS), batch)
    terms = {"kept": peaks.kept, "offloaded": peaks.offloaded, "peak": peaks.kept + peaks.head + peaks.temporaries}

    models = build_models(base, remedy)
    with patch.object(offload, "torch", SimpleNamespace(**vars(torch) | {"empty_like": HostBuffer})):
        run_pass(models, token_batch([Tree((), ((5,) * 4200,))], packed=True, pad_id=0))  # Libraries allocate buffers.
        return {"planned": terms, "measured": run_pass(models, batch)}


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]), sys.argv[2])))

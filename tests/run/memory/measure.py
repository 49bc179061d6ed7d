"""Prints the planned and the measured memory of one training step, excluding what is allocated before the step."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from tests.tiny import CPU, build_tiny_base

from fairlead.algorithms import find
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.plan import plan_run
from fairlead.run.memory.sizes import total
from fairlead.run.settings.resolve import resolve
from fairlead.training.gradient import backward

MODES = {
    "full": ("model.gradient_checkpointing=false",),
    "lora": ("model.adapter.rank=8",),
    "checkpointing": ("model.gradient_checkpointing=true",),
}


def read_memory_status(field: str) -> int:
    """Return VmRSS, or VmHWM (the peak since the last reset), in bytes."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024
    raise KeyError(field)


def measure(mode: str) -> tuple[int, int]:
    base_model = build_tiny_base(hidden_size=512, num_layers=8, num_heads=8, context_length=512)
    with tempfile.TemporaryDirectory() as folder:
        base_model.model.config.save_pretrained(folder)
        settings = ["train.micro_batch_tokens=2048", *MODES[mode]]
        recipe = resolve({"algorithm": "sft", "model": {"path": folder}}, settings).recipe
        algorithm = find("sft")
        planned = plan_run(recipe, algorithm, build_models)
    models = build_models(recipe, algorithm, base_model, CPU)
    passes = algorithm.passes(recipe.settings)
    backward(models, passes, [_create_batch(1, 16)])  # Warm up, so that libraries allocate their buffers.
    for parameter in models.trainable.values():
        parameter.grad = None
    before = read_memory_status("VmRSS")
    Path("/proc/self/clear_refs").write_text("5")
    backward(
        models, passes, [_create_batch(4, 512)] * 2
    )  # The second micro-batch runs with gradients already allocated.
    assert planned.step is not None
    return planned.step.bytes + total(planned.parts)["gradients"], read_memory_status("VmHWM") - before


def _create_batch(texts: int, length: int):
    return token_batch([Tree((), ((5,) * length,))] * texts, packed=True, pad_id=0)


if __name__ == "__main__":
    print(*measure(sys.argv[1]))

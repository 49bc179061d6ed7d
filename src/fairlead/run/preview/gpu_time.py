"""Estimates how long a run takes on a GPU that is not there, from the operations and bytes of its model."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch

from fairlead.algorithms.shared.context import RunContext
from fairlead.models.architecture import count_embeddings, count_fused_expert_parameters, list_fused_experts
from fairlead.models.heads import get_hidden_size
from fairlead.run.cost.speed import Speed
from fairlead.run.cost.work import DataSize, Machine, estimate_duration
from fairlead.run.interventions.catalog import Job
from fairlead.run.memory.plan import Plan
from fairlead.run.memory.sizes import cache_bytes
from fairlead.run.preview.gpus import Gpu

Range = tuple[float, float]

HALF = torch.bfloat16
STATE_TRAFFIC = 50
"""The bytes that a layer's norms, activations and adapters move in a forward pass, per element of a hidden state."""
DECODING_KERNELS = 15
TRAINING_KERNELS = 55
"""The kernels per layer that a decoding step and a training step launch. They limit the speed of a small model."""


@dataclass(frozen=True, slots=True)
class Efficiency:
    """One end of the range of a run's time."""

    matmul_share: float
    bandwidth_share: float
    """The shares of the data sheet's figures that the kernels reach."""
    kernel_seconds: float
    start_seconds: float
    """For imports, reading the data and compiling."""
    disk_bytes_per_second: float
    response_share: float
    """The mean length of a sampled response, as a share of its limit."""


# These are assumptions, which `benchmarks/gpu` has yet to replace with measurements.
FAST = Efficiency(0.75, 0.8, 2e-6, start_seconds=20, disk_bytes_per_second=2e9, response_share=0.3)
SLOW = Efficiency(0.3, 0.35, 1e-5, start_seconds=120, disk_bytes_per_second=3e8, response_share=1.0)


def estimate_time(stage: RunContext, data: DataSize, memory: Plan, gpu: Gpu, num_gpus: int) -> tuple[Range, Range]:
    """Return the likely seconds of the whole run, and of one step. The stage's models may be on the meta device."""

    def estimate(efficiency: Efficiency) -> tuple[float, float]:
        size = data
        if stage.recipe.common.rollout_size is not None:
            size = replace(data, response_tokens=efficiency.response_share * data.response_tokens)

        speed = _estimate_speed(stage, size, memory, gpu, efficiency)
        machine = Machine(speed, num_gpus, memory.checkpointing, stage.renderer.template == "chat")
        loading = memory.parts[0].parameters * HALF.itemsize / efficiency.disk_bytes_per_second
        work = estimate_duration(Job(stage.recipe, stage.objects), size, machine)
        return efficiency.start_seconds + loading + work.total, work.steps / max(work.num_steps, 1)

    fast_run, fast_step = estimate(FAST)
    slow_run, slow_step = estimate(SLOW)
    return (fast_run, slow_run), (fast_step, slow_step)


def _estimate_speed(stage: RunContext, data: DataSize, memory: Plan, gpu: Gpu, efficiency: Efficiency) -> Speed:
    network = stage.models.causal
    config = network.config.get_text_config()
    width = get_hidden_size(network)
    operations_per_second = efficiency.matmul_share * gpu.teraflops * 1e12
    bytes_per_second = efficiency.bandwidth_share * gpu.terabytes_per_second * 1e12

    # Embeddings are only looked up, and a token passes through only a few of the experts.
    num_weights = memory.parts[0].parameters
    head_weights = count_embeddings(network) * width
    layer_weights = num_weights - head_weights * (1 if getattr(config, "tie_word_embeddings", True) else 2)
    if num_expert_weights := count_fused_expert_parameters(network):
        num_experts = len(next(iter(list_fused_experts(network).values())))
        layer_weights -= num_expert_weights * (1 - getattr(config, "num_experts_per_tok", num_experts) / num_experts)

    # A token attends to half of its row on average, with two matmuls of two operations per element.
    attention = 2 * memory.layers * width * (data.prompt_tokens + data.response_tokens)
    traffic = STATE_TRAFFIC * memory.layers * width
    kernel_seconds = efficiency.kernel_seconds * memory.layers
    return Speed(
        body=(2 * layer_weights + attention) / operations_per_second + traffic / bytes_per_second,
        head=2 * head_weights / operations_per_second,
        step=num_weights * HALF.itemsize / bytes_per_second + DECODING_KERNELS * kernel_seconds,
        key=cache_bytes(config, rows=1, length=1, dtype=HALF) / bytes_per_second,
        update=TRAINING_KERNELS * kernel_seconds,
    )
